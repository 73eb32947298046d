"""A digest changes with the code that a function needs, and with nothing else."""

import importlib
import linecache
import sys
import types

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import own_code

FILES = {
  'idea.py': """
import numpy as np
from lab import scales
RATE = 0.1

def step():
  import late
  return RATE * scales.SIZE

def method():
  'Takes a step.'
  return step()  # once

def other():
  return 1
""",
  'late.py': 'LATE = 1',
  'unused.py': 'UNUSED = 1',
  'lab/__init__.py': 'PACKAGE = 1',
  'lab/scales.py': 'from . import deep\nSIZE = 2',
  'lab/deep.py': 'DEEP = 3',
}


def forget():
  for name in 'idea', 'late', 'lab', 'lab.scales', 'lab.deep':
    sys.modules.pop(name, None)
  importlib.invalidate_caches()


@pytest.fixture
def write(tmp_path, monkeypatch):
  def write(old='', new=''):
    for name, text in FILES.items():
      (tmp_path / name).parent.mkdir(exist_ok=True)
      (tmp_path / name).write_text(text.replace(old, new))

  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(sys, 'dont_write_bytecode', True)
  write()
  yield write
  forget()


@pytest.mark.parametrize(
  ('old', 'new', 'module'),
  [
    ('0.1', '0.2', 'idea'),
    ('RATE * ', 'RATE / ', 'idea'),
    ('SIZE = 2', 'SIZE = 3', 'lab.scales'),
    ('DEEP = 3', 'DEEP = 4', 'lab.deep'),
    ('PACKAGE = 1', 'PACKAGE = 2', 'lab'),
    ('LATE = 1', 'LATE = 2', 'late'),
    ('# once', '# twice\n\n', ''),
    ('Takes a step', 'Moves', ''),
    ('return 1', 'return 2', ''),
    ('UNUSED = 1', 'UNUSED = 2', ''),
  ],
)
@pytest.mark.parametrize(
  'settings',
  [{'loss': 'idea:method'}, {'model': {'parts': [{'name': 'idea:method'}]}}],
)
def test_an_edit_counts_if_the_run_needs_it(write, settings, old, new, module):
  record = {'code': own_code.of_config(settings)}
  assert 'numpy' not in record['code']
  write(old, new)
  forget()
  assert own_code.changed(record, settings) == module


def test_a_module_that_was_not_reloaded_is_refused(write):
  settings = {'loss': 'idea:method'}
  before = own_code.of_config(settings)
  write('0.1', '0.25')
  assert own_code.of_config(settings) == before  # Python still runs that code.
  with pytest.raises(trainer.ConfigError, match=r'importlib.reload\(idea\)'):
    own_code.require_reloaded(settings)
  importlib.reload(sys.modules['idea'])
  own_code.require_reloaded(settings)
  assert own_code.of_config(settings) != before


def test_a_cell_of_a_notebook_counts(monkeypatch):
  def digest(old='', new=''):
    cell = 'RATE = 0.1\nSEEDS = 3\ndef step(): return RATE + 1\ndef method(): return step()\n'
    cell = cell.replace(old, new)
    entry = len(cell), None, cell.splitlines(True), '<cell>'
    monkeypatch.setitem(linecache.cache, '<cell>', entry)
    monkeypatch.setitem(sys.modules, '__main__', types.ModuleType('__main__'))
    exec(compile(cell, '<cell>', 'exec'), vars(sys.modules['__main__']))
    return own_code.of_functions(['__main__:method'])

  assert digest() == digest('SEEDS = 3', 'SEEDS = 4')
  assert digest('0.1', '0.2') != digest() != digest('+ 1', '+ 2')

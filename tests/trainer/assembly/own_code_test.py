"""A digest changes with the code that a function needs, and with nothing else."""

import importlib
import linecache
import subprocess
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


CELL = """
import dataclasses, enum, functools, re, threading
import jax, numpy as np, optax
from flax import linen
BETAS, SETTINGS, NAMES = (0.9, 0.99), {'eps': 1e-8}, {'bias', 'scale', 'kernel'}
INNER, CLIP = optax.adam, optax.clip_by_global_norm(1.5)
SCHEDULE = optax.cosine_decay_schedule(0.1, 100)
MEANS, WEIGHTS, KEY = np.arange(3.0), jax.numpy.ones(5), jax.random.key(7)
RELU, PATTERN = functools.partial(jax.nn.leaky_relu, negative_slope=0.2), re.compile('dense')
UNUSED = threading.Lock(), 'title'

class Kind(enum.Enum):
  SMALL = 11

@dataclasses.dataclass
class Options:
  decay: float = 0.25
  @property
  def twice(self): return 12 * self.decay
  @staticmethod
  def rate(): return 13

class Net(linen.Module):
  width: int = 64
  @linen.compact
  def __call__(self, x): return RELU(linen.Dense(self.width)(x)) + 14

OPTIONS = Options(0.75)

@jax.jit
def scaled(x, factor=15): return x * factor

def method():
  'Builds it.'
  used = BETAS, SETTINGS, NAMES, INNER, CLIP, SCHEDULE, MEANS, WEIGHTS, KEY, PATTERN
  return used, Kind.SMALL, OPTIONS, Net(), [scaled(x) for x in MEANS], method
"""
DIGEST = "own_code.of_functions(['__main__:method'])"


def digest_of_cell(monkeypatch, old='', new=''):
  assert old in CELL
  monkeypatch.setitem(sys.modules, '__main__', types.ModuleType('__main__'))
  exec(CELL.replace(old, new), vars(sys.modules['__main__']))
  return eval(DIGEST)


@pytest.mark.parametrize(
  'edit',
  [
    *"0.99|0.5 1e-8|1.0 scale'|mean' optax.adam|optax.lion 1.5|2.5 100|200".split(),
    *'arange(3.0)|arange(4.0) numpy.ones|numpy.zeros key(7)|key(8) =0.2)|=0.3)'.split(),
    *'dense|conv 11|21 0.25|0.5 12|22 13|23 64|32 14|24 0.75|0.5 15|25'.split(),
  ],
)
def test_every_value_that_a_notebook_s_function_uses_counts(monkeypatch, edit):
  assert digest_of_cell(monkeypatch) != digest_of_cell(
    monkeypatch, *edit.split('|')
  )


@pytest.mark.parametrize(
  'edit',
  ['|', 'title|name', 'Builds it|Makes it', '\ndef |\n\n# A comment\ndef '],
)
def test_nothing_else_of_a_notebook_counts(monkeypatch, edit):
  assert digest_of_cell(monkeypatch) == digest_of_cell(
    monkeypatch, *edit.split('|')
  )


UNPICKLED = """
class Held:
  __slots__ = 'rate', '__dict__'
  def __reduce_ex__(self, protocol): raise TypeError('cannot pickle')

def outer():
  def inner(): return never_set if RATE < 0 else RATE
  return inner
  never_set = 0

RATE, HELD, DRAWS, INNER = 1, Held(), (x for x in range(9)), outer()
def method(): return HELD, DRAWS, INNER
"""


@pytest.mark.parametrize(
  'edit', ['HELD.rate = 2', 'HELD.other = 2', 'next(DRAWS)', 'RATE = 2']
)
def test_an_edit_inside_what_cannot_be_pickled_counts(monkeypatch, edit):
  before = digest_of_cell(monkeypatch, CELL, UNPICKLED)
  assert eval(DIGEST) == before
  exec(edit, vars(sys.modules['__main__']))
  assert eval(DIGEST) != before


def test_what_cannot_be_read_equals_only_itself(monkeypatch):
  edit = 'return used', 'return UNUSED, used'
  assert digest_of_cell(monkeypatch, *edit) == eval(DIGEST)
  assert eval(DIGEST) != digest_of_cell(monkeypatch, *edit)


@pytest.mark.slow
def test_a_notebook_keeps_its_digest_after_use_and_a_restart(monkeypatch):
  use = (
    'Net().init(KEY, WEIGHTS), method(), CLIP.update(WEIGHTS, ()), SCHEDULE(1)'
  )
  imports = 'from jax_dsgd.trainer.assembly import own_code'
  code = '\n'.join([CELL, use, imports, f"print({DIGEST}['__main__:values'])"])
  printed = subprocess.check_output([sys.executable, '-c', code], text=True)
  assert printed.strip() == digest_of_cell(monkeypatch)['__main__:values']

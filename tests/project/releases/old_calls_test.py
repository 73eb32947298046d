"""Programs of release 60c01fe warn and compute what they did; today's are unaffected."""

import copy
import importlib
import inspect
import json
import pathlib
import pickle
import runpy
import subprocess
import sys
import warnings

import jax
import numpy as np
import optax
import pytest

import jax_dsgd
import jax_dsgd as dsgd
from jax_dsgd._internal.compat import library
from jax_dsgd._internal.formats import configs, deprecation, modules
from jax_dsgd.trainer.assembly import fields
from jax_dsgd.trainer.cli import launch, main
from jax_dsgd.trainer.config import base, errors, loading
from tests.project.releases import old_calls

HERE = pathlib.Path(__file__).parent
ROOT = HERE.parents[2]
RESULTS = json.loads((HERE / '60c01fe' / 'calls.json').read_text())
SLOW = {'parts_of_a_run'}


@pytest.mark.parametrize(
  'name',
  [
    pytest.param(x, marks=[pytest.mark.slow] * (x in SLOW))
    for x in old_calls.CALLS
  ],
)
def test_a_program_computes_what_it_did(name, monkeypatch):
  monkeypatch.delitem(sys.modules, 'configs.compression', raising=False)
  with pytest.warns(DeprecationWarning, match='is deprecated: use ') as caught:
    result = old_calls.numbers(old_calls.CALLS[name]())
  assert {warning.filename for warning in caught} == {old_calls.__file__}
  np.testing.assert_allclose(result, RESULTS[name], rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize('name', library.NAMES)
def test_old_names_warn_and_are_not_listed(name):
  module = getattr(dsgd, name)
  assert not hasattr(module, 'never_there')
  for old in library.NAMES[name]:
    assert old not in {*dir(module), *module.__all__}
    with pytest.warns(DeprecationWarning, match=f'{name}.{old} is deprecated'):
      getattr(module, old)


@pytest.mark.parametrize(
  'cls',
  [
    dsgd.compressors.Compressor,
    dsgd.exchange.Channel,
    dsgd.exchange.Delivery,
    dsgd.memories.Memory,
    dsgd.simulation.Policy,
  ],
)
def test_adapted_tuples_are_rebuilt_from_any_values(cls):
  assert tuple(inspect.signature(cls).parameters) == cls._fields
  for leaf in (True, 'text', (1,)):
    value = cls._make([leaf] * len(cls._fields))
    assert jax.tree.map(lambda x: x, value) == value
    assert pickle.loads(pickle.dumps(value)) == value


def test_an_adapted_function_can_be_pickled():
  function = dsgd.algorithms.local_sgd
  assert pickle.loads(pickle.dumps(function)) is function


def test_an_old_module_does_not_hide_the_function_of_its_name():
  from experiments import models
  from experiments.models.mlp import mlp

  assert models.mlp is mlp


def test_both_names_of_an_argument_are_refused():
  with pytest.raises(TypeError, match='Policy: pass only group, got also meet'):
    dsgd.simulation.Policy('mine', meet=abs, group=abs)


def test_the_grad_fn_of_another_library_is_called_unchanged():
  def update(updates, state, params, *, grad_fn):
    return grad_fn(params, 3), state

  other = optax.GradientTransformationExtraArgs(lambda params: (), update)
  tx = dsgd.transforms.transform_gradients(optax.scale(5), other)
  assert tx.update(1.0, tx.init(2.0), 2.0, grad_fn=pow)[0] == 8


def test_a_config_is_upgraded_silently_and_checked_with_a_warning():
  algorithm = {'name': 'slow_mo', 'at_meeting': None}
  old = base.get_base().to_dict() | {
    'runtime': 'spread',
    'algorithm': algorithm,
  }
  before = copy.deepcopy(old)
  assert configs.upgrade(old) == old | {
    'runtime': 'emulate_on_mesh',
    'algorithm': {'name': 'slow_mo', 'on_sync': None},
  }
  with pytest.warns(DeprecationWarning, match='emulate_on_mesh|on_sync'):
    fields.check(old)
  assert old == before
  malformed = {'runtime': [], 'algorithm': 'dgs_sgd'}
  assert configs.upgrade(malformed) == malformed


@pytest.mark.parametrize(
  ('file', 'steps'), [('compression.py', 3000), ('launch/asynchronous.py', 400)]
)
def test_removed_config_files_load_only_in_the_checkout(file, steps, tmp_path):
  with pytest.warns(DeprecationWarning, match='use --config='):
    assert loading.load_config(ROOT / 'configs' / file).steps == steps
  with pytest.raises(errors.ConfigError, match='a Python file that exists'):
    loading.load_config(tmp_path / 'configs' / file)


SCRIPT = """
from absl import app
from experiments import train
app.run(train.in_one_line(train.main), flags_parser=train.parse_flags)
"""


@pytest.mark.slow
def test_an_old_script_trains_and_its_report_is_read(tmp_path):
  from experiments import report

  flags = [
    '--config=configs/digits.py:smoke',
    '--config.runtime=simulate',
    '--config.steps=3',
    f'--workdir={tmp_path}',
  ]
  command = [sys.executable, '-c', SCRIPT, *flags]
  done = subprocess.run(
    command, cwd=ROOT, capture_output=True, text=True, check=False
  )
  assert done.returncode == 0, done.stderr
  assert "'simulate' is deprecated: use 'emulate'" in done.stderr

  with pytest.warns(DeprecationWarning, match='report.load'):
    run = report.load(str(tmp_path))
  assert run.lines[-1]['step'] == 3
  assert run.column('loss')[1].tolist() == [x['loss'] for x in run.lines]
  first = next(x for x in run.lines if 'accuracy' in x)
  assert run.reached(0.0) == (first['step'], first['bytes_sent'])
  assert run.reached(2.0) is None
  assert len(report.figure(run).axes) == 4


def test_an_old_module_leaves_the_functions_of_today_alone():
  from experiments import loop, report, timeline
  from jax_dsgd.trainer.engines import spmd
  from jax_dsgd.trainer.results import report as new_report

  assert loop.train is not spmd.train and report.load is not new_report.load
  for old in (
    loop.train,
    loop.program,
    report.load,
    report.figure,
    timeline.figure,
  ):
    today = getattr(sys.modules[old.__module__], old.__name__)
    assert today is old.__wrapped__ and not hasattr(today, '__wrapped__')
  assert not hasattr(new_report.Run.__new__, '__wrapped__')
  run = report.Run('name', {}, {0: []})
  assert type(run) is new_report.Run and isinstance(run, report.Run)


def test_only_a_function_that_says_so_takes_old_calls():
  with pytest.raises(TypeError, match='diloco must be marked'):
    deprecation.adapt(jax_dsgd.algorithms, 'diloco', None)


def test_a_module_of_a_checkout_is_missing_in_one_line(monkeypatch):
  monkeypatch.setitem(modules.RENAMED, 'jax_dsgd.old', 'absent.compat.module')
  with pytest.raises(ImportError, match='^jax_dsgd.old needs a checkout'):
    importlib.import_module('jax_dsgd.old')


NEED_TORCH = [x for x in modules.RENAMED if x.endswith('_torch')]


@pytest.mark.parametrize(
  'old',
  [*sorted(modules.RENAMED.keys() - NEED_TORCH), 'jax_dsgd.formats.stored'],
)
def test_an_earlier_path_gives_the_same_module(old):
  new = importlib.import_module(modules.renamed(old))
  assert importlib.import_module(old) is new
  assert new.__spec__.name == modules.renamed(old)


@pytest.mark.parametrize('old', NEED_TORCH)
def test_an_earlier_command_starts_without_jax(old):
  """`-S` hides all installed packages, so it ends at its own import of NumPy."""
  command = [sys.executable, '-S', '-m', old]
  done = subprocess.run(
    command, cwd=ROOT, capture_output=True, text=True, check=False
  )
  assert f'{modules.renamed(old).replace(".", "/")}.py", line' in done.stderr
  assert done.stderr.endswith("No module named 'numpy'\n")


@pytest.mark.parametrize('old', modules.COMMANDS)
def test_an_earlier_command_runs_that_of_today(old, monkeypatch):
  started = []
  monkeypatch.setattr(main, 'execute', started.append)
  monkeypatch.setattr(launch, 'main', lambda: started.append('launch'))
  monkeypatch.delitem(sys.modules, old, raising=False)
  with warnings.catch_warnings(record=True, action='always') as warned:
    runpy.run_module(old, run_name='__main__')
  name = old.rpartition('.')[2]
  others = {'asynchronous': 'serve', 'local': 'launch', 'run': 'serve'}
  assert started == [others.get(name, name)]
  # Python shows a DeprecationWarning only if it is raised in `__main__`.
  assert [x.filename for x in warned] == [f'<{old}>'] * (name == 'asynchronous')


def test_an_internal_module_is_still_an_attribute(monkeypatch):
  monkeypatch.delitem(vars(jax_dsgd), 'leaves', raising=False)
  assert jax_dsgd.leaves.__name__ == 'jax_dsgd._internal.leaves'
  assert not hasattr(jax_dsgd, 'absent')


@pytest.mark.parametrize('names', [{'keras': 'as in 0.5.0'}, {}])
def test_a_star_import_binds_keras_only_if_that_name_is_free(names):
  found = dict(names)
  exec('from jax_dsgd import *', found)
  assert found['keras'] == names.get('keras', dsgd.keras)
  assert found['gossip'] is dsgd.gossip


@pytest.mark.parametrize(
  'path',
  [
    'delay.DelayState',
    'drift.DriftState',
    'exchanges.OwnedState',
    'quantized.QuantizedState',
    'rounds.SlowMomentumState',
    'step_size.AgreementState',
  ],
)
def test_a_pickled_state_finds_its_class(path):
  module, name = path.split('.')
  stored = f'cjax_dsgd.transforms._methods.{module}\n{name}\n.'.encode()
  assert pickle.loads(stored).__name__ == name

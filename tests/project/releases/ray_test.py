"""Configs with `method`, and the classes that were released for them."""

import pathlib
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from experiments.servers import actors, program
from jax_dsgd import simulation
from jax_dsgd.trainer.config import base, errors, loading
from jax_dsgd.trainer.engines import on_ray as driver

ROOT = pathlib.Path(__file__).parents[3]
CONFIG = ROOT / 'configs' / 'asynchronous.py'
METHODS = (
  'async_sgd',
  'async_local_sgd',
  'decoupled_diloco',
  'dap_sgd',
  'dgs',
)


def config(variant='dgs_smoke', **fields):
  built = loading.load(str(CONFIG)).get_config(variant)
  loading.override(built, {'delays': (0.0, 0.0, 0.0), **fields})
  return built


class Machines:
  """The driver's part in one process, with nothing left to chance."""

  def __init__(self, settings, workdir):
    self.server = actors.Server(settings, str(workdir))
    self.workers = [
      actors.Worker(settings, k) for k in range(settings['workers'])
    ]
    self.states = self.server.restored()[2]
    self.messages = [self.server.pull(k)[1] for k in range(settings['workers'])]

  def push(self, k):
    (spent, _), payload, state = self.workers[k].compute(
      self.states[k], self.messages[k]
    )
    self.messages[k] = self.server.push(k, payload, spent)[1]
    self.states[k] = state

  def come_back(self, k):
    self.messages[k] = self.server.pull(k)[1]


@pytest.fixture(scope='module', params=METHODS)
def played(request, tmp_path_factory):
  """A server and a trace: workers die before and after their first push, and the server once."""
  settings = config(f'{request.param}_smoke').to_dict()
  workdir = tmp_path_factory.mktemp('played')
  first = Machines(settings, workdir)
  for k in (0, 0, 1, 0):
    first.push(k)
  first.come_back(2)
  first.come_back(1)
  for k in (2, 1, 0):
    first.push(k)
  first.server.save(*first.states)
  first.push(1)  # after the checkpoint: lost with the server
  first.server.finish()
  second = Machines(settings, workdir)
  second.come_back(0)
  for k in (1, 0, 2, 0, 1):
    second.push(k)
  return settings, second.server.state, second.server.trace()


@pytest.mark.slow
def test_the_replay_is_bitwise(played):
  settings, server, trace = played
  again = program.replay(settings, trace)
  for kept, x in zip(
    jax.tree.leaves(server), jax.tree.leaves(again), strict=True
  ):
    assert kept.tobytes() == x.tobytes()
  moved = [
    np.abs(a - b).max()
    for a, b in zip(_leaves(server.params), _first(settings), strict=True)
  ]
  assert min(moved) > 1e-3


@pytest.mark.slow
@pytest.mark.sampled
def test_the_replay_in_one_scan_is_equal_to_rounding(played):
  settings, server, trace = played
  part = program.program(settings)
  params = jax.tree.map(jnp.asarray, part.params)
  scanned = simulation.replay_events(trace, part.method, part.gradient, params)
  for kept, x in zip(
    _leaves(server.params), _leaves(scanned.server.params), strict=True
  ):
    np.testing.assert_allclose(x, kept, rtol=1e-5, atol=1e-6)


@pytest.mark.sampled
def test_the_trace_says_who_pushed_and_forgets_pulls_of_which_nothing_came(
  played,
):
  _, server, trace = played
  assert trace.worker[trace.pushes].tolist() == [
    0,
    0,
    1,
    0,
    2,
    1,
    0,
    1,
    0,
    2,
    0,
    1,
  ]
  assert int(server.version) == trace.pushes.sum() == 12
  lost = trace.pushes & ~trace.pulls
  # Worker 1 once; with the server, whatever all three had pulled last.
  assert trace.worker[lost].tolist() == [1, 2, 1, 0]
  again = ~trace.pushes & (trace.seconds > 0)
  assert sorted(trace.worker[again].tolist()) == [0, 1, 1, 2]
  assert trace.worker[trace.seconds == 0].tolist() == [0, 1, 2]


@pytest.mark.slow
def test_payloads_cross_and_not_models(tmp_path):
  settings = config('dgs_smoke').to_dict()
  machines = Machines(settings, tmp_path)
  entries = sum(x.size for x in _leaves(machines.server.state.params))
  (_, _), payload, state = machines.workers[0].compute(
    machines.states[0], machines.messages[0]
  )
  machines.messages[0] = machines.server.push(0, payload, 0.0)[1]
  for tree in (payload, machines.messages[0].content):
    assert 0 < sum(x.nbytes for x in _leaves(tree)) < 0.2 * 4 * entries


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'delays': (0.0, 0.1)},
      '^config.delays must have one number per worker, 3, got',
    ),
    (
      {'delays': (0.0, 0.1, -1.0)},
      r'^config.delays\[2\] must be a number >= 0, got -1.0$',
    ),
    ({'local_steps': (1, 0, 1)}, r'^config.local_steps\[1\] must be'),
    ({'workers': 0}, '^config.workers must be'),
    ({'method.name': 'dsg'}, "^config.method.name must be .*got 'dsg' .*'dgs'"),
    ({'method.fraction': 2.0}, '^config.method: .*2'),
    (
      {'dataset.name': 'digit'},
      "^config.dataset.name must be .*got 'digit' .*'digits'",
    ),
  ],
)
def test_a_wrong_config_is_refused_before_anything_starts(
  fields, message, tmp_path
):
  with pytest.raises(errors.ConfigError, match=message):
    driver.run(config(**fields), str(tmp_path / 'run'), address='local')
  assert not (tmp_path / 'run').exists()


def test_another_kind_of_config_is_refused(tmp_path):
  with pytest.raises(errors.ConfigError, match="config.runtime must be 'ray'"):
    driver.run(base.get_base(), str(tmp_path), address='local')


def test_without_ray_the_extra_is_named(tmp_path, monkeypatch):
  monkeypatch.setitem(sys.modules, 'ray', None)
  with pytest.raises(
    errors.ConfigError,
    match=r"^ray is not installed: pip install 'jax-dsgd\[async\]",
  ):
    driver.run(config(), str(tmp_path), address='local')


def test_an_unfinished_run_has_nothing_to_replay(tmp_path):
  with pytest.raises(errors.ConfigError, match='must hold a finished run'):
    driver.check(config(), str(tmp_path))


@pytest.mark.slow
def test_a_model_that_is_not_finite_is_not_saved(tmp_path):
  machines = Machines(
    config(**{'method.learning_rate': 1e30}).to_dict(), tmp_path
  )
  for k in (0, 1, 0, 1, 0):
    machines.push(k)
  with pytest.raises(FloatingPointError, match='not finite after 5 pushes'):
    machines.server.save(*machines.states)


def _leaves(tree):
  return jax.tree.leaves(tree)


def _first(settings):
  return _leaves(program.program(settings).params)

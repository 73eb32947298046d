"""Checkpoints of NNX programs and of `streaming_diloco` resume as in their release."""

import json
import pathlib
import shutil
import tarfile

import chex
import jax
import numpy as np
import optax
import pytest
from flax import nnx, traverse_util

import jax_dsgd as dsgd
from jax_dsgd import trainer
from jax_dsgd._internal.formats import stored_states
from tests.project.releases import nnx_program, program, stored_test
from tests.project.releases.stored_test import stored as stored

HERE = pathlib.Path(__file__).parent
ADVICE = 'restore it into the nnx.Optimizer itself'


@pytest.fixture(scope='module')
def migrated(tmp_path_factory):
  folder = tmp_path_factory.mktemp('migrated')
  for release in stored_test.EARLY:
    with tarfile.open(HERE / release / 'migrated.tar.xz') as archive:
      archive.extractall(folder / release, filter='data')
  return folder


def restore(folder, like, step=None):
  with dsgd.checkpoint.Checkpoints(folder) as saved:
    return saved.restore(like, step)


def restore_into_objects(folder, run, step=None):
  return nnx.state(restore(folder, nnx.merge(run.graph, run.init), step))


def assert_resumes(run, rows, folder, case):
  with np.load(folder / 'outcomes.npz') as expected:
    np.testing.assert_allclose(
      run.outcome(rows), expected[case], rtol=1e-4, atol=1e-5, err_msg=case
    )


@pytest.mark.sampled
@pytest.mark.parametrize('name', nnx_program.METHODS)
def test_an_nnx_checkpoint_of_format_1_resumes(migrated, name):
  folder = migrated / '60c01fe'
  run = nnx_program.Program(program.algorithm(name))
  rows = restore_into_objects(folder / name, run)
  assert_resumes(run, rows, folder, f'{name}_{program.SAVED}')
  chex.assert_trees_all_equal(restore(folder / name, run.init), rows)


def test_references_in_dicts_that_may_be_of_either_kind_raise():
  """Without the parameters, EF21 has the values of gossip on a complete graph."""
  references = np.arange(2.0)[:, None]
  saved = {
    'count': np.ones(2, np.int32),
    'key': np.ones((2, 2), np.uint32),
    'memory/reference': references,
    'memory/received': np.full((2, 1), references.mean()),
    'bytes_sent': np.ones((2, 2), np.uint32),
  }
  like = traverse_util.unflatten_dict(saved, sep='/')
  with pytest.raises(ValueError, match=f'may be the state of .*{ADVICE}'):
    stored_states.upgrade(saved, like)


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
  'name',
  sorted(stored_test.OUTCOMES['60c01fe'].keys() - {'streaming_diloco'}),
)
def test_format_1_is_migrated_alike_in_dicts_and_in_classes(stored, name):
  method = {'dgs_sgd': 'synchronous_dgs'}.get(name, name)
  shapes = jax.eval_shape(lambda: program.init(method))
  like = optax.tree.zeros_like(shapes)
  folder = stored / '60c01fe' / 'checkpoints' / name
  chex.assert_trees_all_equal(
    restore(folder, nnx.to_pure_dict(nnx.state(like))),
    nnx.to_pure_dict(nnx.state(restore(folder, like))),
  )


@pytest.mark.sampled
@pytest.mark.parametrize('name', nnx_program.PHASED)
def test_fragments_are_sent_at_the_steps_of_the_release(
  migrated, name, tmp_path
):
  run = nnx_program.Program(nnx_program.PHASED[name]())
  for release in stored_test.EARLY:
    for step in reversed(nnx_program.PHASED_STEPS):
      rows = restore_into_objects(migrated / release / name, run, step)
      assert_resumes(run, rows, migrated / release, f'{name}_{step}')

  # What is saved again is not shifted again.
  with dsgd.checkpoint.Checkpoints(tmp_path) as saved:
    saved.save(step, rows)
  again = restore_into_objects(tmp_path, run)
  chex.assert_trees_all_equal(again, rows)


def test_fragments_open_in_dicts_only_once_they_are_migrated(
  migrated, tmp_path
):
  run = nnx_program.Program(nnx_program.PHASED['streaming']())
  folder = migrated / '838597a' / 'streaming'
  with pytest.raises(ValueError, match=f'repeat or miss .*{ADVICE}'):
    restore(folder, run.init)
  rows = restore_into_objects(folder, run)
  with dsgd.checkpoint.Checkpoints(tmp_path) as saved:
    saved.save(1, rows)
  chex.assert_trees_all_equal(restore(tmp_path, run.init), rows)


def test_a_whole_round_after_a_migration_repeats_no_outer_step(migrated):
  tx = nnx_program.PHASED['streaming']()
  run = nnx_program.Program(tx)
  rows = restore_into_objects(migrated / '838597a' / 'streaming', run, 4)
  model, optimizer = nnx.merge(run.graph, rows)
  params = nnx.as_pure(nnx.state(model))
  state = nnx.as_pure(optimizer.opt_state)

  def step(carry, _, **extra):
    params, state = carry
    updates, state = tx.update(params, state, params, **extra)
    return (optax.apply_updates(params, updates), state), state.anchor['bias']

  def one_round(carry):
    return dsgd.runtime.one_round(step)(carry, np.zeros(4))

  (params, _), anchors = jax.jit(jax.vmap(one_round, axis_name='workers'))(
    (params, state)
  )
  assert np.isfinite(params['bias']).all()
  # The last result for the bias had arrived before the checkpoint.
  assert np.abs(state.pending['bias']).max() > 0
  np.testing.assert_array_equal(anchors[:, -1], state.anchor['bias'])


@pytest.mark.slow
@pytest.mark.parametrize('runtime', ['emulate', 'mesh'])
def test_the_trainer_resumes_streaming_diloco(
  migrated, runtime, tmp_path, monkeypatch
):
  monkeypatch.syspath_prepend(HERE)
  monkeypatch.setenv('JAX_DSGD_TRUST', 'nnx_program:streaming')
  workdir = shutil.copytree(migrated / '838597a' / 'workdir', tmp_path / 'run')
  expected = json.loads((workdir / 'summary.json').read_text())
  (workdir / 'summary.json').unlink()
  shutil.rmtree(workdir / 'checkpoints' / '8')
  config = trainer.load_config(workdir / 'config.json', {'runtime': runtime})
  summary = trainer.run(config, workdir)
  for name in ('loss', 'test_loss', 'consensus_distance', 'bytes_sent'):
    assert summary[name] == pytest.approx(expected[name], rel=1e-4), name

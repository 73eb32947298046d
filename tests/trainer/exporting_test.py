"""Weights leave a workdir, and start another run."""

import shutil

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import nnx
from safetensors import numpy as safetensors

from jax_dsgd import checkpoint, trainer
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.results import metrics
from tests.trainer import tiny

LOCAL = {'name': 'local_sgd', 'learning_rate': 1.0, 'period': 8}


@pytest.fixture(scope='module')
def run(tmp_path_factory):
  """A workdir whose workers have different models, and its summary."""
  workdir = tmp_path_factory.mktemp('run')
  summary = trainer.run(
    tiny.config(algorithm=LOCAL, frozen='bias', seed=1), workdir
  )
  assert summary['consensus_distance'] > 0.1
  return workdir, summary


def loss_of(params):
  data = tiny.data()
  return pytest.approx(
    float(tiny.loss(params, data.test_inputs, data.test_targets)), rel=1e-5
  )


@pytest.mark.slow
def test_the_exported_model_is_the_evaluated_one(run, tmp_path):
  workdir, summary = run
  trainer.export(workdir, tmp_path / 'new' / 'out')
  file = tmp_path / 'new' / 'out' / 'model.safetensors'
  params = safetensors.load_file(file)
  assert summary['test_loss'] == loss_of(params)
  chex.assert_trees_all_equal(params, trainer.load_params(workdir))
  (tmp_path / 'plain').touch()
  assert file.stat().st_mode == (tmp_path / 'plain').stat().st_mode


def test_a_wrong_export_changes_nothing(run, tmp_path):
  (tmp_path / 'mine').write_text('mine')
  for workdir, out, step, message in [
    (run[0], tmp_path, None, '--out: .* must be a new or empty folder'),
    (
      run[0],
      tmp_path / 'mine',
      None,
      '--out: .* must be a new or empty folder',
    ),
    (run[0], tmp_path / 'out', 2, r'step must be one of \[3\]'),
    (tmp_path / 'none', tmp_path / 'out', None, 'must be a workdir'),
  ]:
    with pytest.raises(trainer.ConfigError, match=message):
      trainer.export(workdir, out, step=step)
  assert [x.read_text() for x in tmp_path.iterdir()] == ['mine']


def test_weights_go_from_a_bucket_to_their_shards_and_not_into_the_program(
  run, bucket
):
  trainer.export(run[0], f'{bucket}/out')
  fields = {'runtime': 'mesh', 'workers': 2, 'shards': 2, 'frozen': 'kernel'}
  experiment = build.experiment(
    tiny.config(initial_weights=f'{bucket}/out', **fields)
  )
  program = spmd.program(experiment)
  expected = trainer.load_params(run[0])
  embedding = program.init()['params']['embedding']
  kernel = program.frozen()['kernel']
  np.testing.assert_array_equal(np.asarray(embedding)[1], expected['embedding'])
  np.testing.assert_array_equal(kernel, expected['kernel'])
  assert (
    embedding.addressable_data(0).size == kernel.addressable_data(0).size == 512
  )
  for trace in (spmd.trace, spmd.trace_evaluation):
    assert all(x.size < 100 for x in trace(experiment).jaxpr.consts)


def test_weights_of_another_model_get_one_line(run, tmp_path):
  params = trainer.load_params(run[0])
  file = tmp_path / 'x.safetensors'
  for content, message in [
    (
      safetensors.save(params | {'bias': params['bias'][:1]}),
      r"'bias' .*\(128,\), got \(1,\)",
    ),
    (safetensors.save({'bias': params['bias']}), "lacks 'embedding'"),
    (safetensors.save(params | {'head': params['bias']}), "also has 'head'"),
    (safetensors.save(params)[:-5], 'must be a safetensors file'),
  ]:
    file.write_bytes(content)
    with pytest.raises(trainer.ConfigError, match=message):
      trainer.run(tiny.config(initial_weights=str(file)), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


@pytest.mark.slow
def test_a_run_resumes_when_its_initial_weights_are_gone(run, tmp_path):
  source = shutil.copytree(run[0], tmp_path / 'source')
  config = tiny.config(
    initial_weights=str(source), frozen='kernel', steps=6, log_every=3
  )
  whole = trainer.run(config, tmp_path / 'whole')
  first = metrics.read(str(tmp_path / 'whole'))[0]
  assert first['initial_test_loss'] == pytest.approx(run[1]['test_loss'])
  config.steps = 3
  trainer.run(config, tmp_path / 'cut')
  shutil.rmtree(source)
  config.steps = 6
  assert (
    trainer.run(config, tmp_path / 'cut')['test_loss'] == whole['test_loss']
  )


@pytest.mark.slow
def test_a_checkpoint_of_bfloat16_weights_resumes_with_master_weights(tmp_path):
  config = tiny.config(
    **{'model.dtype': 'bfloat16', 'algorithm.inner.learning_rate': 0.0}
  )
  rows = jax.tree.map(
    lambda x: (
      jnp.full_like(x, 0.5, 'bfloat16') if x.shape[-1] in (8, 128) else x
    ),
    spmd.program(build.experiment(config)).init(),
  )
  with checkpoint.Checkpoints(tmp_path / 'checkpoints') as stored:
    stored.save(1, rows)
  metrics.save_config(str(tmp_path), config.to_dict())
  trainer.run(config, tmp_path)
  expected = np.full(128, 0.5, np.float32)
  np.testing.assert_array_equal(
    trainer.load_params(tmp_path)['bias'], expected, strict=True
  )


@pytest.mark.slow
def test_a_replayed_parameter_server_has_its_model_too(tmp_path):
  config = tiny.config(
    algorithm={'name': 'async_sgd', 'learning_rate': 1.0},
    cluster={'name': 'uniform'},
    policy={'name': 'asp'},
    frozen='bias',
    clip_norm=0.01,
  )
  summary = trainer.run(config, tmp_path)
  params = trainer.load_params(tmp_path)
  assert summary['test_loss'] == loss_of(params)
  start = tiny.model().init(jax.random.key(0))
  assert 0.001 < np.linalg.norm(params['kernel'] - start['kernel']) <= 0.03


class Normalized(nnx.Module):
  def __init__(self, rngs):
    self.embed = nnx.Embed(128, 128, rngs=rngs)
    self.norm = nnx.BatchNorm(128, momentum=0.1, rngs=rngs)

  def __call__(self, tokens):
    return self.norm(self.embed(tokens))


def normalized():
  return models.from_module(lambda rngs: Normalized(rngs), outputs=128)


@pytest.mark.slow
def test_batch_statistics_are_exported_and_loaded(tmp_path):
  config = tiny.config(model={'name': f'{__name__}:normalized'})
  summary = trainer.run(config, tmp_path / 'run')
  trainer.export(tmp_path / 'run', tmp_path / 'out')
  config.initial_weights = str(tmp_path / 'out')
  program = spmd.program(build.experiment(config))
  assert program.evaluate(program.init())['test_loss'] == pytest.approx(
    summary['test_loss']
  )

"""A config trains on uneven pipelines as it does data-parallel."""

import jax
import pytest

from jax_dsgd import processes
from jax_dsgd.trainer import training
from jax_dsgd.trainer.assembly import pipelines
from jax_dsgd.trainer.config import errors, loading
from tests.trainer import same_runs, tiny

SHARES = {
  'machines': ((0,), (2,)),
  'layers': ((1,), (1,)),
  'micro_batches': (3, 1),
}
CUT = {
  'machines': ((0, 1), (2,)),
  'layers': ((1, 2), (3,)),
  'micro_batches': (3, 1),
}


def language(model, **fields):
  return loading.load_config(
    'finetune:smoke',
    {
      'model': {'width': 8, 'depth': 3, 'heads': 2, **model},
      'algorithm': {'name': 'data_parallel', 'inner': tiny.ADAMW},
      'batch_size': 4,
      'log_every': 1,
      'eval_batches': 2,
      'clip_norm': 0.1,
      'sample_tokens': 0,
      **fields,
    },
  )


@pytest.mark.slow
def test_unequal_shares_of_masked_targets(tmp_path, monkeypatch):
  """Any model can take them. The run is stopped, and resumes without a machine."""
  fields = {'clip_norm': 0.5, 'no_decay': 'bias', 'log_every': 1}
  training.run(tiny.config(**fields), tmp_path / 'plain')
  fields['runtime'] = 'mesh'
  with monkeypatch.context() as patch:
    patch.setattr(processes.Watch, 'should_stop', lambda self: True)
    with pytest.raises(errors.StoppedError, match='at step 1'):
      training.run(tiny.config(pipelines=SHARES, **fields), tmp_path / 'cut')
  with pytest.raises(errors.ConfigError, match='pipelines must be set as in'):
    training.run(tiny.config(**fields), tmp_path / 'cut')
  moved = {**SHARES, 'machines': ((1,), (2,)), 'lost': (0,)}
  summary = training.run(
    tiny.config(pipelines=moved, **fields), tmp_path / 'cut'
  )
  same_runs.assert_same_run(tmp_path / 'cut', tmp_path / 'plain')
  # Each of two machines sends the model's gradient once per step.
  assert summary['bytes_sent'] == 3 * 4 * summary['entries']


@pytest.mark.slow
@pytest.mark.parametrize(
  ('model', 'fields'),
  [
    ({'name': 'gpt2'}, {'label_smoothing': 0.1}),
    ({'name': 'llama', 'tied': False, 'lora_rank': 2}, {}),
  ],
)
def test_language_models_in_stages(tmp_path, model, fields):
  training.run(language(model, **fields), tmp_path / 'plain')
  training.run(language(model, pipelines=CUT, **fields), tmp_path / 'cut')
  same_runs.assert_same_run(tmp_path / 'cut', tmp_path / 'plain')


@pytest.mark.slow
def test_the_parts_of_large_transformer_compute_its_loss():
  config = tiny.config(model={'name': 'large_transformer', 'width': 8})
  experiment = pipelines.experiment(config)
  staged = pipelines.in_parts(experiment)
  task = experiment.task

  @jax.jit
  def both(key, batch):
    params = jax.tree.map(lambda x: 3 * x, task.init(key))
    total, count = staged.model.apply(staged.to_parts(params), batch, key)
    return total / count, task.loss(params, batch, {}, key)[0]

  loss, expected = both(
    jax.random.key(0), (task.data.inputs, task.data.targets)
  )
  assert staged.layers == 2
  assert float(loss) == pytest.approx(float(expected), rel=1e-4)


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'pipelines.micro_batches': (3, 2)}, 'divisor of config.batch_size=16'),
    ({'pipelines.micro_batches': (4,)}, 'a tuple for each of the 1 pipelines'),
    ({'pipelines.layers': ((1, 1), (1,))}, 'one number per machine'),
    ({'pipelines.layers': ((2,), (1,))}, "model's 1 .only gpt2, llama"),
    ({'pipelines.lost': (2,)}, 'name each machine once'),
    ({'pipelines.lots': (2,)}, "a key of config.pipelines .*'lots'"),
    ({'pipelines.machines': ((0,), (9,)), 'runtime': 'mesh'}, '10 devices'),
    ({'runtime': 'ray'}, "runtime must be 'emulate' or 'mesh' with pipelines"),
    ({'skip_nonfinite': True}, 'skip_nonfinite must be False with pipelines'),
    ({'algorithm.mean': {'name': 'mean_over'}}, 'data_parallel with a mean'),
  ],
)
def test_wrong_configs_write_nothing(tmp_path, fields, message):
  with pytest.raises(errors.ConfigError, match=message):
    training.run(tiny.config(pipelines=SHARES, **fields), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()

"""Every optimizer that a config can name runs as optax documents it, or is refused."""

import inspect

import jax
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, memories, trainer, transforms
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build, names
from tests.trainer import tiny

SGD = {'name': 'optax:sgd', 'learning_rate': 0.5}
# Values of the arguments that have no default
NUMBERS = 'clipping decay eta gamma l2_norm_clip max_delta max_norm noise_multiplier threshold'
INTEGERS = 'max_backtracking_steps max_consecutive_errors max_linesearch_steps seed sync_period'
VALUES = {
  **dict.fromkeys(NUMBERS.split(), 0.5),
  **dict.fromkeys(INTEGERS.split(), 2),
  **dict.fromkeys(
    [
      'adv_optimizer',
      'base_optimizer',
      'fast_optimizer',
      'inner',
      'optimizer',
      'tx',
    ],
    SGD,
  ),
  'args': (SGD,),
  'learning_rate': 0.02,
  'slow_step_size': 0.5,
  'step_size': -0.5,
}
EXCEPTIONS = {
  'acprop': {'eps': 1.0},  # Its first step divides by that.
  'adadelta': {'learning_rate': 1.0},
  'named_chain': {'args': (('sgd', SGD),)},
}
# These need what no run has, or a function as an argument.
PARTS = """conditionally_mask conditionally_transform differentially_private_aggregate freeze
masked measure_with_ema multi_transform partition reduce_on_plateau selective_transform
snapshot stateless stateless_with_tree_map""".split()
# Whole optimizers that `data_parallel` cannot run
REFUSED = 'dpsgd lbfgs lookahead momo momo_adam polyak_sgd sam sophia'.split()


def spec_of(name):
  parameters = inspect.signature(names.candidates('inner')[name]).parameters
  given = {
    x: VALUES[x]
    for x, y in parameters.items()
    if y.default is y.empty and x in VALUES
  }
  return {'name': name, **given, **EXCEPTIONS.get(name, {})}


def by_optax(spec, experiment):
  """Returns the model that optax's documentation evaluates, after the steps of one worker."""
  tx = names.construct('inner', spec, field='', context={'seed': 0})
  batches = experiment.stream.read(0, 3, np.arange(1)).batch
  params = tiny.model().init(jax.random.key(0))
  state = tx.init(params)
  update = jax.jit(tx.update)
  for inputs, targets in zip(*(x[0] for x in batches), strict=True):
    updates, state = update(gradient(params, (inputs, targets)), state, params)
    params = optax.apply_updates(params, updates)
  if spec['name'].startswith('schedule_free'):
    return optax.contrib.schedule_free_eval_params(state, params)
  return params


@jax.jit
@jax.grad
def gradient(params, batch):
  return models.losses.loss(tiny.model(), params, *batch)


def loss_of(params):
  data = tiny.data()
  return float(tiny.loss(params, data.test_inputs, data.test_targets))


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.filterwarnings('ignore:.* is deprecated:DeprecationWarning')
@pytest.mark.parametrize('name', sorted(names.candidates('inner')))
def test_an_optimizer_is_trained_evaluated_and_exported_or_refused(
  name, tmp_path, monkeypatch
):
  monkeypatch.setattr(
    'jax_dsgd.trainer.results.report.save_figure', lambda _: None
  )
  spec = spec_of(name)
  config = tiny.config(
    workers=1, algorithm={'name': 'data_parallel', 'inner': spec}
  )
  try:
    summary = trainer.run(config, tmp_path / 'run')
  except trainer.ConfigError as error:
    assert '\n' not in str(error) and not (tmp_path / 'run').exists()
    is_part = name.startswith('scale_by') or name in PARTS
    assert name in REFUSED or is_part or 'follows the gradient' in str(error)
    return
  assert name not in REFUSED
  params = trainer.load_params(tmp_path / 'run')
  expected = by_optax(spec, build.experiment(config))
  assert summary['test_loss'] == pytest.approx(loss_of(params), rel=1e-5)
  assert summary['test_loss'] == pytest.approx(loss_of(expected), rel=1e-4)
  assert (
    summary['test_loss'] < loss_of(tiny.model().init(jax.random.key(0))) + 1e-4
  )


FREE = {'name': 'schedule_free_adamw', 'learning_rate': 0.1}


def then_signs(inner, *, axis_name):
  """Each worker has its own optimizer, and all share one model."""
  mean = transforms.compressed_mean(
    compressors.scaled_sign(), axis_name=axis_name, memory=memories.residual()
  )
  return optax.chain(inner, mean)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'fields',
  [
    {
      'algorithm': {'name': 'diloco', 'inner': FREE, 'period': 2},
      'frozen': 'bias',
    },
    {'algorithm': {'name': f'{__name__}:then_signs', 'inner': FREE}},
    {
      'algorithm.inner': FREE,
      'runtime': 'mesh',
      'shards': 2,
      'skip_nonfinite': True,
    },
  ],
  ids=['local', 'signs', 'shards'],
)
def test_the_schedule_free_average_is_evaluated_and_exported(
  fields, tmp_path, monkeypatch
):
  summary = trainer.run(tiny.config(**fields), tmp_path)
  assert summary['test_loss'] == pytest.approx(
    loss_of(trainer.load_params(tmp_path)), rel=1e-5
  )
  monkeypatch.setattr('jax_dsgd.trainer.tasks.iterates._MARK', 'none')
  assert summary['test_loss'] != pytest.approx(
    loss_of(trainer.load_params(tmp_path)), rel=1e-4
  )


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'algorithm.inner': {'name': 'scale_by_adam'}}, 'inner: scale_by_adam follows the'),
    ({'algorithm.inner': {'name': 'adadelta'}}, 'give it a learning_rate'),
    ({'algorithm.inner': {'name': 'chain', 'args': [spec_of('dpsgd')]}}, r'args\[0\]: dpsgd '),
    ({'algorithm.inner': spec_of('sam') | {'opaque_mode': True}}, 'unless opaque_mode=False'),
  ],
)  # fmt: skip
def test_a_refusal_names_the_cause(fields, message):
  with pytest.raises(trainer.ConfigError, match=message):
    build.experiment(tiny.config(**fields))


GPT = {'model': {'name': 'gpt2', 'width': 8}}
SERVER = {'cluster': {'name': 'uniform'}, 'policy': {'name': 'asp'}}


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (GPT | {'algorithm.inner': spec_of('lamb')}, 'lamb takes each leaf for one layer'),
    (SERVER | {'algorithm': {'name': 'async_local_sgd', 'inner': FREE}}, 'point of its gradients'),
    ({'algorithm.inner': {'name': 'chain', 'args': [FREE, SGD, FREE]}}, 'has no average'),
    ({'local_steps': 2}, 'local_steps must be 1 without config.cluster'),
  ],
  ids=['lamb', 'server', 'twice', 'local_steps'],
)  # fmt: skip
def test_a_run_that_would_be_another_one_is_refused(fields, message, tmp_path):
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(tiny.config(**fields), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()

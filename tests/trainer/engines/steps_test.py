"""The fields that shape a step give the numbers of plain optax on the global batch."""

import functools

import chex
import jax
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, ledger, runtime, trainer, transforms
from jax_dsgd.trainer import training
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.engines import pacing, spmd, steps
from tests.trainer import tiny

SHARDED = {'runtime': 'mesh', 'workers': 2, 'shards': 2}
slow = functools.partial(pytest.param, marks=pytest.mark.slow)


def trained(**fields):
  program = spmd.program(build.experiment(tiny.config(**fields)))
  rows, losses = program.advance(program.init(), program.feed(0), 3)
  return program, rows, losses.mean(1)


@functools.cache
def plain_optax():
  stream = build.experiment(tiny.config(workers=1)).stream
  inputs, targets = (x[0] for x in stream.read(0, 3, np.arange(1)).batch)
  assert (
    (targets.reshape(3, 4, -1) < 0).all(-1).any()
  )  # A worker has only padding.
  params = tiny.model().init(jax.random.key(0))
  frozen = {'embedding': params.pop('embedding')}
  decays = {'kernel': True, 'bias': False}
  tx = optax.chain(
    optax.clip_by_global_norm(0.1),
    optax.adamw(0.01, weight_decay=0.5, eps=1e-3, mask=decays),
  )
  state = tx.init(params)
  losses = []
  for batch in zip(inputs, targets, strict=True):
    gradient = jax.value_and_grad(
      lambda x, batch=batch: tiny.loss(x | frozen, *batch)
    )
    loss, gradients = jax.jit(gradient)(params)
    updates, state = jax.jit(tx.update)(gradients, state, params)
    params = optax.apply_updates(params, updates)
    losses.append(loss)
  data = tiny.data()
  test_loss = tiny.loss(params | frozen, data.test_inputs, data.test_targets)
  return params, losses, optax.tree.norm(gradients), test_loss


@pytest.mark.slow
@pytest.mark.parametrize(
  'fields',
  [
    {'accumulation': 2},
    slow({'workers': 1}),
    slow({'runtime': 'emulate_on_mesh', 'workers': 16}),
    slow({**SHARDED, 'per_shard': True, 'accumulation': 4}),
  ],
  ids=str,
)
def test_masks_clipping_decay_and_frozen_leaves_equal_plain_optax(fields):
  program, rows, losses = trained(
    clip_norm=0.1, no_decay='*bias', frozen='embedding', **fields
  )
  params, expected, norm, test_loss = plain_optax()
  chex.assert_trees_all_close(
    jax.device_get(runtime.average(rows['params'])),
    {**params, 'embedding': None},
    atol=1e-5,
  )
  np.testing.assert_allclose(losses, expected, rtol=1e-5)
  np.testing.assert_allclose(
    optax.tree.get(rows['state'], 'gradient_norm'), norm, rtol=1e-5
  )
  measures = program.evaluate(rows)
  assert measures['perplexity'] == pytest.approx(np.exp(test_loss), rel=1e-4)

  # The frozen leaf has one copy and no state.
  assert program.frozen()['embedding'].shape == (128, 8)
  assert not [x for x in jax.tree.leaves(rows) if x.shape[-2:] == (128, 8)]
  if 'shards' not in fields and fields.get('workers') != 1:
    assert set(ledger.bytes_sent(rows).tolist()) == {
      3 * 4 * optax.tree.size(params)
    }


@pytest.mark.slow
def test_a_large_model_takes_the_same_steps_one_call_at_a_time(
  monkeypatch, tmp_path
):
  monkeypatch.setattr(pacing, '_LARGE', 100)
  config = tiny.config(clip_norm=0.1, no_decay='*bias', frozen='embedding')
  assert pacing.capacity(build.experiment(config)) == 1
  assert trainer.run(config, tmp_path)['test_loss'] == pytest.approx(
    float(plain_optax()[-1]), rel=1e-5
  )


def test_tokens_count_equally_among_the_workers_that_take_part():
  real = np.array([[3, 1], [1, 3], [3, 3]])  # [workers, examples]
  targets = np.where(np.arange(3) < real[:, None, :, None], 0, -100)
  examples = np.array([[2], [1], [2]])
  active = np.array([[True], [True], [False]])
  control = transforms.Control(
    active=active, weight=examples.astype(np.float32)
  )
  weights = steps.loss_weights(
    streams.Steps((targets, targets), examples, control)
  )
  np.testing.assert_allclose(
    (weights * examples / 3)[:2, 0], [4 / 5, 1 / 5], rtol=1e-6
  )


def test_bfloat16_weights_train_at_a_small_learning_rate():
  program, rows, _ = trained(
    **{'model.dtype': 'bfloat16', 'algorithm.inner.learning_rate': 2e-5}
  )
  assert (
    np.mean(rows['params']['kernel'] != program.init()['params']['kernel'])
    > 0.99
  )


@pytest.mark.slow
def test_local_steps_clip_the_gradient_of_each_worker():
  local = {'name': 'local_sgd', 'learning_rate': 1.0, 'period': 8}
  config = tiny.config(
    algorithm=local, clip_norm=0.01, workers=2, batch_size=48
  )
  program = spmd.program(build.experiment(config))
  rows, _ = program.advance(program.init(), program.feed(0), 1)
  moved = optax.tree.sub(rows['params'], program.init()['params'])
  np.testing.assert_allclose(jax.vmap(optax.tree.norm)(moved), 0.01, rtol=1e-3)


def test_a_config_takes_policies_and_chains():
  rules = [('bias', None), (1000, {'name': 'top_k', 'k': 4})]
  mean = {
    'name': 'compressed_mean',
    'compressor': {'name': 'by_leaf', 'rules': rules},
    'memory': {'name': 'residual'},
  }
  inner = {
    'name': 'chain',
    'args': [{'name': 'scale_by_sign'}, {'name': 'scale', 'step_size': -1.0}],
  }
  program, rows, _ = trained(
    **{'algorithm.mean': mean, 'algorithm.inner': inner}
  )
  moved = jax.device_get(
    optax.tree.sub(rows['params'], program.init()['params'])
  )
  assert 4 <= np.count_nonzero(moved['kernel'][0]) <= 3 * 4 * 4
  np.testing.assert_allclose(
    moved['kernel'], moved['kernel'].round(), atol=1e-5
  )
  assert (
    not np.ptp(moved['kernel'], axis=0).any()
    and np.ptp(moved['bias'], axis=0).any()
  )


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'frozen': ('bias', 'embeding')},
      "config.frozen: 'embeding' must match a leaf .*embedding",
    ),
    ({'frozen': '*'}, 'config.frozen: some leaf must be left'),
    ({'frozen': 3}, 'config.frozen must be one or more strings'),
    ({'no_decay': 'norm'}, "config.no_decay: 'norm' must match"),
    (
      {
        'no_decay': 'bias',
        'algorithm.inner': {'name': 'sgd', 'learning_rate': 1},
      },
      'config.no_decay must be None unless',
    ),
    ({'accumulation': 3}, 'config.accumulation must divide the 4 examples'),
    (
      {'dataset.ignored': -1},
      'targets must be >= 0, or -100 to be masked, got -1',
    ),
    ({'profile': (3, 3)}, r'config.profile\[1\] must be an integer >= 4'),
    (
      {'initial_weights': 'nowhere'},
      'config.initial_weights: nowhere must be a workdir',
    ),
    (
      {
        'algorithm.inner': {
          'name': 'chain',
          'args': [{'name': 'adan', 'lr': 1}],
        }
      },
      r'config.algorithm.inner.args\[0\].lr',
    ),
  ],
)
def test_a_wrong_field_gets_one_line_and_writes_nothing(
  fields, message, tmp_path
):
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(tiny.config(**fields), tmp_path / 'run')
  assert not list(tmp_path.iterdir())


def test_a_config_that_is_older_than_these_fields_builds():
  config = tiny.config()
  with config.unlocked():
    del config.accumulation, config.frozen, config.tracker
  assert build.experiment(config).task.accumulation == 1


def signs_after_a_forgotten_mean(learning_rate, *, axis_name):
  forgotten = optax.stateless(
    lambda x, _: optax.tree.add(x, jax.lax.pmean(x, axis_name))
  )
  signs = algorithms.ef_sign_sgd(learning_rate, axis_name=axis_name)
  return optax.chain(forgotten, signs)


@pytest.mark.slow
def test_a_run_on_a_mesh_warns_if_it_sends_far_more_than_it_logs(tmp_path):
  config = tiny.config(runtime='mesh')
  config.model = {'name': 'tests.trainer.tiny:model', 'width': 128}
  name = f'{__name__}:signs_after_a_forgotten_mean'
  config.algorithm = {'name': name, 'learning_rate': 0.1}
  with pytest.warns(
    UserWarning, match='compiled step sends .* all-reduce of f32'
  ):
    training.run(config, str(tmp_path))

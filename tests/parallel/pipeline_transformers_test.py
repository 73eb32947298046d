"""Pipelines take pytrees, dropout keys and shared parameters, as transformers need."""

from __future__ import annotations

import functools

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import compressors, ledger, memories, parallel, runtime
from jax_dsgd.parallel import _pipeline_parts
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets

AXIS = 'stage'
MICRO_BATCHES = 2
KEY = jax.random.key(7)
SCHEDULES = ('gpipe', 'one_forward_one_backward')
exact = compressors.identity()
plain = parallel.compressed_boundary(
  exact, exact, axis_name=AXIS, memory=memories.none()
)

TOKENS, TARGETS = np.random.default_rng(0).integers(1, 11, (2, 4, 6), np.int32)
TOKENS[1, 4:] = TOKENS[2, 2:] = 0  # padding
TARGETS[TOKENS == 0] = datasets.MASKED
BATCH = (TOKENS, TARGETS)


def machines(kind, **sizes):
  if kind == 'emulated':
    return runtime.emulate(sizes)
  return runtime.on_mesh(runtime.make_mesh(**sizes), tuple(sizes))


def value_and_grad(schedule, model, layers, boundary=plain):
  """Either schedule as `(params, state, batch, ids, key) -> ((loss, state), gradients)`."""
  run = getattr(parallel, schedule)(
    model,
    layers,
    boundary=boundary,
    micro_batches=MICRO_BATCHES,
    axis_name=AXIS,
  )

  def loss(*arguments):
    losses, state = run(*arguments)
    return jnp.mean(losses), state

  return jax.value_and_grad(loss, has_aux=True) if schedule == 'gpipe' else run


def in_stages(schedule, kind, model, params, layers):
  """The loss, and the gradients of all stages."""
  stages = machines(kind, stage=len(layers))
  step = value_and_grad(schedule, model, layers)

  def run(params):
    batch = jax.tree.map(jnp.asarray, BATCH)
    return step(params, plain.init(0, ()), batch, None, KEY)

  rows = jax.jit(parallel.split_stages, static_argnums=1)(params, tuple(layers))
  (losses, _), gradients = stages.spmd(run)(stages.place(rows))
  return losses[-1], jax.device_get(gradients)


def mean_over_micro_batches(loss):
  """The value and gradient of `loss(params, tokens, targets, key)`, without a pipeline."""

  def mean(params):
    cut = [x.reshape(MICRO_BATCHES, -1, x.shape[1]) for x in BATCH]
    numbers = jnp.arange(MICRO_BATCHES)
    keys = jax.vmap(jax.random.fold_in, (None, 0))(KEY, numbers)
    return jax.vmap(loss, (None, 0, 0, 0))(params, *cut, keys).mean()

  return jax.jit(jax.value_and_grad(mean))


def assert_close(found, expected):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, rtol=1e-4, atol=2e-6),
    found,
    expected,
  )


# A transformer of Linen's layers, with a padding mask and a tied embedding


class Block(nn.Module):
  @nn.compact
  def __call__(self, x, mask):
    attend = nn.MultiHeadDotProductAttention(
      2, dropout_rate=0.2, deterministic=False
    )
    x += attend(nn.LayerNorm()(x), mask=mask)
    return x + nn.Dropout(0.2, deterministic=False)(nn.gelu(nn.Dense(8)(x)))


embed = nn.Embed(11, 8)
dropout = nn.Dropout(0.1, deterministic=False)


def linen_first(params, batch, *, shared, key):
  tokens, _ = batch
  mask = nn.make_attention_mask(tokens > 0, tokens > 0, dtype=bool)
  return dropout.apply({}, embed.apply(shared, tokens), rng=key), mask


def linen_layer(params, x, *, key):
  hidden, mask = x
  return Block().apply(params, hidden, mask, rngs={'dropout': key}), mask


def linen_last(params, x, batch, *, shared, key):
  hidden = nn.LayerNorm().apply(params, x[0])
  logits = embed.apply(shared, hidden, method='attend')
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])
  return jnp.mean(losses, where=batch[1] >= 0)


@functools.cache
def linen_reference():
  """Parameters, and the loss and gradient of a loop over the layers."""

  @jax.jit
  def init(key):
    x = jnp.zeros((1, 6, 8))
    keys = jax.random.split(key, 3)
    return {
      'first': (),
      'layers': jax.vmap(lambda key: Block().init(key, x, None))(keys),
      'last': nn.LayerNorm().init(key, x),
      'shared': embed.init(key, TOKENS),
    }

  def loss(params, tokens, targets, key):
    batch = (tokens, targets)
    keys = jax.random.split(key, 4)
    x = linen_first((), batch, shared=params['shared'], key=keys[0])
    x, _ = jax.lax.scan(
      lambda x, row: (linen_layer(row[0], x, key=row[1]), None),
      x,
      (params['layers'], keys[1:]),
    )
    return linen_last(
      params['last'], x, batch, shared=params['shared'], key=None
    )

  params = init(jax.random.key(0))
  return params, mean_over_micro_batches(loss)(params)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('schedule', 'kind', 'layers'),
  [
    (SCHEDULES[1], 'mesh', [2, 0, 1]),
    (SCHEDULES[0], 'emulated', [1, 2]),
  ],
)
def test_a_flax_transformer_has_its_plain_gradient(schedule, kind, layers):
  """With the same dropout for every cut, and in the recomputation of 1F1B."""
  params, expected = linen_reference()
  model = parallel.StagedModel(linen_first, linen_layer, linen_last)
  loss, rows = in_stages(schedule, kind, model, params, layers)
  assert_close((loss, parallel.join_stages(rows, layers)), expected)
  for copies in jax.tree.leaves(rows['shared']):
    assert (copies == copies[0]).all()


@pytest.mark.slow
@pytest.mark.parametrize(
  ('schedule', 'kind', 'options'),
  [
    (SCHEDULES[0], 'mesh', {'family': 'gpt2', 'remat': True}),
    (SCHEDULES[1], 'emulated', {'family': 'llama', 'tied': False}),
  ],
)
def test_gpt2_and_llama_have_their_plain_gradients(schedule, kind, options):
  dataset = datasets.shakespeare(roles=1, sequence_length=6)
  staged = models.staged_decoder(
    dataset, width=8, heads=2, depth=3, dropout=0.2, **options
  )
  params = jax.jit(staged.model.init)(jax.random.key(0))

  def loss(params, tokens, targets, key):
    losses = staged.model.token_losses(params, tokens, targets.clip(0), key=key)
    return jnp.mean(losses * (targets >= 0))

  parts = staged.to_parts(params)
  value, rows = in_stages(schedule, kind, staged.parts, parts, [1, 2])
  gradients = staged.from_parts(parallel.join_stages(rows, [1, 2]))
  assert_close((value, gradients), mean_over_micro_batches(loss)(params))


def test_every_part_micro_batch_step_and_replica_has_its_own_key():
  def draw(x, key):
    """Puts a random number before those of earlier parts."""
    return jnp.roll(x, 1).at[0].set(jax.random.bits(key))

  model = parallel.StagedModel(
    first=lambda params, batch, key: draw(jnp.zeros(5, jnp.uint32), key),
    layer=lambda params, x, key: draw(x, key),
    last=lambda params, x, batch, key: draw(x, key),
  )
  params = {'first': (), 'layers': np.zeros(3), 'last': ()}
  run = parallel.gpipe(
    model, [1, 2], boundary=plain, micro_batches=2, axis_name=AXIS
  )

  def step(params, number):
    key = jax.random.fold_in(KEY, number)
    key = jax.random.fold_in(key, jax.lax.axis_index('workers'))
    return run(params, plain.init(0, ()), jnp.zeros(2), None, key)[0]

  def steps(params):
    return jax.lax.map(functools.partial(step, params), jnp.arange(2))

  workers = machines('mesh', workers=2, stage=2)
  rows = jax.tree.map(
    lambda x: np.concatenate([x, x]), parallel.split_stages(params, [1, 2])
  )
  drawn = np.asarray(workers.spmd(steps)(workers.place(rows)))[1::2]
  assert len(np.unique(drawn)) == drawn.size == 2 * 2 * 2 * 5


# Every part uses one shared matrix, and an integer that no float32 can hold.

LARGE = 2**24 + 1
tied = parallel.StagedModel(
  first=lambda params, batch, shared: {
    'hidden': batch @ shared,
    'mask': batch > 0,
    'count': jnp.full(len(batch), LARGE, jnp.int32),
  },
  layer=lambda bias, x, shared: {
    **x,
    'hidden': jnp.tanh(x['hidden'] @ shared + bias[None]) * x['mask'],
  },
  last=lambda params, x, batch, shared: (
    jnp.mean((x['hidden'] @ shared.T - batch) ** 2)
    + jnp.sum(x['count'] - LARGE)
  ),
  shared_by=('first', 'layer', 'last'),
)
INPUTS, MATRIX = np.float32(np.random.default_rng(1).normal(size=(2, 16, 8)))
TIED = {'first': (), 'layers': INPUTS[:2], 'last': (), 'shared': MATRIX[:8] / 3}
SAMPLE = {
  'hidden': jax.ShapeDtypeStruct((8,), jnp.float32),
  'mask': jax.ShapeDtypeStruct((8,), bool),
  'count': jax.ShapeDtypeStruct((), jnp.int32),
}


@pytest.mark.slow
@pytest.mark.parametrize(
  ('schedule', 'kind', 'ticks'),
  [
    (SCHEDULES[0], 'mesh', 3),
    pytest.param(SCHEDULES[1], 'emulated', 4, marks=pytest.mark.slow),
  ],
)
def test_aq_sgd_compresses_only_floats_and_keeps_copies_equal(
  schedule, kind, ticks
):
  boundary = parallel.compressed_boundary(
    compressors.scaled_features(4),
    compressors.scaled_features(8),
    axis_name=AXIS,
  )
  gradient = value_and_grad(schedule, tied, [1, 1], boundary)
  tx = optax.adam(0.01)

  def train(gradient, params, state):
    def step(carry, _):
      params, optimizer, state = carry
      (loss, state), gradients = gradient(params, state)
      updates, optimizer = tx.update(gradients, optimizer)
      return (optax.apply_updates(params, updates), optimizer, state), loss

    return jax.lax.scan(step, (params, tx.init(params), state), length=10)

  def staged(params, state):
    return gradient(params, state, jnp.asarray(INPUTS), jnp.arange(16))

  def whole(params, state):
    loss, gradients = jax.value_and_grad(tied.apply)(params, INPUTS)
    return (loss, state), gradients

  stages = machines(kind, stage=2)
  (rows, _, state), losses = stages.spmd(functools.partial(train, staged))(
    stages.place(parallel.split_stages(TIED, [1, 1])),
    stages.replicate(boundary.init(16, SAMPLE)),
  )
  _, expected = jax.jit(functools.partial(train, whole))(TIED, ())
  np.testing.assert_allclose(losses[1], expected, rtol=0.01)
  assert expected[-1] < 0.9 * expected[0]
  np.testing.assert_array_equal(rows['shared'][0], rows['shared'][1])

  # A micro-batch has 64 floats, 64 booleans and 8 integers; 8 scales of 2 bytes.
  unchanged = 64 + 8 * 4
  assert ledger.bytes_sent(state).tolist() == [
    ticks * (256 + 9 * (32 + 16) + 10 * unchanged),
    ticks * (256 + 9 * (64 + 16)),
  ]


@pytest.mark.parametrize(
  ('schedule', 'kind'),
  [
    (SCHEDULES[0], 'mesh'),
    pytest.param(SCHEDULES[1], 'mesh', marks=pytest.mark.slow),
    pytest.param(SCHEDULES[1], 'emulated', marks=pytest.mark.slow),
  ],
)
def test_copies_that_differ_still_train_the_joined_model(schedule, kind):
  """They differ after an optimizer that clips by the norm of one stage."""
  rows = parallel.split_stages(TIED, [1, 1])
  rows['shared'] = rows['shared'].at[1].multiply(0.9)
  gradient = value_and_grad(schedule, tied, [1, 1])
  stages = machines(kind, stage=2)
  (loss, _), gradients = stages.spmd(
    lambda *x: gradient(*x, jnp.asarray(INPUTS))
  )(stages.place(rows), stages.replicate(plain.init(16, SAMPLE)))

  joined = parallel.join_stages(rows, [1, 1])
  expected = jax.value_and_grad(tied.apply)(joined, INPUTS)
  np.testing.assert_allclose(loss[1], expected[0], rtol=1e-5)
  np.testing.assert_allclose(
    gradients['shared'][0], expected[1]['shared'], atol=1e-5
  )


@pytest.mark.parametrize('kind', ['mesh', 'emulated'])
def test_each_replica_takes_its_own_first_copy(kind):
  """The copies are in bfloat16, and only those of the second replica differ."""
  copies = jnp.bfloat16([[1, 2], [1, 2], [3, 4], [3, 5]])
  stages = machines(kind, replica=2, stage=2)
  tie = functools.partial(_pipeline_parts.with_first_copy, axis_name=AXIS)
  found = stages.spmd(tie)(stages.place({'shared': copies}))['shared']
  assert found.dtype == copies.dtype
  assert found.tolist() == [[1, 2], [1, 2], [3, 4], [3, 4]]


def test_a_gradient_through_split_stages_counts_the_sum_once():
  """Each stage's copy gets the sum over stages, as from `gpipe`."""
  _, vjp_fn = jax.vjp(lambda x: parallel.split_stages(x, [1, 1]), TIED)
  rows = parallel.split_stages(TIED, [1, 1])
  np.testing.assert_array_equal(vjp_fn(rows)[0]['shared'], TIED['shared'])


@pytest.mark.parametrize(
  ('changes', 'sample', 'message'),
  [
    ({'shared_by': 'first'}, SAMPLE, 'shared_by must be a tuple'),
    ({'shared_by': ('layers',)}, SAMPLE, "must be 'first', 'layer' or 'last'"),
    (
      {'layer': lambda params, x, shared: x['hidden']},
      SAMPLE,
      r"layer must return an activation like .*'mask': 'bool\[8, 8\]'",
    ),
    ({}, SAMPLE['hidden'], "init must get the shapes .*'hidden': .8,."),
    (
      {
        'first': lambda params, batch, shared: {'scalar': batch.sum()},
        'layer': lambda params, x, shared: x,
        'last': lambda params, x, batch, shared: x['scalar'],
      },
      SAMPLE,
      "leaf 'scalar' .* first axis of 8 samples",
    ),
    (
      {'first': lambda *args, shared: {**tied.first(*args, shared), 'k': KEY}},
      SAMPLE,
      "leaf 'k' of the activation must not be a key",
    ),
  ],
)
def test_wrong_models_raise(changes, sample, message):
  boundary = parallel.compressed_boundary(exact, exact, axis_name=AXIS)
  step = value_and_grad('gpipe', tied._replace(**changes), [1, 1], boundary)

  def call(params):
    state = boundary.init(16, sample)
    return step(params, state, jnp.asarray(INPUTS), jnp.arange(16))

  with pytest.raises(ValueError, match=message):
    jax.eval_shape(
      jax.vmap(call, axis_name=AXIS), parallel.split_stages(TIED, [1, 1])
    )

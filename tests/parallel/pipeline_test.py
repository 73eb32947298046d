"""Pipelines train as one device does, and AQ-SGD as its recurrence by hand."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors, ledger, memories, parallel, runtime

AXIS = 'stage'
WIDTH = 8
SAMPLES = 16
exact = compressors.identity()
plain = parallel.compressed_boundary(
  exact, exact, axis_name=AXIS, memory=memories.none()
)


def normal(seed, *shape):
  values = np.random.default_rng(seed).normal(size=shape)
  return np.float32(values / shape[0] ** 0.5)


# A residual network with three layers, on 12 examples

model = parallel.StagedModel(
  first=lambda params, batch: jnp.tanh(batch['x'] @ params),
  layer=lambda params, x: x + jnp.tanh(x @ params),
  last=lambda params, x, batch: jnp.mean((x @ params - batch['y']) ** 2),
)
PARAMS = {
  'first': normal(0, 3, WIDTH),
  'layers': normal(1, WIDTH, WIDTH, 3).transpose(2, 0, 1),
  'last': normal(2, WIDTH, 1),
}
BATCH = {'x': normal(3, 12, 3), 'y': normal(4, 12, 1)}


def whole_loss(params, batch):
  """The mean loss of four micro-batches, without stages."""

  def add(total, batch):
    x = model.first(params['first'], batch)
    x, _ = jax.lax.scan(
      lambda x, layer: (model.layer(layer, x), None), x, params['layers']
    )
    return total, model.last(params['last'], x, batch)

  parts = jax.tree.map(lambda x: x.reshape(4, 3, -1), batch)
  return jnp.mean(jax.lax.scan(add, 0, parts)[1])


def in_stages(stages, layers):
  """The losses of all stages, and the gradient of the whole model."""
  run = parallel.gpipe(
    model, layers, boundary=plain, micro_batches=4, axis_name=AXIS
  )

  def loss(params, state, batch):
    return jnp.mean(run(params, state, batch)[0])

  shape = jax.ShapeDtypeStruct((WIDTH,), jnp.float32)
  losses, gradients = stages.spmd(jax.value_and_grad(loss))(
    stages.place(parallel.split_stages(PARAMS, layers)),
    stages.replicate(plain.init(0, shape)),
    stages.replicate(BATCH),
  )
  return losses, parallel.join_stages(gradients, layers)


@pytest.mark.slow
def test_one_stage_is_plain_training_bit_for_bit():
  stage = runtime.emulate(1, axis_name=AXIS)
  result = in_stages(stage, [3])
  expected = stage.spmd(jax.value_and_grad(whole_loss))(
    stage.replicate(PARAMS), stage.replicate(BATCH)
  )
  expected = expected[0], jax.tree.map(lambda x: x[0], expected[1])
  jax.tree.map(np.testing.assert_array_equal, result, expected)


def require_whole_gradient(losses, gradients):
  """The last of three stages has the loss of one device, and all have its gradient."""
  loss, expected = jax.jit(jax.value_and_grad(whole_loss))(PARAMS, BATCH)
  np.testing.assert_allclose(losses, [0, 0, loss], rtol=1e-6)
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6),
    gradients,
    expected,
  )


@pytest.mark.slow
def test_loss_and_gradients_are_those_of_one_device():
  """Also with another number of layers on each stage, and none on one."""
  stages = runtime.on_mesh(runtime.make_mesh(stage=3), AXIS)
  require_whole_gradient(*in_stages(stages, [2, 0, 1]))


@pytest.mark.slow
@pytest.mark.parametrize(
  'schedule', [parallel.gpipe, parallel.one_forward_one_backward]
)
def test_a_step_may_close_over_a_numpy_batch(schedule):
  stages = runtime.emulate(2, axis_name=AXIS)
  run = schedule(model, [2, 1], boundary=plain, micro_batches=4, axis_name=AXIS)
  result = stages.spmd(lambda params, state: run(params, state, BATCH))(
    stages.place(parallel.split_stages(PARAMS, [2, 1])),
    stages.replicate(plain.init(0, jax.ShapeDtypeStruct((WIDTH,), 'float32'))),
  )
  losses = jax.tree.leaves(result)[0][-1]
  np.testing.assert_allclose(losses.mean(), whole_loss(PARAMS, BATCH), 1e-6)


@pytest.mark.slow
def test_alternating_passes_give_the_same_gradients():
  """1F1B, with as many micro-batches in flight as there are in all."""
  stages = runtime.emulate(3, axis_name=AXIS)
  run = parallel.one_forward_one_backward(
    model, [2, 0, 1], boundary=plain, micro_batches=4, axis_name=AXIS
  )
  shape = jax.ShapeDtypeStruct((WIDTH,), jnp.float32)
  (losses, _), gradients = stages.spmd(run)(
    stages.place(parallel.split_stages(PARAMS, [2, 0, 1])),
    stages.replicate(plain.init(0, shape)),
    stages.replicate(BATCH),
  )
  require_whole_gradient(losses, parallel.join_stages(gradients, [2, 0, 1]))


# AQ-SGD on a network of two layers, one per stage

two_layers = parallel.StagedModel(
  first=lambda params, batch: jnp.tanh(batch['x'] @ params),
  layer=lambda params, x: x,
  last=lambda params, x, batch: jnp.mean((x @ params - batch['y']) ** 2) / 2,
)


def trainer(stages, data, boundary, rate, micro_batches):
  """A function `(params, state, ids [steps, batch]) -> (params, state)` of both stages."""
  run = parallel.gpipe(
    two_layers,
    [0, 0],
    boundary=boundary,
    micro_batches=micro_batches,
    axis_name=AXIS,
  )

  def step(carry, ids):
    params, state = carry

    def loss(params, state):
      batch = jax.tree.map(lambda x: jnp.asarray(x)[ids], data)
      losses, state = run(params, state, batch, ids)
      return jnp.mean(losses), state

    gradients, state = jax.grad(loss, has_aux=True)(params, state)
    params = jax.tree.map(lambda x, g: x - rate * g, params, gradients)
    return (params, state), None

  @jax.jit
  def train(params, state, ids):
    return stages.scan(step)((params, state), stages.replicate(ids))[0]

  return train


def start(stages, boundary, first, last, samples):
  """The parameters of two stages, and the state of their boundary."""
  params = {'first': first, 'layers': (), 'last': last}
  shape = jax.ShapeDtypeStruct((first.shape[1],), jnp.float32)
  state = boundary.init(samples, shape)
  rows = parallel.split_stages(params, [0, 0])
  return stages.place(rows), stages.replicate(state)


def quantize(x, bits):
  """The published quantizer by hand, with steps in bfloat16."""
  levels = 2 ** (bits - 1)
  steps = np.float32(jnp.asarray(abs(x).max(0) / levels, jnp.bfloat16))
  return steps * np.clip(np.round(x / steps), -levels, levels - 1)


def by_hand(first, last, data, epochs):
  """AQ-SGD with 2 and 8 bits on two micro-batches per step."""
  references = np.zeros((SAMPLES, WIDTH))
  for epoch, order in enumerate(epochs):
    for ids in order:
      gradient_first, gradient_last = 0, 0
      for micro in np.split(ids, 2):
        x, y = data['x'][micro], data['y'][micro]
        a = np.tanh(x @ first)
        if epoch == 0:
          references[micro] = a
        else:
          references[micro] += quantize(a - references[micro], 2)
        received = references[micro]
        error = (received @ last - y) / len(ids)
        gradient_last = gradient_last + received.T @ error
        back = error @ last.T
        if epoch > 0:
          back = quantize(back, 8)
        gradient_first = gradient_first + x.T @ (back * (1 - a**2))
      first = first - 0.5 * gradient_first
      last = last - 0.5 * gradient_last
  return first, last, references


@pytest.mark.slow
def test_aq_sgd_by_hand_and_on_the_wire():
  """Also its references, its bytes, and what the compiled program sends."""
  stages = runtime.on_mesh(runtime.make_mesh(stage=2), AXIS)
  boundary = parallel.compressed_boundary(
    compressors.scaled_features(2),
    compressors.scaled_features(8),
    axis_name=AXIS,
  )
  data = {'x': normal(5, SAMPLES, 3), 'y': normal(6, SAMPLES, 1)}
  first, last = normal(7, 3, WIDTH), normal(8, WIDTH, 1)
  params, state = start(stages, boundary, first, last, SAMPLES)
  rng = np.random.default_rng(9)
  epochs = [rng.permutation(SAMPLES).reshape(2, -1) for _ in range(4)]
  train = trainer(stages, data, boundary, 0.5, micro_batches=2)
  program = train.lower(params, state, epochs[0]).compile()

  for order in epochs:
    params, state = program(params, state, order)
  trained = parallel.join_stages(params, [0, 0])
  expected = by_hand(first, last, data, epochs)
  sent, received = state.references.reference, state.references.received
  result = trained['first'], trained['last'], received[1]
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5), result, expected
  )

  # Both stages remember the same, and only of the samples that they visit.
  np.testing.assert_array_equal(sent[0], received[1])
  few = epochs[0][:1].repeat(2, axis=0)
  _, new_state = program(params, state, few)
  changed = (new_state.references.received[1] != received[1]).any(1)
  assert set(np.flatnonzero(changed)) == set(few[0])

  # Four samples of eight features: 2 or 8 bits per entry, and 2 bytes per
  # feature. A step has three ticks; an epoch, of which the first is sent in
  # full, two steps.
  forward, backward, full = 8 + 16, 32 + 16, 4 * 32
  assert ledger.bytes_sent(state).tolist() == [
    2 * 3 * (full + 3 * forward),
    2 * 3 * (full + 3 * backward),
  ]
  by_branch = {}
  for found in ledger.collectives(program.as_text()):
    assert found.kind == 'collective-permute'
    by_branch.setdefault(found.computation, []).append(found.nbytes)
  sizes = sorted(map(sum, by_branch.values()))
  assert sizes == [forward, backward, full, full]


@pytest.mark.slow
def test_changes_need_fewer_bits_than_activations():
  """The change is 2 bits per entry, and what is remembered 8."""
  stages = runtime.emulate(2, axis_name=AXIS)
  store = compressors.scaled_features(8)
  boundary = parallel.compressed_boundary(
    compressors.scaled_features(2),
    compressors.scaled_features(8),
    axis_name=AXIS,
    store=store,
  )
  x = np.random.default_rng(0).normal(size=(256, 16)).astype(np.float32)
  data = {'x': x, 'y': np.tanh(x @ normal(1, 16, 32)) @ normal(2, 32, 1)}
  train = trainer(stages, data, boundary, 0.3, micro_batches=1)

  def final(prepare):
    """The loss after training, with a function that changes the state before each epoch."""
    rng = np.random.default_rng(3)
    rows = start(stages, boundary, normal(4, 16, 32), normal(5, 32, 1), 256)
    params, state = rows
    for _ in range(100):
      order = rng.permutation(256).reshape(8, 32)
      params, state = train(params, prepare(state), order)
    params = parallel.join_stages(params, [0, 0])
    a = np.tanh(x @ params['first'])

    # Both stages store the same levels.
    references = state.references
    sent = jax.tree.map(lambda x: x[0], references.reference)
    received = jax.tree.map(lambda x: x[1], references.received)
    jax.tree.map(np.testing.assert_array_equal, sent, received)
    one = jax.ShapeDtypeStruct((32,), jnp.float32)
    remembered = jax.vmap(lambda x: store.decode(x, one, None))(received)
    error = np.sqrt(np.mean((remembered - a) ** 2))
    return np.mean((a @ params['last'] - data['y']) ** 2) / 2, error

  def forget(state):
    """New samples are sent in full."""
    return state._replace(is_known=jnp.zeros_like(state.is_known))

  def subtract_nothing(state):
    """The change from zeros is the activation."""
    zeros = jax.tree.map(jnp.zeros_like, state.references)
    known = jnp.ones_like(state.is_known)
    return state._replace(references=zeros, is_known=known)

  uncompressed, _ = final(forget)
  changes, error = final(lambda state: state)
  direct, direct_error = final(subtract_nothing)
  assert abs(changes / uncompressed - 1) < 0.05
  assert direct > 3 * uncompressed
  assert direct_error > 50 * error


def test_a_long_sample_takes_the_published_bytes():
  """Also what is remembered of it, in 4 bits: what came and what was sent."""
  shape = jax.ShapeDtypeStruct((1, 1024, 1600), jnp.float32)
  four_bits = compressors.scaled_features(4)
  payload = jax.eval_shape(four_bits.encode, jax.random.key(0), shape)
  assert ledger.payload_bytes(payload) == 822_400

  boundary = parallel.compressed_boundary(
    exact, exact, axis_name=AXIS, store=four_bits
  )
  one = jax.ShapeDtypeStruct(shape.shape[1:], shape.dtype)
  state = jax.eval_shape(lambda: boundary.init(10, one))
  assert ledger.payload_bytes(state.references) == 10 * 2 * 822_400


@pytest.mark.parametrize(
  ('layers', 'size', 'ids', 'message'),
  [
    ([1, 2], 12, np.arange(12), "3 stages on axis 'stage', got .1, 2."),
    (
      [1, 1, 1],
      10,
      np.arange(10),
      "leaf 'x' .* multiple of micro_batches=4 .* got 10",
    ),
    ([1, 1, 1], 12, None, 'ids must be one integer per sample.* got None'),
    ([1, 1, 1], 12, np.ones(12), 'ids must be .* got float'),
  ],
)
def test_refused_when_called(layers, size, ids, message):
  boundary = parallel.compressed_boundary(exact, exact, axis_name=AXIS)
  run = parallel.gpipe(
    model, layers, boundary=boundary, micro_batches=4, axis_name=AXIS
  )
  shape = jax.ShapeDtypeStruct((WIDTH,), jnp.float32)
  batch = jax.tree.map(lambda x: x[:size], BATCH)

  def call(stage):
    params = jax.tree.map(lambda x: x[0], parallel.split_stages(PARAMS, [3]))
    return run(params, boundary.init(12, shape), batch, ids)

  with pytest.raises(ValueError, match=message):
    jax.eval_shape(jax.vmap(call, axis_name=AXIS), jnp.arange(3))


def test_refused_arguments():
  with pytest.raises(ValueError, match=r"layers .* leaf '' .*\(3, 8, 8\), got"):
    parallel.split_stages(PARAMS, [1, 1])
  with pytest.raises(ValueError, match="memory must be 'none' or 'reference'"):
    parallel.compressed_boundary(
      exact, exact, axis_name=AXIS, memory=memories.residual()
    )


def test_the_backward_pass_keeps_one_copy_of_the_parameters():
  """Memory grows with the activations of micro-batches, not with the layers."""
  stages = runtime.on_mesh(runtime.make_mesh(stage=2), AXIS)
  width, examples = 512, 2
  params = parallel.split_stages(
    {'first': (), 'layers': jnp.zeros((2, width, width)), 'last': ()}, [1, 1]
  )
  quadratic = model._replace(
    first=lambda params, batch: batch,
    last=lambda params, x, batch: jnp.mean(x**2),
  )

  def temporary_bytes(count):
    run = parallel.gpipe(
      quadratic, [1, 1], boundary=plain, micro_batches=count, axis_name=AXIS
    )

    def gradient(params, batch):
      state = plain.init(0, jax.ShapeDtypeStruct((width,), jnp.float32))
      return jax.grad(lambda p: jnp.mean(run(p, state, batch)[0]))(params)

    batch = stages.replicate(jnp.zeros((count * examples, width)))
    program = stages.spmd(gradient).lower(params, batch).compile()
    return program.memory_analysis().temp_size_in_bytes

  kept = temporary_bytes(12) - temporary_bytes(4)
  assert kept < 8 * examples * width * 4 * 8 < width**2 * 4


@pytest.mark.slow
def test_both_schedules_send_the_same():
  """With references, in the second epoch: losses, gradients and the new state."""
  stages = runtime.emulate(2, axis_name=AXIS)
  boundary = parallel.compressed_boundary(
    compressors.scaled_features(2),
    compressors.scaled_features(8),
    axis_name=AXIS,
  )
  data = {'x': normal(5, SAMPLES, 3), 'y': normal(6, SAMPLES, 1)}
  weights = normal(7, 3, WIDTH), normal(8, WIDTH, 1)
  params, state = start(stages, boundary, *weights, SAMPLES)
  batch, ids = stages.replicate(data), stages.replicate(np.arange(SAMPLES))
  arguments = {'boundary': boundary, 'micro_batches': 4, 'axis_name': AXIS}
  forward_first = parallel.gpipe(two_layers, [0, 0], **arguments)
  alternating = parallel.one_forward_one_backward(
    two_layers, [0, 0], **arguments
  )

  def loss(params, state, batch, ids):
    losses, state = forward_first(params, state, batch, ids)
    return jnp.mean(losses), state

  step = stages.spmd(jax.value_and_grad(loss, has_aux=True))
  (_, state), _ = step(params, state, batch, ids)
  moved = jax.tree.map(lambda x: 1.1 * x, params)

  def compared(result):
    """Not the number of ticks in the state, which differs."""
    (losses, state), gradients = result
    return losses, state.references, gradients

  expected = compared(step(moved, state, batch, ids))
  found = compared(stages.spmd(alternating)(moved, state, batch, ids))
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6), found, expected
  )

  # A sample that does not exist shows in the loss.
  (losses, _), _ = step(params, state, batch, ids.at[:, 0].set(SAMPLES))
  assert np.isnan(losses[1])

"""A wrapped step computes what the unwrapped one does, or an error and `verify` name the cause."""

import contextlib
import functools
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.experimental import scheduling_groups, xla_metadata
from jax.experimental.custom_partitioning import custom_partitioning

import jax_dsgd as dsgd
from jax_dsgd import transforms
from jax_dsgd.runtime._global_jit import examples
from tests.runtime.wrapped_step_test import AXIS, EMULATED, W, on_mesh

slow = pytest.mark.slow
SGD = optax.sgd(1.0)
_RNG = np.random.default_rng(0)
PARAMS = {
  'kernel': np.float32(_RNG.normal(size=(6, 7)) / 3),
  'bias': np.float32(_RNG.normal(size=7)),
}
EXTRA = {
  'key': np.asarray(jax.random.PRNGKey(3)),
  'total': np.array(1000, 'f'),
  'weights': np.linspace(0.5, 2, 7, dtype='f'),
}
UPGRADES = ('jax_remat3', 'jax_custom_vjp3', 'jax_custom_jvp3', 'jax_scan3')


def batch_of(size):
  """Its lengths and scales differ by worker, and the last worker has only padding."""
  rng = np.random.default_rng(size)
  lengths = rng.integers(1, 6, size) * (np.arange(size) < size - size // W)
  scales = np.linspace(0.5, 2, size)[:, None, None]
  return {
    'x': np.float32(rng.normal(size=(size, 5, 6)) * scales),
    'labels': rng.integers(0, 7, (size, 5), np.int32),
    'mask': np.float32(np.arange(5) < lengths[:, None]),
  }


def logits_of(params, x):
  return x @ params['kernel'] + params['bias'][None, None]


def losses_of(params, batch):
  logits = logits_of(params, batch['x'])
  return optax.softmax_cross_entropy_with_integer_labels(
    logits, batch['labels']
  )


def step_of(tx, loss):
  def step(params, state, batch, extra):
    grads, aux = jax.grad(loss, has_aux=True)(params, batch, extra)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state, aux

  return step


def program(loss, size=16, workers=EMULATED, **options):
  """Returns a wrapped step that is exactly dense, and its arguments."""
  tx = workers.wrap_optimizer(optax.chain(transforms.mean_over(AXIS), SGD))
  step = jax.jit(workers.wrap_step(step_of(tx, loss), **options))
  return step, (PARAMS, tx.init(PARAMS), batch_of(size), EXTRA)


def assert_unchanged(loss, size=16, workers=EMULATED, **options):
  """The referee is the program without this library. A warning is an error."""
  step, args = program(loss, size, workers, **options)
  actual = step(*args)[::2]
  expected = jax.jit(step_of(SGD, loss))(PARAMS, SGD.init(PARAMS), *args[2:])[
    ::2
  ]
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, 2e-5, 2e-5, strict=True),
    *jax.device_get((actual, expected)),
  )


def dropout(x, key):
  return x * jax.random.bernoulli(key, 0.8, x.shape)


def time_major(x, key):
  return dropout(x.swapaxes(0, 1), key).swapaxes(0, 1)


def own_keys(x, key):
  return jax.vmap(dropout)(x, jax.random.split(key, len(x)))


def layers(x, key):
  keys = jax.random.split(key, 2)
  return jax.lax.scan(lambda x, key: (dropout(jnp.sin(x), key), None), x, keys)[
    0
  ]


def picked(params, batch):
  log_p = jax.nn.log_softmax(logits_of(params, batch['x'])).reshape(-1, 7)
  labels = batch['labels']
  return -log_p[jnp.arange(labels.size), labels.ravel()].reshape(labels.shape)


def two_views(params, batch):
  both = jax.tree.map(lambda x: jnp.concatenate([x, x[:, ::-1]]), batch)
  first, second = jnp.split(losses_of(params, both), 2)
  return first * jnp.tanh(second)


def mapped(params, batch):
  def one(example):
    losses = losses_of(params, jax.tree.map(lambda x: x[None], example))[0]
    return losses / jnp.maximum(example['mask'].sum(), 1)

  return jax.lax.map(one, batch)


def in_chunks(losses, mask, _):
  def add(carry, chunk):
    return (
      carry[0] + (chunk[0] * chunk[1]).sum(),
      carry[1] + chunk[1].sum(),
    ), None

  total, count = jax.lax.scan(add, (0.0, 0.0), (losses.T, mask.T))[0]
  return total / count


def by_example(losses, mask, _):
  total = jax.lax.scan(
    lambda total, x: (total + x.sum(), None), 0.0, losses * mask
  )[0]
  return total / mask.sum()


def guarded(losses, mask, _):
  count = (mask > 0).sum()
  return jnp.where(count > 0, (losses * mask).sum() / jnp.maximum(count, 1), 0)


def in_branch(function):
  def call(params, batch, extra):
    branches = (
      function,
      lambda *args: optax.tree.zeros_like(jax.eval_shape(function, *args)),
    )
    return jax.lax.cond(extra['total'] > 0, *branches, params, batch, extra)

  return call


INPUTS = {
  'plain': lambda x, key: x,
  'dropout': dropout,
  'time_major': time_major,
  'own_keys': own_keys,
  'layers': layers,
  'features': lambda x, key: jnp.sin(
    x @ jax.random.normal(jax.random.key(7), (6, 6))
  ),
  'rescaled': lambda x, key: x / jnp.abs(x).max() * jnp.abs(x).max(),
  'standardized': lambda x, key: (x - x.mean()) / x.std(),
}
LOSSES = {
  'plain': losses_of,
  'picked': picked,
  'two_views': two_views,
  'mapped': mapped,
}
MEANS = {
  'mean': lambda x, mask, w: x.mean(),
  'size': lambda x, mask, w: (x / len(x)).sum(),
  'where': lambda x, mask, w: x.mean(where=mask > 0),
  'keepdims': lambda x, mask, w: (x * mask / mask.sum(keepdims=True)).sum(),
  'weights': lambda x, mask, w: (x * mask * w).sum() / (mask * w).sum(),
  'reciprocal': lambda x, mask, w: (
    jnp.vdot(x, mask) * (1 / (1e-9 + mask.sum()))
  ),
  'by_position': lambda x, mask, w: (
    (x * mask).sum(0) / (mask.sum(0) + 1)
  ).mean(),
  'guarded': guarded,
  'in_chunks': in_chunks,
  'by_example': by_example,
}
CALLS = {
  'plain': lambda f: f,
  'jit': jax.jit,
  'checkpoint': jax.checkpoint,
  'cond': in_branch,
  'group': scheduling_groups.scheduling_group('a'),
}
METRICS = {
  'perplexity': lambda loss, x, batch, total: jnp.exp(loss),
  'count': lambda loss, x, batch, total: (
    batch['mask'].sum(),
    (x > 2).sum(),
    len(x),
  ),
  'extremes': lambda loss, x, batch, total: (x.max(), x.min(0), (x > 4).any()),
  'spread': lambda loss, x, batch, total: x.std(ddof=1),
  'total': lambda loss, x, batch, total: jnp.where(
    loss < 99, total + x.sum(), total
  ),
  'histogram': lambda loss, x, batch, total: (
    jnp.full(7, total).at[batch['labels']].add(x)
  ),
  'each': lambda loss, x, batch, total: (
    x,
    x.T.ravel(),
    batch['x'],
    x / batch['mask'].sum(),
  ),
}
PARTS = (INPUTS, LOSSES, MEANS, CALLS, METRICS)


def composed(inputs, losses, mean, call, metric):
  def loss(params, batch, extra):
    batch = batch | {'x': INPUTS[inputs](batch['x'], extra['key'])}
    each = LOSSES[losses](params, batch)
    value = MEANS[mean](each, batch['mask'], extra['weights'][batch['labels']])
    value += 0.01 * jnp.sum(params['kernel'] ** 2)
    return value, (value, METRICS[metric](value, each, batch, extra['total']))

  return CALLS[call](loss)


def compositions(count, seed=0):
  """Each run of ten has every part. A third of the cases has one example per worker."""
  rng = np.random.default_rng(seed)
  columns = [
    np.concatenate(
      [np.resize(rng.permutation([*x]), 10) for _ in range(count // 10)]
    )
    for x in PARTS
  ]
  return [
    (*map(str, x), W * (1 + i % 3))
    for i, x in enumerate(zip(*columns, strict=True))
  ]


# With one example per worker, this branch has fewer residuals than on the global batch.
OTHER_RESIDUALS = ('time_major', 'plain', 'reciprocal', 'cond', 'extremes', W)


def name_of(case):
  return '-'.join(map(str, case))


@pytest.mark.sampled
@pytest.mark.parametrize(
  'case', [*compositions(30), OTHER_RESIDUALS], ids=name_of
)
def test_a_composed_loss_keeps_its_gradient_and_its_metrics(case):
  *parts, size = case
  assert_unchanged(
    composed(*parts), size, on_mesh() if size > 2 * W else EMULATED
  )


@slow
@pytest.mark.parametrize('case', compositions(10, seed=1)[::2], ids=name_of)
def test_it_does_so_with_the_upgrade_flags_of_jax(case):
  inputs, losses, mean, _, metric, size = case
  with contextlib.ExitStack() as stack:
    for name in set(UPGRADES) & set(jax.config.values):
      stack.callback(jax.config.update, name, jax.config.values[name])
      jax.config.update(name, True)
    assert_unchanged(composed(inputs, losses, mean, 'checkpoint', metric), size)
    assert_unchanged(
      composed('dropout', 'plain', mean, 'checkpoint', 'each'), size
    )


def as_array(x):
  return x.sum() / jnp.prod(jnp.asarray(x.shape)).astype(float)


def attacked(direction):
  def loss(params, batch):
    slope = jax.grad(lambda x: losses_of(params, batch | {'x': x}).mean())(
      batch['x']
    )
    x = jax.lax.stop_gradient(batch['x'] + 0.1 * direction(slope))
    return losses_of(params, batch | {'x': x}).mean()

  return loss


def with_clipped_cotangents(bound):
  identity = jax.custom_vjp(lambda x: x)
  identity.defvjp(
    lambda x: (x, None), lambda _, g: (jnp.clip(g, -bound, bound),)
  )
  return lambda params, batch: identity(losses_of(params, batch)).mean()


def of_losses(function):
  return lambda params, batch: function(losses_of(params, batch))


HARMLESS = {
  'shape': of_losses(as_array),
  'shape_in_calls': of_losses(jax.checkpoint(jax.jit(as_array))),
  'shape_in_loop': of_losses(lambda x: jax.lax.map(as_array, x.T).mean()),
  'shape_entries': of_losses(
    lambda x: x.sum() / jnp.array(x.shape)[0] / jnp.array(x.shape)[1:].prod()
  ),
  'named_axis': of_losses(
    jax.vmap(
      lambda x: jax.lax.pmean(x.sum(), 'i'), axis_name='i', out_axes=None
    )
  ),
  'tiled': of_losses(
    lambda x: (x * jnp.tile(jnp.arange(5.0), (len(x), 1))).mean()
  ),
  'squared_norm': of_losses(lambda x: jnp.linalg.norm(x) ** 2 / len(x)),
  'float_exponent': of_losses(lambda x: jnp.linalg.norm(x) ** 2.0 / len(x)),
  'squared_root': of_losses(lambda x: jnp.square(0.5 * jnp.sqrt(x.mean()))),
  'signs': attacked(jnp.sign),
  'unit_vectors': attacked(
    lambda g: g / (jnp.linalg.norm(g, axis=-1, keepdims=True) + 1e-12)
  ),
  'sum': of_losses(lambda x: jnp.linalg.norm(x) ** 2),
  'two_norms': of_losses(
    lambda x: jnp.linalg.norm(x) * jnp.linalg.norm(x**3) / len(x)
  ),
  'slope': attacked(lambda g: 300 * g),
  'clipped_cotangents': with_clipped_cotangents(0.02),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', HARMLESS)
def test_a_harmless_loss_is_exact(name):
  assert_unchanged(
    lambda params, batch, _: (HARMLESS[name](params, batch),) * 2
  )


@pytest.mark.parametrize('exponent', [2, 2.0])
def test_a_squared_norm_has_its_gradient_where_a_worker_has_only_padding(
  exponent,
):
  workers = dsgd.runtime.emulate(2)
  tx = workers.wrap_optimizer(
    dsgd.algorithms.allreduce_sgd(1.0, axis_name='workers')
  )

  @jax.jit
  @workers.wrap_step
  def step(x, state, batch):
    grads = jax.grad(
      lambda x: jnp.linalg.norm(x * batch) ** exponent / len(batch)
    )(x)
    return tx.update(grads, state, x)

  x = jnp.ones(())
  assert float(
    step(x, tx.init(x), jnp.array([3.0, 4, 0, 0]))[0]
  ) == pytest.approx(-12.5)


def scores(params, batch):
  return logits_of(params, batch['x'])[:, 0]


def contrastive(params, batch, _):
  similarities = scores(params, batch) @ batch['x'][:, 1, :1].repeat(7, 1).T
  return -jnp.diagonal(jax.nn.log_softmax(similarities)).mean(), ()


def paired_halves(params, batch, _):
  chosen, rejected = jnp.split(scores(params, batch).sum(1), 2)
  return -jax.nn.log_sigmoid(chosen - rejected).mean(), ()


def size_from_config(params, batch, _):
  losses = losses_of(params, batch)
  return jnp.concatenate([3 * losses[:4], losses[4:]]).mean(), ()


def mixup(params, batch, extra):
  others = jax.random.permutation(extra['key'], batch['x'])
  return losses_of(params, batch | {'x': batch['x'] + others}).mean(), ()


def batch_norm(params, batch, _):
  return jnp.mean(jax.nn.standardize(scores(params, batch), 0) ** 3), ()


def root_mean_square(params, batch, _):
  return jnp.sqrt(jnp.mean(scores(params, batch) ** 4)), ()


def sum_beside_mean(params, batch, _):
  return losses_of(params, batch).sum() + scores(params, batch).mean(), ()


def padding_by_position(params, batch, _):
  losses = losses_of(params, batch)
  return jnp.mean(losses * (jnp.arange(len(losses)) < 9)[:, None]), ()


def regrouped(params, batch, _):
  def part(batch):
    return losses_of(params, batch).mean(where=batch['mask'] > 0)

  parts = jax.tree.map(lambda x: x.reshape(2, -1, *x.shape[1:]), batch)
  return jax.lax.map(part, parts).mean(), ()


def count_in_own_branch(params, batch, _):
  def masked(losses, mask):
    return (losses * mask).sum() / (1 + mask.sum())

  operands = losses_of(params, batch), batch['mask']
  return jax.lax.cond(
    operands[0].max() < 99, masked, lambda *_: 0.0, *operands
  ), ()


def queue(params, batch, _):
  entries = jnp.zeros((64, 7)).at[: len(batch['x'])].set(scores(params, batch))
  return losses_of(params, batch).mean(), entries


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('loss', 'cause'),
  [
    (
      contrastive,
      'gradient: the code at .*meaning_test.py:.* each example alone',
    ),
    (mixup, 'gradient: the code at .*meaning_test.py:.* each example alone'),
    (size_from_config, 'gradient: a size .*meaning_test.py:.* does not follow'),
    (count_in_own_branch, 'gradient: a statistic'),
    (padding_by_position, 'gradient: .* the positions of examples'),
    (queue, "result '2': the code at .* each example alone"),
  ],
)
def test_a_changed_meaning_is_refused_and_verify_finds_it(loss, cause):
  step, args = program(loss)
  with pytest.raises(ValueError, match=cause) as caught:
    step.trace(*args)
  (largest, *_) = dsgd.verify(step, *args).differences
  assert largest.error > 0.01
  assert largest.cause in str(caught.value)


@slow
@pytest.mark.parametrize('loss', [contrastive, size_from_config])
def test_it_is_also_refused_with_one_example_per_worker(loss):
  step, args = program(loss, 2 * W if loss is size_from_config else W)
  with pytest.raises(ValueError, match='would change the gradient'):
    step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize('size', [4 * W, W])
@pytest.mark.parametrize(
  'loss', [batch_norm, root_mean_square, sum_beside_mean]
)
def test_statistics_and_sums_are_exact(loss, size):
  assert_unchanged(loss, size)


@pytest.mark.sampled
@pytest.mark.parametrize('loss', [regrouped, paired_halves])
def test_parts_of_the_batch_are_those_of_the_global_one(loss):
  assert_unchanged(loss, workers=on_mesh())


@slow
def test_verify_finds_nothing_in_a_right_program_and_donates_nothing(capsys):
  workers = on_mesh(model=2)
  tx = workers.wrap_optimizer(dsgd.local_steps(optax.adam(0.1), axis_name=AXIS))
  loss = composed('dropout', 'plain', 'where', 'plain', 'total')
  step = jax.jit(workers.wrap_step(step_of(tx, loss)), donate_argnums=(0, 1))
  params = jax.device_put(PARAMS, workers.replicated)
  params, state, _ = step(params, tx.init(params), batch_of(16), EXTRA)
  before = jax.device_get((params, state.offsets))
  report = dsgd.verify(step, params, state, batch_of(16), extra=EXTRA)
  assert (report.compared, report.differences) == (6, ())
  assert capsys.readouterr().out.startswith('None of 6')
  jax.tree.map(np.testing.assert_array_equal, before, (params, state.offsets))
  with pytest.raises(ValueError, match='from Workers.wrap_step'):
    dsgd.verify(jax.jit(loss), params)


@slow
def test_verify_finds_what_vanishes_at_initialization_and_what_no_shape_shows():
  def loss(params, batch, _):
    return jnp.mean(
      scores(params, batch) ** (4 if len(batch['x']) > 8 else 2)
    ), ()

  step, (params, *args) = program(loss)
  report = dsgd.verify(
    functools.partial(step, optax.tree.zeros_like(params)), *args
  )
  assert [x.error for x in report.differences] == [0, 0]
  assert min(x.moved_error for x in report.differences) > 0.3


@slow
def test_the_largest_entry_of_the_gradient_is_refused_until_it_is_named():
  tx = EMULATED.wrap_optimizer(optax.chain(transforms.mean_over(AXIS), SGD))

  def largest(params, batch):
    return jax.grad(lambda x: losses_of(x, batch).mean())(params)['bias'].max()

  def step(params, state, batch, total):
    found = largest(params, batch)
    return tx.update(params, state, params), {
      'largest': found,
      'total': total + found,
    }

  args = PARAMS, tx.init(PARAMS), batch_of(16), 100.0
  with pytest.raises(ValueError, match="metrics={'1/largest': 'mean'}"):
    jax.jit(EMULATED.wrap_step(step))(*args)
  _, named = jax.jit(
    EMULATED.wrap_step(step, metrics={'total': 'sum', '*': 'mean'})
  )(*args)
  own = jax.vmap(largest, (None, 0))(PARAMS, EMULATED.split(args[2]))
  assert named['largest'] == pytest.approx(float(own.mean()))
  assert named['total'] == pytest.approx(float(100 + own.sum()))


@slow
@pytest.mark.parametrize('kind', ['rbg', 'carried', 'folded'])
def test_draws_that_cannot_be_cut_still_differ_by_example(kind):
  def loss(params, batch, extra):
    key, size = extra['key'], len(batch['x'])
    if kind == 'rbg':
      noise = jax.random.normal(jax.random.key(0, impl='rbg'), (size,))
    elif kind == 'folded':
      noise = jax.vmap(lambda i: jax.random.normal(jax.random.fold_in(key, i)))(
        jnp.arange(size)
      )
    else:
      noise = jax.lax.scan(
        lambda key, _: (jax.random.split(key)[0], jax.random.normal(key)),
        key,
        batch['x'],
      )[1]
    return (losses_of(params, batch) * noise[:, None]).mean(), noise

  step, args = program(loss, workers=on_mesh())
  assert len(set(step(*args)[2].tolist())) == 16
  assert 'random numbers' in dsgd.verify(step, *args).differences[0].cause


@slow
def test_a_draw_in_an_unknown_call_is_refused(monkeypatch):
  known = tuple(x for x in examples.ENTERED if x != 'custom_partitioning')
  monkeypatch.setattr(examples, 'ENTERED', known)

  def loss(params, batch, extra):
    noisy = custom_partitioning(dropout)
    noisy.def_partition(None, sharding_rule='a b c, d -> a b c')
    x = noisy(batch['x'], extra['key'])
    return losses_of(params, batch | {'x': x}).mean(), ()

  step, args = program(loss)
  with pytest.raises(
    ValueError, match='random numbers inside custom_partitioning'
  ):
    step.trace(*args)


@slow
def test_metadata_for_xla_stays():
  def loss(params, batch, _):
    with xla_metadata.set_xla_metadata(own_name='kept'):
      return losses_of(params, batch).mean(), ()

  step, args = program(
    scheduling_groups.scheduling_group('first')(loss), workers=on_mesh()
  )
  text = step.lower(*args).as_text()
  assert 'own_name = "kept"' in text
  assert 'scheduling_group = "first"' in text


@slow
@pytest.mark.parametrize(
  ('method', 'inside'),
  [
    (dsgd.gossip, 1),
    (functools.partial(dsgd.local_steps, period=9), 2),
    (dsgd.error_feedback, 1),
  ],
)
def test_the_mean_model_is_current_and_an_ema_warns_of_long_rounds(
  method, inside
):
  workers = on_mesh(model=inside)
  inner = method(optax.sgd(0.01), axis_name=AXIS)
  tx = workers.wrap_optimizer(inner)

  def step(x, ema, state, batch, tx=tx):
    grad = jax.grad(lambda x: -(batch @ x).mean())(x)
    updates, state = tx.update(grad, state, x)
    x += updates
    return x, 0.9 * ema + 0.1 * x, state, optax.tree.norm(updates)

  x, batch = (
    jnp.zeros((8, 2)),
    np.arange(1.0, 5, dtype='f')[:, None].repeat(8, 1),
  )
  args, models = (x, x, tx.init(x)), EMULATED.replicate(x)
  rows = models, models, EMULATED.init(inner, models)
  wrapped = jax.jit(workers.wrap_step(step))
  reference = jax.jit(EMULATED.spmd(functools.partial(step, tx=inner)))
  with warnings.catch_warnings(record=True, action='always') as caught:
    for _ in range(7):
      *args, norm = jax.block_until_ready(wrapped(*args, batch))
      *rows, norms = reference(*rows, EMULATED.split(batch))
  told = any(
    "'1' will follow stale parameters" in str(x.message) for x in caught
  )
  assert told == (inside == 2)
  np.testing.assert_allclose(norm, norms.mean(), rtol=1e-3)
  np.testing.assert_allclose(
    tx.mean_model(args[0], args[2]), rows[0].mean(0), rtol=1e-3
  )


@slow
def test_what_passes_through_a_ref_is_refused():
  def loss(params, batch, _):
    count = jax.new_ref(jnp.zeros(()))
    count[...] += batch['mask'].sum()
    return (losses_of(params, batch) * batch['mask']).sum() / count[...], ()

  step, args = program(loss)
  with pytest.raises(ValueError, match='gradient: .* cannot be followed'):
    step.trace(*args)


@slow
def test_emulated_workers_draw_their_own_numbers_inside_a_shard_map():
  mesh = dsgd.runtime.make_mesh(model=1)

  def loss(params, batch, extra):
    noisy = jax.shard_map(
      dropout, mesh=mesh, in_specs=jax.P(), out_specs=jax.P()
    )
    return losses_of(
      params, batch | {'x': noisy(batch['x'], extra['key'])}
    ).mean(), ()

  assert_unchanged(loss)


@slow
def test_a_gradient_that_is_written_by_hand_stays_that_of_its_worker():
  tx = EMULATED.wrap_optimizer(
    dsgd.algorithms.local_sgd(1.0, 9, axis_name=AXIS)
  )

  @jax.jit
  @EMULATED.wrap_step
  def step(x, state, batch):
    return tx.update(x - batch.mean(), state, x)[1]

  state = step(jnp.zeros(()), tx.init(jnp.zeros(())), jnp.arange(8.0))
  assert state.offsets.tolist() == [0.5, 2.5, 4.5, 6.5]


@slow
def test_verify_takes_explicit_shardings_that_leave_out_the_workers():
  mesh = jax.make_mesh((W, 2), (AXIS, 'fsdp'))

  def loss(params, batch, _):
    scores = jax.sharding.reshard(
      batch['x'][:, 0] @ params['kernel'], jax.P('fsdp')
    )
    return jnp.mean(scores**2 * batch['mask'][:, :1]), ()

  with jax.set_mesh(mesh):
    step, (params, state, batch, extra) = program(
      loss, workers=dsgd.runtime.on_mesh(mesh, AXIS)
    )
    batch = jax.device_put(batch, jax.P((AXIS, 'fsdp')))
    assert not dsgd.verify(step, params, state, batch, extra).differences


@slow
def test_a_scatter_may_add_to_a_count():
  def loss(params, batch, _):
    losses, mask = losses_of(params, batch), batch['mask']
    total = mask.sum()[None].at[0 * batch['labels']].add(losses)
    return losses.mean(), jnp.log(total)

  assert_unchanged(loss)


def test_verify_reports_a_gradient_that_only_the_workers_make_nan():
  def loss(params, batch, _):
    # The examples of the last worker have no spread, where the root has no derivative.
    return jnp.std(losses_of(params, batch) * batch['mask']), ()

  step, args = program(loss, local_statistics=True)
  differences = dsgd.verify(step, *args).differences
  assert "the gradient of 'kernel'" in [x.name for x in differences]
  assert all(np.isnan(x.error) for x in differences)


@slow
def test_an_index_may_follow_from_a_norm_of_the_global_batch():
  def loss(params, batch, _):
    x = batch['x'] / jnp.linalg.norm(batch['x'].ravel())
    labels = (40 * x).astype(int).sum(-1) % 7
    return picked(params, batch | {'labels': labels}).mean(), ()

  assert_unchanged(loss)

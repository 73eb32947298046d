"""An accepted result of coupled examples is that of each worker's own examples."""

import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from tests.runtime import meaning_test as meaning
from tests.runtime.meaning_test import CALLS, EXTRA, PARAMS, SGD, step_of
from tests.runtime.wrapped_step_test import EMULATED, W, on_mesh

fixed = jax.lax.stop_gradient


def ranks(x):
  return jnp.argsort(jnp.argsort(fixed(x)))


def real(x, mask, padding=99.0):
  return jnp.where(mask > 0, x, padding)


def smallest(x, count):
  return jnp.where(ranks(x) < count, x, 0).sum() / count


def sorted_prefix(x, count):
  return jnp.where(jnp.arange(len(x)) < count, jnp.sort(x), 0).sum() / count


def median_by_hand(x, mask):
  count, x = mask.sum().astype(int), jnp.sort(real(x, mask))
  between = (x[count // 2 - 1] + x[count // 2]) / 2
  return jnp.where(count % 2 == 1, x[count // 2], between)


def within_capacity(x, mask):
  """As the router of a mixture of experts drops tokens."""
  choices = jax.nn.one_hot(jnp.int32(x > 1.5), 2) * mask[:, None]
  places = jnp.cumsum(choices, 0) * choices
  return jnp.mean(x * (places <= jnp.ceil(0.4 * mask.sum())).all(1))


def nucleus(x, mask):
  weights = jnp.sort(fixed(x) ** 2)
  return jnp.mean(jnp.sort(x) * (jnp.cumsum(weights) < 0.8 * weights.sum()))


# From a number and a mask for each example to one number
STATISTICS = {
  'median': lambda x, mask: jnp.median(x),
  'percentile': lambda x, mask: jnp.percentile(x, 90),
  'nearest': lambda x, mask: jnp.quantile(x, 0.3, method='nearest'),
  'quartiles': lambda x, mask: jnp.ptp(jnp.quantile(x, jnp.array([0.25, 0.75]))),
  'nanquantile': lambda x, mask: jnp.nanquantile(real(x, mask, jnp.nan), 0.6),
  'median_by_hand': median_by_hand,
  'middle': lambda x, mask: jnp.sort(x)[len(x) // 2],
  'trimmed': lambda x, mask: jnp.sort(x)[len(x) // 4 : -(len(x) // 4)].mean(),
  'harder_half': lambda x, mask: jnp.where(x > fixed(jnp.median(x)), x, 0).mean(),
  'clipped': lambda x, mask: jnp.minimum(x, fixed(jnp.quantile(x, 0.8))).mean(),
  'smallest': lambda x, mask: smallest(x, jnp.floor(jnp.float32(0.7) * len(x))),
  'smallest_in_python': lambda x, mask: smallest(x, float(int(0.7 * len(x)))),
  'smallest_root': lambda x, mask: smallest(x, jnp.sqrt(len(x))),
  'smallest_real': lambda x, mask: smallest(
    real(x, mask), jnp.ceil(0.7 * jnp.maximum(mask.sum(), 1))
  ),
  'below_a_count': lambda x, mask: jnp.mean(x * (ranks(x) < 0.7 * mask.sum())),
  'sorted_prefix': lambda x, mask: sorted_prefix(x, jnp.round(mask.sum() * 0.6)),
  'rank_by_size': lambda x, mask: jnp.mean(x * ranks(x) / len(x)),
  'rank_by_count': lambda x, mask: jnp.mean((ranks(x) + 0.5) / mask.sum() * x),
  'mean_rank': lambda x, mask: jnp.mean(x * ranks(x)) * (1 / len(x)),
  'descending': lambda x, mask: jnp.mean(x / (len(x) - ranks(x))),
  'top_k': lambda x, mask: jax.lax.top_k(x, len(x) // 4)[0].mean(),
  'top_three': lambda x, mask: jax.lax.top_k(x, 3)[0].mean(),
  'top_indices': lambda x, mask: x[jax.lax.top_k(x, len(x) // 2)[1]].mean(),
  'worst_place': lambda x, mask: x.mean() * jnp.argmax(x) / len(x),
  'pairs': lambda x, mask: jax.nn.softplus(x[:, None] - x[None]).mean(),
  'ranks_by_pairs': lambda x, mask: jnp.mean(x * (x[:, None] > x[None]).mean(1)),
  'bound': lambda x, mask: math.log(len(x)) + jnp.diagonal(
    jax.nn.log_softmax(jnp.outer(x, x) / 9)
  ).mean(),
  'next_example': lambda x, mask: jnp.mean(x * x[(jnp.arange(len(x)) + 1) % len(x)]),
  'within_capacity': within_capacity,
  'nucleus': nucleus,
}  # fmt: skip


def batch_of(size):
  """Its scales and its numbers of real examples differ by worker."""
  own = size // W
  mask = np.arange(own) < own - np.arange(W)[:, None]
  return meaning.batch_of(size) | {'mask': np.float32(mask.ravel())}


def on_own_examples(loss, batch):
  """The referee: the step without this library, on each worker's examples alone."""
  step = jax.vmap(step_of(SGD, loss), (None, None, 0, None))
  parts = EMULATED.split(batch)
  results = jax.jit(step)(PARAMS, SGD.init(PARAMS), parts, EXTRA)[::2]
  return jax.tree.map(lambda x: x.mean(0), results)


def unwrapped(loss, batch):
  return jax.jit(step_of(SGD, loss))(PARAMS, SGD.init(PARAMS), batch, EXTRA)[
    ::2
  ]


def wrapped(loss, batch, changed, workers=EMULATED):
  """Returns the new parameters and the metrics of a step that is refused until it is accepted."""
  step, (params, state, _, extra) = meaning.program(loss, workers=workers)
  with pytest.raises(ValueError, match=f'would change {changed}: '):
    step.trace(params, state, batch, extra)
  options = {'exact': False, 'local_statistics': True}
  if changed.startswith('the result'):
    options = {'metrics': 'mean'}
  step, _ = meaning.program(loss, workers=workers, **options)
  return step(params, state, batch, extra)[::2]


def assert_close(actual, expected):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, 5e-5, 5e-5, equal_nan=False),
    *jax.device_get((actual, expected)),
  )


def losses_of(params, batch):
  return meaning.losses_of(params, batch)[:, 0]


def mixup(params, batch, _):
  mixed = batch['x'] + jnp.roll(batch['x'], 1, 0)
  return losses_of(params, batch | {'x': mixed}).mean(), ()


@pytest.mark.sampled
@pytest.mark.parametrize('name', STATISTICS)
def test_a_loss_and_its_metrics_are_those_of_the_workers_own_examples(name):
  """Only what does not depend on the parameters may be shared, so the inputs are a case too."""

  def loss(params, batch, _):
    losses, mask = losses_of(params, batch), batch['mask']
    of_losses = STATISTICS[name](losses, mask)
    of_inputs = STATISTICS[name](jnp.abs(batch['x'][:, 0, 0]), mask)
    return of_losses + of_inputs * losses.mean(), (of_losses, of_inputs)

  batch = batch_of(9 * W)
  actual = wrapped(loss, batch, 'the gradient')
  assert_close(actual, on_own_examples(loss, batch))


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['median', 'smallest_real', 'rank_by_count'])
def test_a_logged_statistic_leaves_a_loss_with_the_same_count_exact(name):
  def loss(params, batch, _):
    losses, mask = losses_of(params, batch), batch['mask']
    return (losses * mask).sum() / mask.sum(), STATISTICS[name](losses, mask)

  batch = batch_of(8 * W)
  params, logged = wrapped(loss, batch, "the result '2'")
  assert_close(params, unwrapped(loss, batch)[0])
  assert_close(logged, on_own_examples(loss, batch)[1])


@pytest.mark.sampled
@pytest.mark.parametrize(
  'loss',
  [meaning.contrastive, mixup, meaning.queue],
)
def test_other_coupled_results_are_those_of_the_workers_own_examples(loss):
  batch = meaning.batch_of(16)
  assert_close(wrapped(loss, batch, '.*'), on_own_examples(loss, batch))


@pytest.mark.slow
def test_running_totals_of_a_contrastive_loss_count_all_examples():
  def loss(params, batch, extra):
    x = meaning.scores(params, batch)
    value = optax.softmax_cross_entropy(x @ x.T, jnp.eye(len(x))).mean()
    hits = (ranks(x[:, 0]) < 0.5 * len(x)).sum()
    return value, (value, extra['total'] + value * len(x), hits)

  batch = meaning.batch_of(16)
  value, total, hits = wrapped(loss, batch, '.*')[1]
  assert_close(value, on_own_examples(loss, batch)[1][0])
  assert_close((total, hits), (EXTRA['total'] + 16 * value, 8))


@pytest.mark.sampled
@pytest.mark.parametrize('mean', ['where', 'keepdims', 'reciprocal', 'guarded'])
def test_experts_that_drop_no_token_stay_exact(mean):
  def loss(params, batch, _):
    tokens = batch['x'].reshape(-1, 6)
    experts = (tokens @ params['kernel'])[:, :2].argmax(1)
    order = jnp.argsort(experts)
    kernels = jnp.stack([params['kernel'][:, :6], params['kernel'][:, 1:]])
    sizes = jnp.bincount(experts, length=2)
    is_second = jnp.arange(len(tokens)) >= sizes[0]
    routed = jnp.einsum(
      'ti,tio->to', tokens[order], kernels[jnp.int32(is_second)]
    )
    x = routed[jnp.argsort(order)].reshape(batch['x'].shape)
    each = meaning.losses_of(params, batch | {'x': x})
    value = meaning.MEANS[mean](each, batch['mask'], None)
    return value, jnp.exp(value)

  batch = meaning.batch_of(16)
  assert_close(wrapped(loss, batch, '.*'), unwrapped(loss, batch))


def compositions(count):
  """The parts of `meaning_test`, and a statistic that weights the examples."""
  names = np.random.default_rng(0).permutation([*STATISTICS])
  cases = zip(names, meaning.compositions(count, seed=2), strict=False)
  return [(str(name), *case[:4]) for name, case in cases]


@pytest.mark.sampled
@pytest.mark.parametrize('case', compositions(30), ids=meaning.name_of)
def test_only_the_coupled_part_of_a_composed_loss_is_the_workers_own(case):
  """Dropout, statistics of the inputs and the count of tokens stay those of the global batch."""
  name, inputs, losses, mean, call = case
  batch = meaning.batch_of(8 * W) | {'real': batch_of(8 * W)['mask']}

  def weighted(each, mask):
    return each * jnp.tanh(STATISTICS[name](each.mean(1), mask) / 9)

  def by_worker(each, mask):
    parts = each.reshape(W, -1, 5), mask.reshape(W, -1)
    return jax.vmap(weighted)(*parts).reshape(each.shape)

  def composed(couple):
    def loss(params, batch, extra):
      batch = dict(batch, x=meaning.INPUTS[inputs](batch['x'], extra['key']))
      mask = batch.pop('real')
      each = couple(meaning.LOSSES[losses](params, batch), mask)
      weights = extra['weights'][batch['labels']]
      value = meaning.MEANS[mean](each, batch['mask'], weights)
      return value, (value, each)

    return CALLS[call](loss)

  workers = on_mesh() if call == 'jit' else EMULATED
  actual = wrapped(composed(weighted), batch, 'the gradient', workers)
  assert_close(actual, unwrapped(composed(by_worker), batch))

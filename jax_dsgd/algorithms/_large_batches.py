"""Large batches that grow during training."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, transforms
from jax_dsgd._internal import checks, costs, matrices

# From the number of an update, from 0
_OfUpdate = Callable[[jax.Array], jax.Array]


def large_batch_sgd(
  learning_rate: optax.ScalarOrSchedule,
  batches: Sequence[tuple[int, int]] = ((0, 1),),
  *,
  axis_name: collectives.Axes,
  program: costs.Program | None = None,
  momentum: float = 0.9,
  weight_decay: float = 0.0,
  trust_coefficient: float = 0.01,
  matrix_axes: matrices.Rules = (),
) -> optax.GradientTransformationExtraArgs:
  """Trains with large batches that grow: LARS with batch-size control.

      every k steps:   g = mean of the last k gradients of all workers
                       m = momentum m + lr trust |x| / |g| g;   x <- x - m

  Use it where many workers make large batches, or where a batch costs less to
  compute than a mean over workers. In each layer, the step is in proportion to
  the parameters, so that a large rate is stable from the start. A larger batch
  lowers the noise as a lower rate would, and needs fewer means.

  Args:
    learning_rate: lr, a float or a schedule over steps. Since each step computes
      equally many examples, it follows the epoch, whatever the batch is.
    batches: from which step on (from 0) how many steps make one update, k, in
      ascending order.
    axis_name: the name of the workers' axis, or of several.
    program: how the mean runs on several axes, such as `planning.torus`.
    momentum: the heavy-ball momentum.
    weight_decay: how much of the parameters is added to g.
    trust_coefficient: the factor `trust`.
    matrix_axes: rules `(pattern, (input axes, output axes))` for leaves whose
      matrices cannot be inferred; see `muloco`.

  Returns:
    A transform that needs `params`. Sends each gradient entry once per k steps.
    State: the momentum and the sum of gradients.

  Raises:
    ValueError: batches that do not begin at step 0, do not ascend, or have a
      number below 1.

  >>> from jax_dsgd import ledger
  >>> tx = large_batch_sgd(0.1, ((0, 1), (4, 2)), axis_name='workers', trust_coefficient=1.0)
  >>> x = jnp.ones(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> sent = []
  >>> for _ in range(8):
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   sent.append(int(ledger.bytes_sent(state)[0]))
  >>> sent
  [4, 8, 12, 16, 16, 20, 20, 24]

  Reference: Mikami, Suganuma, U-chupala, Tanaka, Kageyama, "Massively
    Distributed SGD: ImageNet/ResNet-50 Training in a Flash", arXiv 1811.05233.
  """
  steps_of, first_step_of = _phases(batches)
  rate = learning_rate
  if callable(learning_rate):
    rate = _at_first_step(learning_rate, first_step_of)
  trust = matrices.with_layout(
    lambda views: _scale_by_trust_ratio(views, trust_coefficient),
    matrix_axes,
    'large_batch_sgd: matrix_axes',
  )
  # The chain of `optax.lars`, whose trust ratio is that of a whole leaf.
  lars = optax.chain(
    optax.add_decayed_weights(weight_decay),
    trust,
    optax.scale_by_learning_rate(rate),
    optax.trace(momentum),
  )
  tx = optax.chain(transforms.mean_over(axis_name, program=program), lars)
  tx = transforms.skip_empty(tx, axis_name=axis_name)
  return transforms.accumulate(tx, steps_of)


def _scale_by_trust_ratio(
  views: matrices.Layout, coefficient: float
) -> optax.GradientTransformation:
  """Applies LARS's trust ratio to each layer of a stack."""
  ratio = optax.scale_by_trust_ratio(trust_coefficient=coefficient, eps=1e-6)

  def of_layer(u, x):
    return ratio.update(u, optax.EmptyState(), x)[0]

  def of_leaf(view, u, x):
    if view.is_guess or not view.stack:
      return of_layer(u, x)
    each = jnp.vectorize(of_layer, signature='(n,m),(n,m)->(n,m)')
    return view.unfold(each(view.fold(u), view.fold(x)))

  def update(updates, params):
    if params is None:
      raise ValueError('large_batch_sgd: update needs params, got None')
    return views.map(of_leaf, updates, params)

  return optax.stateless(update)


def _at_first_step(
  schedule: optax.Schedule, first_step_of: _OfUpdate
) -> optax.Schedule:
  """Returns a schedule of steps as one of updates."""
  return lambda update: schedule(first_step_of(jnp.asarray(update)))


def _phases(
  batches: Sequence[tuple[int, int]],
) -> tuple[_OfUpdate, _OfUpdate]:
  """Returns from an update its number of steps, and the step at which it begins."""
  where = 'large_batch_sgd: batches'
  first_updates = [0]
  first_steps = [0]
  counts = []
  for i, (start, count) in enumerate(batches):
    start = checks.integer(f'{where}[{i}][0]', start, at_least=0)
    counts.append(checks.integer(f'{where}[{i}][1]', count))
    if i == 0 and start:
      raise ValueError(f'{where} must begin at step 0, got {batches!r}')
    if i:
      if start <= batches[i - 1][0]:
        raise ValueError(f'{where} must have ascending steps, got {batches!r}')
      # The last update before may end a little later.
      updates = max(0, -(-(start - first_steps[-1]) // counts[i - 1]))
      first_updates.append(first_updates[-1] + updates)
      first_steps.append(first_steps[-1] + updates * counts[i - 1])
  if not counts:
    raise ValueError(f'{where} must have at least one entry, got {batches!r}')

  def phase_of(update):
    later = jnp.asarray(first_updates, jnp.int32) <= update
    return jnp.sum(later.astype(jnp.int32)) - 1

  def steps_of(update):
    return jnp.asarray(counts, jnp.int32)[phase_of(update)]

  def first_step_of(update):
    phase = phase_of(update)
    since = update - jnp.asarray(first_updates, jnp.int32)[phase]
    first = jnp.asarray(first_steps, jnp.int32)[phase]
    return first + since * steps_of(update)

  return steps_of, first_step_of

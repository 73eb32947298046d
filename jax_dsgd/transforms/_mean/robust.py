"""Means that a few faulty or hostile workers cannot move far."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.control import control_field

# Sums an array over the chunks into which the entries are cut.
Total = Callable[[jax.Array], jax.Array]


class RobustRule(NamedTuple):
  """How the values of all workers become one.

  Attributes:
    name: shown by repr, as 'coordinate_median()'.
    combine: `(rows, counts, previous, total) -> values`: from one row per worker,
      [workers, entries], whether each row counts, [workers] bool, and the result
      of the step before, [entries]. The entries are a chunk of all; `total` sums
      an array over the chunks, as norms need.
    sums: how often `combine` calls `total`, each time for one number per worker.
  """

  name: str
  combine: Callable[[jax.Array, jax.Array, jax.Array, Total], jax.Array]
  sums: int = 0

  def __repr__(self) -> str:
    return self.name


class RobustMeanState(NamedTuple):
  """The state of `robust_mean`."""

  previous: PyTree  # the result of the step before, float32
  bytes_sent: jax.Array  # see `ledger.bytes_sent`


def robust_mean(
  rule: RobustRule, *, axis_name: str
) -> optax.GradientTransformationExtraArgs:
  """Replaces the mean over workers by one that tolerates a few wrong workers.

  Use it where machines may compute nonsense, or clients may be hostile. Put a
  momentum in front of it, as all these rules assume: without one, honest
  gradients differ so much that a wrong one is not conspicuous. Where workers
  have different data, a median leaves out honest minorities.

  Each worker receives one chunk of all workers' entries, applies the rule, and
  sends the result to all. That costs as much as an all-reduce.

  Args:
    rule: `coordinate_median()`, `trimmed_mean(f)`, `geometric_median()`,
      `centered_clipping(radius)`, `norm_clipping()`, or your own.
    axis_name: the workers' axis.

  Returns:
    A transform. Workers with an entry that is not finite do not count, and
    neither do those that `control` says are not active; if none is left, the
    updates are zeros. Sends 4 bytes per entry to the owners of chunks, and the
    result back. State: the result, 4 bytes per entry.

  >>> tx = robust_mean(coordinate_median(), axis_name='workers')
  >>> gradients = jnp.array([[1.0, 2.0], [1.2, 2.2], [1.1, jnp.nan], [1e9, -1e9], [0.9, 2.1]])
  >>> state = jax.vmap(tx.init)(gradients)
  >>> jax.vmap(tx.update, axis_name='workers')(gradients, state)[0][0].round(2).tolist()
  [1.100000023841858, 2.049999952316284]

  Reference: Karimireddy, He, Jaggi, "Learning from History for Byzantine Robust
    Optimization", arXiv 2012.10333.
  """
  example = 'a rule, such as transforms.coordinate_median()'
  checks.instance('robust_mean: rule', rule, RobustRule, example)

  def init(params):
    state = RobustMeanState(
      previous=leaves.zeros(leaves.communicated(params)),
      bytes_sent=ledger.new_meter(),
    )
    return collectives.vary_like_any(state, params)

  def update(updates, state, params=None, **extra):
    sent = leaves.communicated(updates, params)
    collectives.require_varying(sent, axis_name, params)
    workers = collectives.worker_count(axis_name)
    worker = collectives.worker_index(axis_name)

    def cut(tree):
      """Returns leaves [workers, chunk], whose row i belongs to worker i."""
      return jax.tree.map(
        lambda x: leaves.to_rows(x.astype(jnp.float32), workers), tree
      )

    def total(x):
      return collectives.sum(x, axis_name)

    # This worker's chunk, with one row from every worker.
    received = collectives.all_to_all(cut(sent), axis_name)
    rows = _join(received)
    previous = _join(
      jax.tree.map(lambda x: x[worker][None], cut(state.previous))
    )

    # Leave out who is not active, and who sent something that is not finite.
    counts = jnp.isfinite(total(jnp.sum(jnp.square(rows), axis=1)))
    active = control_field(extra, 'active')
    if active is not None:
      counts &= collectives.gather(jnp.asarray(active), axis_name)
    rows = jnp.where(counts[:, None], rows, 0)
    values = rule.combine(rows, counts, previous[0], total)
    values = jnp.where(counts.any(), values, 0)

    # Send the chunk to all.
    pieces = _split(values, received)
    everywhere = collectives.gather(pieces, axis_name)
    result = jax.tree.map(leaves.from_rows, everywhere, sent)
    result = collectives.vary(result, axis_name)
    own_bytes = ledger.payload_bytes(received)
    messages = [
      ('all-to-all', own_bytes, workers),
      ('all-gather', own_bytes // workers + (active is not None), workers),
      ('all-reduce', 4 * workers * (1 + rule.sums), workers),
    ]
    new_state = RobustMeanState(
      previous=leaves.select(counts.any(), result, state.previous),
      bytes_sent=exchange.count_messages(state.bytes_sent, messages),
    )
    return leaves.merge(optax.tree.cast_like(result, sent), updates), new_state

  return optax.GradientTransformationExtraArgs(init, update)


def coordinate_median() -> RobustRule:
  """The median of each entry. It tolerates any minority, on similar data.

  >>> coordinate_median()
  coordinate_median()
  """

  def combine(rows, counts, previous, total):
    return _median(rows, counts)

  return RobustRule('coordinate_median()', combine)


def trimmed_mean(wrong: int) -> RobustRule:
  """The mean of each entry without its f largest and f smallest values.

  Args:
    wrong: f, the number of wrong workers that it tolerates. If fewer than 2 f + 1
      workers take part, it is the median.

  Raises:
    ValueError: not an integer >= 0.

  >>> trimmed_mean(2)
  trimmed_mean(2)
  """
  wrong = checks.integer('trimmed_mean: wrong', wrong, at_least=0)

  def combine(rows, counts, previous, total):
    count = counts.sum()
    first = jnp.minimum(wrong, (count - 1) // 2)
    return _mean_of_sorted(rows, counts, first, count - first)

  return RobustRule(f'trimmed_mean({wrong})', combine)


def geometric_median(
  *, iterations: int = 8, smoothing: float | None = None
) -> RobustRule:
  """The point with the least sum of distances to all workers' updates.

      z <- sum_w b_w g_w / sum_w b_w,   b_w = 1 / max(|g_w - z|, s)

  Args:
    iterations: how often z is computed, from 0.
    smoothing: s, in units of the updates; None for a tenth of their median norm,
      and at most 0.1. Updates that are closer than s are only averaged.

  Raises:
    ValueError: no iterations, or a smoothing that is not positive.

  >>> geometric_median()
  geometric_median()
  """
  iterations = checks.integer('geometric_median: iterations', iterations)
  if smoothing is not None:
    smoothing = checks.number('geometric_median: smoothing', smoothing, above=0)

  def combine(rows, counts, previous, total):
    z = jnp.zeros_like(previous)
    floor = smoothing
    for _ in range(iterations):
      distance = jnp.sqrt(total(jnp.sum(jnp.square(rows - z[None]), axis=1)))
      if floor is None:  # The first distances are the norms.
        floor = 0.1 * jnp.clip(_median(distance[:, None], counts), 1e-18, 1)
      weight = jnp.where(counts, 1 / jnp.maximum(distance, floor), 0)
      z = jnp.matmul(weight, rows, precision='highest')
      z /= jnp.maximum(weight.sum(), jnp.finfo(z.dtype).tiny)
    return z

  return RobustRule('geometric_median()', combine, sums=iterations)


def centered_clipping(radius: float) -> RobustRule:
  """The result of the step before, moved by the mean of shortened differences.

      v <- v + mean_w (g_w - v) min(1, r / |g_w - v|)

  Wrong workers must agree over many steps to move v.

  Args:
    radius: r, in units of the updates.

  Raises:
    ValueError: a radius that is not positive.

  >>> centered_clipping(10.0)
  centered_clipping(10)
  """
  radius = checks.number('centered_clipping: radius', radius, above=0)

  def combine(rows, counts, previous, total):
    difference = rows - previous[None]
    distance = jnp.sqrt(total(jnp.sum(jnp.square(difference), axis=1)))
    shortened = radius / jnp.maximum(distance, radius)
    return previous + _mean(shortened[:, None] * difference, counts)

  return RobustRule(f'centered_clipping({radius:g})', combine, sums=1)


def norm_clipping() -> RobustRule:
  """The mean of updates that are shortened to the median of all lengths.

  It costs honest workers least, also on different data.

  >>> norm_clipping()
  norm_clipping()
  """

  def combine(rows, counts, previous, total):
    length = jnp.sqrt(total(jnp.sum(jnp.square(rows), axis=1)))
    middle = _median(length[:, None], counts)
    shortened = jnp.where(length > 0, middle / jnp.maximum(length, middle), 0)
    return _mean(shortened[:, None] * rows, counts)

  return RobustRule('norm_clipping()', combine, sums=1)


def _mean(rows: jax.Array, counts: jax.Array) -> jax.Array:
  """Returns the mean of the rows that count."""
  total = jnp.sum(jnp.where(counts[:, None], rows, 0), axis=0)
  return total / jnp.maximum(counts.sum(), 1)


def _median(rows: jax.Array, counts: jax.Array) -> jax.Array:
  count = counts.sum()
  return _mean_of_sorted(rows, counts, (count - 1) // 2, count // 2 + 1)


def _mean_of_sorted(
  rows: jax.Array, counts: jax.Array, start: jax.Array, stop: jax.Array
) -> jax.Array:
  """Returns for each entry the mean of its sorted values from `start` to before `stop`."""
  in_order = jnp.sort(jnp.where(counts[:, None], rows, jnp.inf), axis=0)
  number = jnp.arange(len(rows))[:, None]
  chosen = (number >= start) & (number < stop)
  total = jnp.sum(jnp.where(chosen, in_order, 0), axis=0)
  return total / jnp.maximum(stop - start, 1)


def _join(tree: PyTree) -> jax.Array:
  """Joins leaves [rows, entries] along their entries."""
  return jnp.concatenate(jax.tree.leaves(tree), axis=1)


def _split(values: jax.Array, like: Any) -> PyTree:
  """Returns the leaves [entries] that were joined to one row."""
  arrays, structure = jax.tree.flatten(like)
  pieces = jax.lax.split(values, [x.shape[1] for x in arrays])
  return structure.unflatten(pieces)

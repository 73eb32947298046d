"""Compressors that send a varying number of entries, in payloads of a fixed size."""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd._internal import checks
from jax_dsgd.compressors import _tiles
from jax_dsgd.compressors._bits import (
  flat_index,
  in_blocks,
  magnitude_bits,
)
from jax_dsgd.compressors._compressor import (
  Compressor,
  Payload,
  Share,
  check_share,
  index_dtype,
)
from jax_dsgd.compressors._selection import (
  entries_at,
  kth_largest,
  largest_of_all,
  marked_indices,
  random_indices,
)
from jax_dsgd.compressors._sparsify import sum_at_indices


def sampled_top_k(fraction: float, *, sample: int = 65536) -> Compressor:
  """Sends about the k entries of largest magnitude, found with a sampled threshold.

  The threshold is the `round(fraction * sample)`-th largest of `sample` random
  magnitudes. The largest entry is always sent, and with it up to k - 1 others
  that reach the threshold. If more reach it, the first ones after a random
  index are sent. Empty slots hold zeros. Nothing is sorted. On TPU the sent
  entries are still gathered one by one: `block_top_k` is faster there.

  Args:
    fraction: k / n for each leaf of n entries, rounded; at least one entry is
      sent.
    sample: how many magnitudes are drawn at most. Of them `m = fraction *
      sample` are above the threshold, so that the number of entries above it
      has a relative error of about `1 / sqrt(m)`.

  Returns:
    A compressor that is close to `top_k`, but proven contractive only with
    delta = 1 / n, by the largest entry. Sends `4 k` bytes of values and `2 k`
    of indices (`4 k` if n > 65,536); a leaf that is sent completely needs no
    indices.

  Raises:
    ValueError: a fraction outside (0, 1] or sample < 1; a leaf of 2^31 entries
      or more, when it is encoded.

  >>> c = sampled_top_k(0.5)
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 2.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).tolist()
  [0.0, -3.0, 2.0, 0.0]

  Reference: Lin et al., "Deep Gradient Compression", arXiv 1712.01887, section
    3.
  """
  share = check_share('sampled_top_k', fraction)
  sample = checks.integer('sampled_top_k: sample', sample)

  def encode(key, x):
    x = x.astype(jnp.float32)
    slots = share.count(x.size)
    if slots == x.size:
      return {'values': x.reshape(-1)}
    # Estimate the threshold from a sample.
    sample_key, start_key = jax.random.split(key)
    sample_size = min(sample, x.size)
    sampled = entries_at(x, random_indices(sample_key, x.size, sample_size))
    least = kth_largest(magnitude_bits(sampled), share.count(sample_size))
    return _encode_above(x, least, slots, start_key)

  return Compressor(
    name=f'sampled_top_k({share}{"" if sample == 65536 else f", sample={sample}"})',
    encode=encode,
    decode=sum_at_indices,
    decode_sum=sum_at_indices,
    delta=lambda n: 1.0 / n,
  )


def threshold(value: float, *, capacity: float) -> Compressor:
  """Sends the entries whose magnitude is at least `value`, up to a capacity.

      C(x)_i = x_i if |x_i| >= value, else 0

  The largest entry is the first to be sent. If more entries reach the value
  than the capacity allows, the first ones after a random index are sent.

  Args:
    value: in the units of x, > 0.
    capacity: the number of slots as a fraction k / n of each leaf of n entries,
      rounded; at least one slot. Empty slots hold zeros and are sent too,
      because payloads have static shapes.

  Returns:
    A biased compressor. It is not contractive: of a leaf below the value
    nothing is sent. With enough capacity, however, the error is bounded, `|C(x)
    - x|^2 <= n value^2`, and a residual memory preserves that bound. Sends `4
    k` bytes of values and `2 k` of indices (`4 k` if n > 65,536); with capacity
    1 no indices.

  Raises:
    ValueError: a value that is not positive and finite, or a capacity outside
      (0, 1]; a leaf of 2^31 entries or more, when it is encoded.

  >>> c = threshold(1.5, capacity=0.75)
  >>> payload = c.encode(jax.random.key(0), jnp.array([1.0, -3.0, 2.0, 0.5]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((4,), jnp.float32), None).tolist()
  [0.0, -3.0, 2.0, 0.0]

  Reference: Sahu et al., "Rethinking gradient sparsification as total error
    minimization", arXiv 2108.00951.
  """
  value = checks.number('threshold: value', value, above=0)
  capacity = checks.number(
    'threshold: capacity', capacity, above=0, at_most=1, static=True
  )
  share = Share(fraction=capacity, k=None)

  def encode(key, x):
    x = x.astype(jnp.float32)
    slots = share.count(x.size)
    least = magnitude_bits(jnp.float32(value))
    if slots == x.size:
      flat = x.reshape(-1)
      return {'values': jnp.where(magnitude_bits(flat) >= least, flat, 0)}
    return _encode_above(x, least, slots, key)

  return Compressor(
    name=f'threshold(value={value:g}, capacity={capacity:g})',
    encode=encode,
    decode=sum_at_indices,
    decode_sum=sum_at_indices,
  )


def _encode_above(
  x: jax.Array, least: jax.Array, slots: int, key: jax.Array
) -> Payload:
  """Encodes the largest entry, and then others whose `magnitude_bits` are at least `least`."""
  if _tiles.are_tiled(x.shape):
    x = _tiles.split(x)
  top = largest_of_all(x)
  is_other = flat_index(x.shape) != top.astype(jnp.uint32)
  is_marked = (magnitude_bits(x) >= least) & is_other
  others, filled = marked_indices(is_marked, slots, key)
  indices = jnp.concatenate([top[None], others[: slots - 1]])
  values = entries_at(x, indices)
  is_sent = jnp.concatenate(
    [(magnitude_bits(values[0]) >= least)[None], filled[: slots - 1]]
  )
  return {
    'indices': indices.astype(index_dtype(x.size)),
    'values': jnp.where(is_sent, values, 0),
  }


def importance_sampling(
  fraction: float | None = None, *, k: int | None = None
) -> Compressor:
  """Sends k random entries, large ones with a higher probability.

      C(x)_i = x_i / p_i with probability p_i = min(1, c |x_i|), else 0;   c makes sum p = k

  These probabilities have the smallest variance. The draw is systematic: an
  entry is drawn if the running sum of p, plus one random number, passes an
  integer at it, so that at most k entries are drawn. The sum is computed in
  integers, in units of 2^-30 and rounded up, and so each p is met exactly. To
  leave room for the rounding, the sum of p is slightly below k: k' = k (1 -
  2^-12) - n / 2^30. Empty slots hold zeros.

  Args:
    fraction: k / n for each leaf of n entries, rounded; at least one entry is
      sent.
    k: the number of entries per leaf instead; a smaller leaf is sent
      completely.

  Returns:
    An unbiased compressor, omega = n / k' - 1 at most, which is reached if all
    magnitudes are alike (0 for a leaf that is sent completely). Sends `4 k`
    bytes of values and `2 k` of indices (`4 k` if n > 65,536); a leaf that is
    sent completely needs no indices.

  Raises:
    ValueError: a fraction outside (0, 1] or k < 1; a leaf of 2^31 entries or
      more, or of more than 2^29 k, when it is encoded.

  >>> c = importance_sampling(k=1)
  >>> payload = c.encode(jax.random.key(0), jnp.array([0.0, -3.0, 0.0]))
  >>> c.decode(payload, jax.ShapeDtypeStruct((3,), jnp.float32), None).round(2).tolist()
  [0.0, -3.0, 0.0]

  Reference: Wangni et al., "Gradient Sparsification for Communication-Efficient
    Distributed Optimization", arXiv 1710.09854. Its draws are independent, and
    their number varies.
  """
  share = check_share('importance_sampling', fraction, k)

  def encode(key, x):
    flat = x.reshape(-1).astype(jnp.float32)
    slots = share.count(flat.size)
    if slots == flat.size:
      return {'values': flat}

    # Probabilities, from magnitudes relative to the largest.
    expected = _expected_count(flat.size, slots)
    top = jnp.abs(entries_at(flat, largest_of_all(flat)))
    units = _probabilities(jnp.abs(flat) / jnp.where(top > 0, top, 1), expected)

    # Systematic sampling.
    offset_key, start_key = jax.random.split(key)
    offset = jax.random.bits(offset_key, (), jnp.uint32) >> (32 - _UNIT_BITS)
    indices, filled = marked_indices(
      _passes_an_integer(units, offset), slots, start_key
    )

    # Divide by the probabilities; a NaN anywhere in the leaf stays visible.
    p = entries_at(units, indices).astype(jnp.float32)
    p *= jnp.float32(2.0**-_UNIT_BITS)
    values = jnp.where(
      filled, entries_at(flat, indices) / jnp.maximum(p, 2.0**-_UNIT_BITS), 0
    )
    values = jnp.where(jnp.isnan(top), jnp.nan, values)
    return {'indices': indices.astype(index_dtype(flat.size)), 'values': values}

  def omega(n):
    slots = share.count(n)
    return 0.0 if slots == n else n / _expected_count(n, slots) - 1

  return Compressor(
    name=f'importance_sampling({share})',
    encode=encode,
    decode=sum_at_indices,
    decode_sum=sum_at_indices,
    omega=omega,
  )


_UNIT_BITS = 30


def _expected_count(n: int, slots: int) -> float:
  """Returns k', the sum of all probabilities."""
  if n > slots << (_UNIT_BITS - 1):
    raise ValueError(
      f'importance_sampling: a leaf must have at most 2^29 k entries, got {n} with k = {slots}'
    )
  return slots * (1 - 2**-12) - n / 2**_UNIT_BITS


def _probabilities(magnitudes: jax.Array, expected: float) -> jax.Array:
  """Returns min(1, c |x_i|) with the sum `expected`, in units of 2^-30 and rounded up.

  Args:
    magnitudes: |x_i| / max |x|, in [0, 1].
    expected: the sum of all probabilities.
  """

  # Fixed-point iteration for c: entries with c |x_i| >= 1 are certain, and the
  # others share what is left of the sum. It stops when no further entry becomes
  # certain.
  def update(carry):
    c, certain, _ = carry
    is_certain = c * magnitudes >= 1
    rest = jnp.sum(jnp.where(is_certain, 0, magnitudes))
    new_certain = jnp.sum(is_certain, dtype=jnp.int32)
    # c only grows: the sum never exceeds the expected one, and certain entries
    # remain certain.
    new_c = (expected - new_certain.astype(jnp.float32)) / jnp.where(
      rest > 0, rest, 1
    )
    return jnp.where(rest > 0, jnp.maximum(c, new_c), c), new_certain, certain

  total = jnp.sum(magnitudes)
  c = expected / jnp.where(total > 0, total, 1)
  # Varies over the same mesh axes as the leaf
  none = (total * 0).astype(jnp.int32)
  c, _, _ = jax.lax.while_loop(
    lambda carry: carry[1] > carry[2], update, (c, none, none - 1)
  )
  scaled = jnp.ceil(
    jnp.minimum(c * magnitudes, 1) * jnp.float32(2.0**_UNIT_BITS)
  )
  return scaled.astype(jnp.int32).astype(jnp.uint32)


def _passes_an_integer(units: jax.Array, offset: jax.Array) -> jax.Array:
  """Returns where the running sum of units of 2^-30, plus the offset, passes an integer."""
  # Sums in two levels, of rows and within them. They wrap at 2^32, a multiple
  # of 2^30.
  rows = in_blocks(units, 4096)
  within = jnp.cumsum(rows, axis=1)
  before = jnp.cumsum(within[:, -1]) - within[:, -1] + offset
  ends = (within + before[:, None]).reshape(-1)[: units.size]
  return ((ends - units) & jnp.uint32(2**_UNIT_BITS - 1)) + units >= jnp.uint32(
    2**_UNIT_BITS
  )

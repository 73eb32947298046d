"""The laws of compressors and topologies, beside those of the methods that they make."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import compressors, topologies
from jax_dsgd._internal import leaves
from jax_dsgd.compressors import Compressor
from jax_dsgd.testing._methods import require

SHAPES = [(), (1,), (7,), (13,), (3, 5, 7), (1025,), (2, 32, 3)]
_KEYS = 2000


def through(compressor: Compressor, key: jax.Array, x: jax.Array) -> jax.Array:
  """Returns C(x)."""
  return compressor.decode(compressor.encode(key, x), leaves.shape_of(x), key)


def vectors() -> np.ndarray:
  """Returns a random, a spiky and a flat vector, [3, 40]."""
  rng = np.random.default_rng(1)
  spiky = 1e-3 * rng.normal(size=40)
  spiky[11] = -5.0
  return np.array([rng.normal(size=40), spiky, np.full(40, 0.7)], np.float32)


def round_trip(compressor: Compressor) -> str:
  """Leaves of any shape come back in that shape and finite, and zeros as zeros."""
  rng = np.random.default_rng(0)
  inputs = [rng.normal(size=shape).astype(np.float32) for shape in SHAPES]
  inputs.append(inputs[3].astype(jnp.bfloat16))

  def decoded(xs):
    return [through(compressor, jax.random.key(0), x) for x in xs]

  rows = [np.stack([x, np.zeros_like(x)]) for x in inputs]
  results = jax.device_get(jax.jit(jax.vmap(decoded))(rows))
  for x, (y, zeros) in zip(inputs, results, strict=True):
    leaf = f'{x.dtype}{list(x.shape)}'
    require(
      y.shape == x.shape and y.dtype in (jnp.float32, x.dtype),
      f'{leaf} comes back as {y.dtype}{list(y.shape)}; decode to like.shape, in float32',
    )
    require(
      np.isfinite(np.asarray(y, np.float32)).all(),
      f'{leaf} comes back with entries that are not finite',
    )
    require(
      not np.asarray(zeros, np.float32).any(),
      f'zeros of {leaf} do not come back as zeros; do not divide by a scale of 0',
    )
  return f'restores leaves of {len(SHAPES)} shapes'


def _errors_over_keys(compressor: Compressor) -> tuple[np.ndarray, ...]:
  """Returns the mean of |C(x) - x|^2 / |x|^2 less its noise, and whether each vector has a bias."""
  x = vectors()
  keys = jax.random.split(jax.random.key(3), _KEYS)
  of_vectors = jax.vmap(lambda key, x: through(compressor, key, x), (None, 0))
  decoded = jax.jit(jax.vmap(of_vectors, (0, None)))(keys, x)
  errors = np.asarray(decoded, np.float64) - x[None]  # [keys, 3, 40]
  energy = (x.astype(np.float64) ** 2).sum(-1)
  squares = (errors**2).sum(-1) / energy
  bias = np.sqrt((errors.mean(0) ** 2).sum(-1) / energy)
  noise = np.sqrt((errors.var(0) / _KEYS).sum(-1) / energy)
  least = squares.mean(0) - 4 * squares.std(0) / _KEYS**0.5 - 1e-5
  return least, bias > 4 * noise + 1e-6


def constants(compressor: Compressor) -> str:
  """The declared `omega` and `delta` hold."""
  squares, is_biased = _errors_over_keys(compressor)
  error = f'the relative squared error on 40 entries is {squares.max():.3g}'
  if compressor.omega is not None:
    require(not is_biased.any(), 'it is biased, so omega must be None')
    omega = compressor.omega(40)
    require(squares.max() <= omega, f'{error}; raise omega from {omega:.3g}')
  if compressor.delta is not None:
    delta = compressor.delta(40)
    require(0 < delta <= 1, f'delta must be in (0, 1], got {delta}')
    require(
      squares.max() <= 1 - delta, f'{error}; lower delta from {delta:.3g}'
    )
  return f'{"biased" if is_biased.any() else "unbiased"}; {error}'


def sums(compressor: Compressor) -> str:
  """`decode_sum`, and the decoded sum of `summable` payloads, are the sum of the decoded ones."""
  x = np.random.default_rng(7).normal(size=(5, 29)).astype(np.float32)
  x[:, 4] *= 50  # Several workers send the same place.
  like = leaves.shape_of(x[0])
  shared = jax.random.key(2)
  keys = jax.random.split(shared, len(x))
  if compressor.shared_key:
    keys = jnp.stack([shared] * len(x))

  @jax.jit
  def in_three_ways(x, keys):
    payloads = jax.vmap(compressor.encode)(keys, x)
    parts = jax.vmap(lambda p: compressor.decode(p, like, shared))(payloads)
    total = compressors.LeafCoder(compressor, like, shared).decode_sum(payloads)
    if not compressor.summable:
      return parts.sum(0), total, parts.sum(0)
    added = jax.tree.map(lambda p: p.sum(0), payloads)
    return parts.sum(0), total, compressor.decode(added, like, shared)

  expected, total, of_the_sum = in_three_ways(x, keys)
  require(
    np.allclose(total, expected, rtol=1e-5, atol=1e-4),
    'decode_sum differs from the sum of the decoded payloads; correct it, or leave it None',
  )
  require(
    np.allclose(of_the_sum, expected, rtol=1e-5, atol=1e-5),
    'the sum of payloads does not decode to the sum of the leaves; set summable=False',
  )
  return 'sums of payloads are right'


def keys(compressor: Compressor) -> str:
  """No key is sent, and exactly the compressors with `shared_key` decode with one."""
  x = vectors()[0, :13]
  payload = jax.jit(compressor.encode)(jax.random.key(0), x)
  require(
    all(jnp.issubdtype(p.dtype, jnp.number) for p in jax.tree.leaves(payload)),
    'a payload must hold only numbers; pack booleans, and share a key with shared_key=True',
  )
  decode = jax.jit(
    lambda key: compressor.decode(payload, leaves.shape_of(x), key)
  )
  right, *others = (decode(jax.random.key(seed)) for seed in range(9))
  needs_key = any((other != right).any() for other in others)
  require(
    compressor.shared_key or not needs_key,
    'decode depends on the key, which differs between workers; set shared_key=True',
  )
  return 'decodes with the shared key' if needs_key else 'decodes without a key'


def mixing(topology: topologies.Topology) -> str:
  """The rounds lead to a consensus, in which all workers weigh equally."""
  topology.require_mixing()
  require(
    topology.column_stochastic,
    'mixing does not preserve the sum over workers, so some of them weigh more; let the columns of '
    'each matrix sum to 1',
  )
  return f'the spectral gap is {topology.spectral_gap():.3g}'


def require_useful_messages(topology: topologies.Topology) -> None:
  """Explains the bytes that the ledger leaves out on some graphs."""
  workers = np.arange(topology.size)
  sent = sum((x.destinations != workers[None]).sum() for x in topology.rounds)
  idle = sent - topology.message_counts.sum()
  require(
    not idle,
    f'{idle} of {sent} messages have weight 0 and only complete a permutation. A mesh sends them, '
    'and the ledger does not count them; let each worker send as many messages as it receives',
  )


OF_COMPRESSORS = {
  'round_trip': round_trip,
  'constants': constants,
  'sums': sums,
  'keys': keys,
}
OF_TOPOLOGIES = {'mixing': mixing}

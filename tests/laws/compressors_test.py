"""Laws that every compressor obeys, tested on every example of `conftest.COMPRESSORS`."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import compressors, ledger
from jax_dsgd.compressors import _bits, _selection
from jax_dsgd.testing import _parts
from jax_dsgd.testing._parts import SHAPES, through, vectors

KEYS = 2000
# Its value is in the units of x by design
ABSOLUTE = 'threshold(value=0.5, capacity=0.5)'
NARROW_RANGE = ("cast('float8_e4m3fn')", "cast('float8_e5m2')")  # they say so
# One of -1, 0 and 1 by design, whatever the scale
VOTE = 'scaled_sign(magnitude=unit_magnitude)'


@functools.cache
def _program(compressor):
  return jax.jit(jax.vmap(lambda key, x: through(compressor, key, x)))


def of_rows(compressor, rows, keys=None):
  """C of each row of 40 entries, by the one program that is compiled for it; float32 as it came."""
  rows = np.asarray(rows, np.float32)
  keys = jnp.stack([jax.random.key(0)] * len(rows)) if keys is None else keys
  repeats = -(-3 * KEYS // len(rows))
  all_keys, all_rows = (
    jnp.tile(keys, repeats)[: 3 * KEYS],
    np.tile(rows, (repeats, 1))[: 3 * KEYS],
  )
  return np.asarray(_program(compressor)(all_keys, all_rows))[: len(rows)]


def leaves(seed=0):
  rng = np.random.default_rng(seed)
  return [rng.normal(size=shape).astype(np.float32) for shape in SHAPES]


def test_every_compressor_has_an_example(require_examples, compressor_examples):
  require_examples(compressors, compressors.Compressor, compressor_examples)


@pytest.mark.sampled
def test_round_trip_on_awkward_leaves(compressor):
  _parts.round_trip(compressor)
  if 'sign' not in compressor.name:  # One bit has no zero.
    x = leaves()[4]
    x.reshape(-1)[16:32] = 0
    y = jax.jit(lambda x: through(compressor, jax.random.key(0), x))(x)
    assert not np.asarray(y).reshape(-1)[16:32].any()


@pytest.mark.sampled
def test_tiny_and_huge_leaves_stay_finite(compressor):
  tiny, huge = of_rows(
    compressor, np.float32([1e-30, 1e30])[:, None] * vectors()[0]
  )
  assert np.isfinite(tiny).all()
  if compressor.name not in NARROW_RANGE:
    assert np.isfinite(huge).all()
    assert np.abs(huge).max() > 0
    assert (np.abs(tiny).max() > 0) == (compressor.name != ABSOLUTE)


def test_padding_enters_neither_scale_nor_bytes():
  sign = compressors.scaled_sign()
  x = jnp.full((13,), 2.0)
  assert np.asarray(through(sign, jax.random.key(0), x)).tolist() == [2.0] * 13
  assert ledger.payload_bytes(sign.encode(jax.random.key(0), x)) == 6


@pytest.mark.sampled
def test_payload_bytes_are_those_of_the_docstring(
  compressor, compressor_examples
):
  (sizes,) = (
    table[compressor]
    for table in compressor_examples.values()
    if compressor in table
  )
  assert sizes, f'add the bytes of {compressor!r} to the table'
  for n, nbytes in sizes.items():
    shape = jax.ShapeDtypeStruct((n,), jnp.float32)
    payload = jax.eval_shape(compressor.encode, jax.random.key(0), shape)
    assert ledger.payload_bytes(payload) == nbytes, f'n = {n}'


def test_identity_sends_a_leaf_in_its_own_dtype():
  shape = jax.ShapeDtypeStruct((13,), jnp.bfloat16)
  payload = jax.eval_shape(
    compressors.identity().encode, jax.random.key(0), shape
  )
  assert ledger.payload_bytes(payload) == 26


def test_declared_bias_and_error_are_met(compressor):
  found = _parts.constants(compressor)
  if compressor.omega is None and compressor.delta is not None:
    assert found.startswith('biased'), 'it is unbiased and could say so'


def test_scale_equivariance(compressor):
  if compressor.name == ABSOLUTE:
    scaled, x = compressors.threshold(1.0, capacity=0.5), vectors()
    np.testing.assert_array_equal(
      of_rows(scaled, 2 * x), 2 * of_rows(compressor, x)
    )
    return
  rng = np.random.default_rng(5)
  x = (rng.uniform(0.5, 2, 40) * rng.choice([-1, 1], 40)).astype(np.float32)
  powers = (-4, 7) if compressor.name in NARROW_RANGE else (-60, -4, 7, 60)
  scales = [np.float32(2.0**power) for power in (0, *powers)]
  once, *scaled = of_rows(compressor, [s * x for s in scales])
  for s, y in zip(scales[1:], scaled, strict=True):
    expected = once if compressor.name == VOTE else np.asarray(once) * s
    np.testing.assert_array_equal(y, expected)


@pytest.mark.sampled
def test_jit_is_eager_and_vmap_is_a_loop(compressor):
  rng = np.random.default_rng(6)
  x = rng.normal(size=(3, 4, 5)).astype(np.float32)
  keys = jax.random.split(jax.random.key(1), 3)

  def one(key, x):
    return through(compressor, key, x)

  eager = one(keys[0], jnp.asarray(x[0]))
  jitted = jax.jit(one)
  loop = np.stack([jitted(keys[i], x[i]) for i in range(3)])
  np.testing.assert_allclose(eager, loop[0], rtol=1e-6)
  np.testing.assert_allclose(jax.jit(jax.vmap(one))(keys, x), loop, rtol=1e-6)


@pytest.mark.sampled
def test_sums_of_payloads(compressor):
  _parts.sums(compressor)


@pytest.mark.sampled
def test_a_matrix_of_32_rows_obeys_the_same_laws(compressor):
  """Its entries are packed and scaled along columns, see `_tiles`."""
  x = np.random.default_rng(8).normal(size=(64, 8)).astype(np.float32)
  x[3, 5] = 9.0
  like = jax.ShapeDtypeStruct(x.shape, x.dtype)
  keys = jax.random.split(jax.random.key(4), 400)
  decoded = jax.jit(
    jax.vmap(lambda key: through(compressor, key, jnp.asarray(x)))
  )(keys)
  errors = np.asarray(decoded, np.float64) - x
  squares = (errors**2).sum((1, 2)) / (x.astype(np.float64) ** 2).sum()
  doubt = 5 * squares.std() / 20 + 1e-5
  if compressor.omega is not None:
    noise = np.sqrt((errors.var(0) / 400).sum())
    assert np.sqrt((errors.mean(0) ** 2).sum()) <= 4 * noise + 1e-5
    assert squares.mean() <= compressor.omega(x.size) + doubt
  if compressor.delta is not None:
    assert squares.mean() <= 1 - compressor.delta(x.size) + doubt

  # The sum over workers is that of single leaves, and a NaN stays visible.
  def sums(x):
    payloads = jax.vmap(lambda x: compressor.encode(keys[0], x))(x)
    leaf = compressors.LeafCoder(compressor, like, keys[0])
    return leaf.decode_sum(payloads), jax.vmap(leaf.decode)(payloads)

  total, parts = jax.jit(sums)(np.stack([x, -2 * x, 3 * x]))
  assert total.shape == x.shape
  np.testing.assert_allclose(total, parts.sum(0), rtol=1e-5, atol=1e-4)
  _, parts = jax.jit(sums)(np.full((3, *x.shape), np.nan, np.float32))
  assert np.isnan(parts).any((1, 2)).all()


@pytest.mark.sampled
@pytest.mark.parametrize(
  'shape', [(32, 8), (96, 40), (784, 128), (264, 64), (3, 3, 64, 64), (2048, 3)]
)
def test_matrices_send_at_most_two_percent_more_than_vectors(compressor, shape):
  def nbytes(shape):
    leaf = jax.ShapeDtypeStruct(shape, jnp.float32)
    return ledger.payload_bytes(
      jax.eval_shape(compressor.encode, jax.random.key(0), leaf)
    )

  # One scale per column by design, where a vector has one in all
  scales = 2 * shape[-1] if 'scaled_features' in compressor.name else 0
  assert nbytes(shape) <= 1.02 * nbytes((int(np.prod(shape)),)) + scales


@pytest.mark.sampled
def test_keys_are_not_sent(compressor):
  assert ('shared key' in _parts.keys(compressor)) == compressor.shared_key
  if not compressor.shared_key:
    x = jnp.asarray(leaves()[3])
    payload = jax.eval_shape(compressor.encode, jax.random.key(0), x)
    jax.eval_shape(lambda p: compressor.decode(p, x, None), payload)


def test_nan_is_visible_after_decode(compressor):
  """Also in large inputs, where XLA's maximum over threads loses a NaN on CPU."""
  x = vectors()[0]
  x[9] = np.nan
  rows = np.stack([x] * 64 + [np.full(40, np.nan)])
  keys = jax.random.split(jax.random.key(0), 65)
  *one, everywhere = np.isnan(of_rows(compressor, rows, keys)).any(-1)
  # Who draws places sees an entry only when it is drawn; until then a memory
  # keeps it.
  assert any(one) if compressor.shared_key else all(one)
  assert everywhere


def test_top_k_keeps_the_largest_and_clamps():
  x = jnp.array([1.0, -3.0, 2.0, 0.5])
  key = jax.random.key(0)
  assert through(compressors.top_k(k=2), key, x).tolist() == [
    0.0,
    -3.0,
    2.0,
    0.0,
  ]
  assert through(compressors.top_k(k=9), key, x).tolist() == x.tolist()
  assert through(compressors.random_k(k=9), key, x).tolist() == x.tolist()
  assert (
    np.count_nonzero(
      through(compressors.top_k(0.25), key, jnp.arange(1.0, 101.0))
    )
    == 25
  )
  assert (
    np.count_nonzero(
      through(compressors.random_k(0.25), key, jnp.arange(1.0, 101.0))
    )
    == 25
  )


def test_packed_signs_of_zero():
  x = jnp.array([0.0, -0.0, -2.0, 2.0])
  assert through(compressors.scaled_sign(), jax.random.key(0), x).tolist() == [
    1,
    1,
    -1,
    1,
  ]


@pytest.mark.parametrize('make', [compressors.top_k, compressors.random_k])
@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'fraction': 0}, r'fraction must be a number in \(0, 1\], got 0'),
    ({'fraction': -0.1}, r'fraction must be .*, got -0\.1'),
    (
      {'fraction': 1.5},
      r'fraction must be .*, got 1\.5 \(1 of 1\.5 entries is 0\.666667\)',
    ),
    (
      {'fraction': 100},
      r'fraction must be .*, got 100 \(1 of 100 entries is 0\.01\)',
    ),
    ({'fraction': True}, 'fraction must be .*, got True'),
    ({'fraction': 'a'}, "fraction must be .*, got 'a'"),
    ({'fraction': float('nan')}, 'fraction must be .*, got nan'),
    ({'fraction': float('inf')}, 'fraction must be .*, got inf'),
    ({'k': 0}, 'k must be an integer >= 1, got 0'),
    ({'k': 2.0}, r'k must be an integer >= 1, got 2\.0'),
    ({'k': True}, 'k must be an integer >= 1, got True'),
    ({'k': 1, 'fraction': 0.1}, 'exactly one'),
    ({}, 'exactly one'),
  ],
  ids=str,
)
def test_refused_shares(make, arguments, message):
  with pytest.raises(
    ValueError, match=f'^{make.__name__}: .*{message}'
  ) as error:
    make(**arguments)
  assert '\n' not in str(error.value)


@pytest.mark.parametrize(
  ('make', 'message'),
  [
    (
      lambda: compressors.qsgd(0),
      'qsgd: levels must be an integer from 1 to 127, got 0',
    ),
    (lambda: compressors.qsgd(128), 'levels must be .*, got 128'),
    (lambda: compressors.qsgd(True), 'levels must be .*, got True'),
    (lambda: compressors.qsgd(2.0), r'levels must be .*, got 2\.0'),
    (lambda: compressors.qsgd(7, block=0), 'block must be .*, got 0'),
    (lambda: compressors.block_top_k(0.1, block=0), 'block must be .*, got 0'),
    (
      lambda: compressors.block_top_k(0.1, block=65537),
      'block must be .*, got 65537',
    ),
    (lambda: compressors.block_top_k(2), 'fraction must be .*, got 2'),
    (lambda: compressors.sign_top_k(0), 'fraction must be .*, got 0'),
    (
      lambda: compressors.sampled_top_k(0.1, sample=0),
      'sample must be .*, got 0',
    ),
    (lambda: compressors.sampled_top_k(0), 'fraction must be .*, got 0'),
    (
      lambda: compressors.threshold(0, capacity=0.1),
      'value must be a number > 0, got 0',
    ),
    (
      lambda: compressors.threshold(1.0, capacity=0),
      'capacity must be .*, got 0',
    ),
    (lambda: compressors.importance_sampling(k=0), 'k must be .*, got 0'),
    (lambda: compressors.scaled_blocks(3), 'bits must be 2, 4 or 8, got 3'),
    (lambda: compressors.scaled_blocks(8, block=0), 'block must be .*, got 0'),
    (
      lambda: compressors.scaled_features(1),
      'scaled_features: bits must be an integer from 2 to 8, got 1',
    ),
    (
      lambda: compressors.cast('float16'),
      "dtype must be 'bfloat16', .*, got 'float16'",
    ),
    (lambda: compressors.cast(jnp.bfloat16), 'dtype must be .*, got '),
  ],
)
def test_refused_arguments(make, message):
  with pytest.raises(ValueError, match=message) as error:
    make()
  assert '\n' not in str(error.value)


@pytest.mark.parametrize('make', [compressors.top_k, compressors.random_k])
def test_leaves_beyond_the_indices_are_refused(make):
  shape = jax.ShapeDtypeStruct((3 * 10**9,), jnp.float32)
  with pytest.raises(ValueError, match='got 3000000000 entries'):
    jax.eval_shape(make(k=1).encode, jax.random.key(0), shape)


@pytest.mark.sampled
def test_nan_in_a_large_leaf_is_visible(family, compressor_examples):
  _, votes = compressor_examples['scaled_sign']
  x = np.random.default_rng(0).normal(size=40_000).astype(np.float32)
  x[9] = np.nan
  for compressor in (family, votes) if 'sign' in family.name else (family,):
    y = jax.jit(lambda x, c=compressor: through(c, jax.random.key(0), x))(x)
    # Random places may miss it, and a memory keeps it
    drawn = np.asarray(y)[9] != 0
    assert np.isnan(y).any() or (compressor.shared_key and not drawn), (
      compressor
    )


def test_random_words_are_uniform_and_independent():
  n = 1 << 16
  keys = [
    *jax.random.split(jax.random.key(0), 2),
    jax.random.fold_in(jax.random.key(0), 1),
  ]
  words = [np.asarray(_bits.random_words(key, (n,))) for key in keys]
  for word in words:
    assert np.unique(word).size > n - 20  # a birthday or two
    for part in (word >> 24, word & 255, (word >> 12) & 255):
      chi = ((np.bincount(part, minlength=256) - n / 256) ** 2).sum() / (
        n / 256
      )
      assert abs(chi - 255) < 5 * (2 * 255) ** 0.5
  u = [word / 2.0**32 - 0.5 for word in words]
  pairs = [
    (u[0], u[1]),
    (u[0], u[2]),
    (u[0][1:], u[0][:-1]),
    (u[0][1:], u[1][:-1]),
  ]
  pairs += [(u[0][lag:], u[0][:-lag]) for lag in (16, 256, 1024)]
  for a, b in pairs:
    assert abs(np.corrcoef(a, b)[0, 1]) < 5 / n**0.5
  assert not np.array_equal(np.sort(words[0]), np.sort(words[1]))


@pytest.mark.parametrize(('n', 'k'), [(7, 3), (8, 2), (5, 5), (10, 1)])
def test_draws_are_uniform_without_replacement(n, k):
  keys = jax.random.split(jax.random.key(1), 8000)
  places = np.asarray(
    jax.jit(jax.vmap(lambda key: _selection.random_indices(key, n, k)))(keys)
  )
  assert all(len(set(row)) == k for row in places.tolist())
  share = np.bincount(places.reshape(-1), minlength=n) / 8000
  assert np.abs(share - k / n).max() <= 5 * (0.25 / 8000) ** 0.5


@pytest.mark.parametrize(
  ('n', 'k'), [(40, 1), (40, 3), (1000, 7), (1001, 31), (130, 4)]
)
def test_the_largest_of_rows_in_two_steps(n, k):
  rows = np.random.default_rng(n).normal(size=(5, n)).astype(np.float32)
  rows[1] = np.round(rows[1])  # ties
  places = np.asarray(jax.jit(lambda x: _selection.largest_of_rows(x, k))(rows))
  for row, at in zip(np.abs(rows), places, strict=True):
    assert len(set(at.tolist())) == k
    np.testing.assert_array_equal(np.sort(row[at]), np.sort(row)[-k:])
  place = int(_selection.largest_of_all(jnp.asarray(rows[0])))
  assert place == np.abs(rows[0]).argmax()


@pytest.mark.sampled
@pytest.mark.parametrize('n', [1, 31, 70, 520, 1300])
@pytest.mark.parametrize('block', [16, 100, 256, 512, 10**6])
def test_reductions_of_blocks(n, block):
  x = np.random.default_rng(n).uniform(size=n).astype(np.float32)
  parts = [x[i : i + block] for i in range(0, n, block)]
  largest = _bits.reduce_blocks(jnp.asarray(x), block, jnp.maximum)
  assert largest.tolist() == [part.max() for part in parts]
  sums = _bits.reduce_blocks(jnp.asarray(x), block, jnp.add)
  np.testing.assert_allclose(
    sums, [part.sum(dtype=np.float64) for part in parts], rtol=1e-5
  )


@pytest.mark.parametrize('fraction', [0.25, 0.0625])
def test_random_k_draws_pieces_of_rows_of_a_large_matrix(fraction):
  """Rows of 256 entries, or pieces of 128 of them; each entry is drawn equally often."""
  x = np.random.default_rng(9).normal(size=(24, 256)).astype(np.float32)
  unbiased = compressors.random_k(fraction, unbiased=True)
  keys = jax.random.split(jax.random.key(5), 2000)
  draw = jax.jit(jax.vmap(lambda key: through(unbiased, key, jnp.asarray(x))))
  drawn = np.asarray(draw(keys))
  is_drawn = drawn != 0
  np.testing.assert_allclose(
    drawn[is_drawn] * fraction, np.broadcast_to(x, drawn.shape)[is_drawn], 1e-6
  )
  assert (is_drawn.sum((1, 2)) == fraction * x.size).all()
  share = is_drawn.mean(0)
  assert np.abs(share - fraction).max() < 5 * (fraction / 2000) ** 0.5
  # The halves of a row are drawn together only if whole rows are.
  halves = is_drawn[:, :, ::128]
  assert (halves[..., 0] == halves[..., 1]).all() == (fraction == 0.25)


def test_marked_places_fill_the_slots():
  marks = np.random.default_rng(0).uniform(size=1000) < 0.1
  where = set(np.flatnonzero(marks).tolist())
  for seed in range(5):
    for slots in (10, len(where), 200):
      places, filled = jax.jit(_selection.marked_indices, static_argnums=1)(
        jnp.asarray(marks), slots, jax.random.key(seed)
      )
      found = np.asarray(places)[np.asarray(filled)].tolist()
      assert len(found) == len(set(found)) == min(slots, len(where))
      assert set(found) <= where


@pytest.mark.parametrize(
  ('size', 'ranks'), [(3, 5), (128, 40), (129, 60), (20_000, 17_000)]
)
def test_the_places_of_ranks_are_those_of_a_repeated_range(size, ranks):
  """The second function runs on TPU; the last ranks need more than one part."""
  counts = np.random.default_rng(size).poisson(1.0, size).astype(np.int32)
  expected = np.repeat(np.arange(size), counts)[:ranks]
  within = np.concatenate([np.arange(count) for count in counts])[:ranks]
  for find in (_selection.place_of_ranks, _selection.place_in_tree):
    place, rank = jax.device_get(jax.jit(find, static_argnums=1)(counts, ranks))
    assert place.shape == rank.shape == (ranks,)
    assert 0 <= place.min() <= place.max() < size
    np.testing.assert_array_equal(place[: len(expected)], expected)
    np.testing.assert_array_equal(rank[: len(expected)], within)


@pytest.mark.slow
def test_the_kth_largest_number():
  x = np.random.default_rng(0).integers(0, 2**31 - 1, 50, np.int32)
  x[:5] = x[5]  # ties
  x[6:9] = [0, 2**31 - 1, 0]
  found = [int(_selection.kth_largest(jnp.asarray(x), k)) for k in range(1, 51)]
  assert found == np.sort(x)[::-1].tolist()


@pytest.mark.slow
def test_draws_by_importance_send_large_entries_always_and_zeros_never():
  x = np.zeros(100, np.float32)
  x[:50] = 0.01
  x[7] = -9.0
  sampling = compressors.importance_sampling(k=11)
  for seed in range(20):
    y = np.asarray(through(sampling, jax.random.key(seed), jnp.asarray(x)))
    assert y[7] == -9
    assert 10 <= np.count_nonzero(y) <= 11
    assert not y[50:].any()


@pytest.mark.parametrize('n', [1, 1000, 3000])
@pytest.mark.parametrize('bits', [1, 2, 4])
def test_words_are_packed_by_a_product_as_by_a_sum(n, bits):
  """TPU computes the product, everybody else the sum."""
  words = np.random.default_rng(n).integers(0, 2**bits, n).astype(np.uint8)

  @jax.jit
  def both_ways(words):
    packed = _bits.pack(words, bits)
    unpacked = [
      f(packed, bits, n) for f in (_bits.unpack, _bits.unpack_by_product)
    ]
    return packed, _bits.pack_by_product(words, bits), unpacked

  packed, by_product, unpacked = both_ways(words)
  np.testing.assert_array_equal(by_product, packed)
  np.testing.assert_array_equal(unpacked, [words, words])

"""`muon_adamw`: its Newton-Schulz, its devices, and what it says of its leaves."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, collectives, runtime, transforms
from jax_dsgd._internal import devices, matrices
from jax_dsgd.transforms._gradients import newton_schulz
from tests import rounding

RNG = np.random.default_rng


def normal(shapes, seed=0):
  rng = RNG(seed)
  return {k: rng.normal(size=x).astype('f') for k, x in shapes.items()}


def first_step(tx, x):
  return jax.jit(lambda x: tx.update(x, tx.init(x), x)[0])(x)


def spectra(rows, columns):
  """Matrices of full rank, of decaying spectra, of low rank, and zeros."""
  u, s, v = np.linalg.svd(RNG(0).normal(size=(rows, columns)), False)
  i = np.arange(1.0, len(s) + 1)
  values = [s, 1 / i, 1 / i**2, i <= 4, i <= 1, 0 * i]
  stack = [(u * x) @ v for x in values] + [np.ones((rows, columns))]
  return np.array(stack, np.float32)


def by_svd(x):
  u, s, v = np.linalg.svd(x.astype(np.float64), False)
  s /= np.linalg.norm(s, axis=-1, keepdims=True) + 1e-8
  for _ in range(5):
    s = 3.4445 * s - 4.7750 * s**3 + 2.0315 * s**5
  return (u * s[:, None]) @ v


@pytest.mark.parametrize('platform', ['cpu', 'tpu'])
@pytest.mark.parametrize('shape', [(16, 20), (16, 64), (64, 16)])
def test_each_singular_value_follows_the_polynomial(
  shape, platform, monkeypatch
):
  monkeypatch.setattr(devices, 'platform', lambda: platform)
  x = spectra(*shape)
  (found,) = jax.jit(lambda x: newton_schulz.orthonormalize([x]))(x)
  np.testing.assert_allclose(found, by_svd(x), atol=1e-4)


@pytest.mark.parametrize('platform', ['gpu', 'tpu', 'unknown'])
def test_rounded_products_change_an_oblong_step_little(platform, monkeypatch):
  monkeypatch.setattr(devices, 'platform', lambda: platform)
  x = spectra(48, 192)[:3]
  with rounding.tf32():
    (found,) = jax.jit(lambda x: newton_schulz.orthonormalize([x]))(x)
  errors = np.linalg.norm(found - by_svd(x), axis=(1, 2))
  # Fused steps are off by 0.02.
  assert 1e-3 < max(errors / np.linalg.norm(by_svd(x), axis=(1, 2))) < 8e-3


@pytest.mark.sampled
@pytest.mark.parametrize('scale', [1e-6, 1e6])
@pytest.mark.parametrize('shape', [(8, 32), (128, 512), (64, 64)])
def test_bfloat16_is_stable_at_every_rank(shape, scale):
  x = scale * spectra(*shape)
  run = functools.partial(newton_schulz.orthonormalize, dtype=jnp.bfloat16)
  (found,) = jax.jit(run)([x])
  # Rounding adds singular values to a matrix of low rank, but none grows beyond the others.
  assert np.linalg.norm(found, 2, axis=(1, 2)).max() < 1.3
  assert not found[5].any()
  error = np.linalg.norm((found - by_svd(x))[:2], axis=(1, 2))
  assert (error < 0.1 * np.linalg.norm(by_svd(x)[:2], axis=(1, 2))).all()


@pytest.mark.parametrize(
  'dtype', ['float32', pytest.param('complex64', marks=pytest.mark.slow)]
)
def test_steps_and_states_are_those_of_optax(dtype):
  shapes = {
    'blocks/a': (2, 6, 24),
    'blocks/b': (2, 24, 6),
    'blocks/c': (2, 6, 6),
    'blocks/scale': (2, 6),
  }
  params = normal(shapes)
  ours = transforms.muon_adamw(0.1, weight_decay=0.1)
  theirs = optax.contrib.muon(
    0.1,
    beta=0.9,
    adam_b2=0.99,
    weight_decay=0.1,
    consistent_rms=0.2,
    muon_weight_dimension_numbers=matrices.hidden(
      matrices.layout(params), None
    ).muon_dimensions,
  )
  gradients = normal({k: (3, *x) for k, x in shapes.items()}, 1)
  if dtype == 'complex64':
    params = optax.tree.cast(params, dtype)
    gradients = jax.tree.map(lambda x: x + 1j * x[::-1] ** 2, gradients)

  def run(tx):
    def step(state, x):
      return tx.update(x, state, params)[::-1]

    return jax.jit(lambda: jax.lax.scan(step, tx.init(params), gradients))()

  state, updates = run(ours)
  close = functools.partial(np.testing.assert_allclose, atol=2e-5)
  jax.tree.map(close, (state.inner_state, updates), run(theirs))


def test_equal_matrices_share_their_products():
  def products(count):
    shapes = [(8, 32), (32, 8)] * count
    stacks = [jnp.zeros(x) for x in shapes]
    return str(jax.make_jaxpr(newton_schulz.orthonormalize)(stacks)).count(
      'dot_'
    )

  assert products(1) == products(10)


SHARDED = normal(
  {
    'blocks/wide': (3, 16, 64),
    'blocks/tall': (3, 64, 16),
    'blocks/k': (3, 16, 16),
  }
)


@pytest.mark.slow
def test_each_device_of_a_worker_takes_whole_matrices():
  mesh = runtime.make_mesh(workers=2, model=4)
  workers = runtime.on_mesh(mesh, 'workers')
  tx = transforms.muon_adamw(0.1)
  with jax.set_mesh(mesh):
    rows = workers.replicate(
      SHARDED, runtime.fsdp_specs(SHARDED, mesh, 'model')
    )
    arguments = rows, workers.init(tx, rows), rows
    step = jax.jit(workers.spmd(tx.update))
    found = jax.device_get(step(*arguments)[0])
    audit = runtime.Audit.of(step.lower(*arguments), 'workers')
  for name, x in first_step(tx, SHARDED).items():
    np.testing.assert_allclose(found[name][1], x, atol=1e-5)
  assert audit.between == (0, 0)
  assert audit.inside.step < 3 * sum(x.nbytes for x in SHARDED.values())


@pytest.mark.slow
def test_leaves_with_explicit_axes_keep_their_shardings():
  tx = transforms.muon_adamw(0.1)
  expected = first_step(tx, SHARDED)
  with jax.set_mesh(jax.make_mesh((2, 4), ('data', 'model'))):
    x = jax.device_put(SHARDED, jax.P(None, 'model'))
    found = first_step(tx, x)
  for name, y in found.items():
    assert y.sharding.is_equivalent_to(x[name].sharding, 3)
    np.testing.assert_allclose(y, expected[name], atol=1e-5)


def test_a_site_spreads_the_matrices_and_a_global_jit_does_not():
  mesh = runtime.make_mesh(model=4)
  stack = jnp.zeros((4, 8, 8))
  seen = []

  def run(x):
    seen.append(str(jax.make_jaxpr(newton_schulz.orthonormalize)([x])))
    return x

  with jax.set_mesh(mesh):
    run(stack)
    collectives.cut_at_collectives(run, stack, axis_name='w', count=2)
  assert 'sharding_constraint' not in seen[0]
  assert 'sharding_constraint' in seen[-1]


@pytest.mark.parametrize(('parts', 'ends'), [(3, [4, 8]), ((4, 1, 1), [8, 10])])
def test_a_split_kernel_steps_as_its_parts_would(parts, ends):
  fused = (
    normal({'qkv': (2, 8, 12)})['qkv'] * np.logspace(-3, 0, 12)[None, None]
  )
  hidden = [('qkv', (-2, -1), parts), ('*', (-2, -1))]
  tx = transforms.muon_adamw(0.1, hidden=hidden)
  found = first_step(tx, {'qkv': fused, 'other': fused})
  tx = transforms.muon_adamw(0.1, hidden=hidden[1:])
  *pieces, whole = first_step(tx, [*np.split(fused, ends, -1), fused])
  np.testing.assert_allclose(
    found['qkv'], np.concatenate(pieces, -1), atol=1e-5
  )
  np.testing.assert_allclose(found['other'], whole, atol=1e-5)


@pytest.mark.parametrize(
  ('parts', 'message'),
  [
    (5, "split the 12 outputs of leaf 'qkv' evenly"),
    *(
      (x, 'must split a kernel by') for x in (0, 1.5, (), (1, -1), 'qkv', None)
    ),
  ],
)
def test_a_wrong_split_gets_one_line(parts, message):
  with pytest.raises(ValueError, match=message):
    tx = transforms.muon_adamw(0.1, hidden=[('qkv', (0, 1), parts)])
    tx.init({'qkv': jnp.zeros((4, 12))})


def test_muloco_takes_the_dtype():
  tx = algorithms.muloco(0.1, axis_name='w', newton_schulz_dtype='bfloat16')
  step = jax.vmap(lambda x: tx.update(x, tx.init(x), x), axis_name='w')
  assert 'bf16' in str(jax.make_jaxpr(step)(jnp.ones((2, 4, 4))))


def shapes_of(**groups):
  return {
    name: jnp.zeros(shape)
    for shape, names in zip(
      ((8, 4), (2, 8, 4), (2, 3, 8, 4)), groups.values(), strict=False
    )
    for name in names.split()
  }


@pytest.mark.parametrize(
  ('params', 'message'),
  [
    (
      shapes_of(matrices='', stacks='layers/wq', experts='layers/moe/wi'),
      "'layers/moe/wi' of shape .* are ambiguous",
    ),
    (
      shapes_of(matrices='text_embedder/block_0/w1 image/block_0/w1'),
      r"\['text_embedder/block_0/w1'\] are left out",
    ),
    (
      shapes_of(matrices='embedder/fc/kernel embedder/input_embedding'),
      r"\['embedder/fc/kernel'\] are left out",
    ),
    (
      shapes_of(matrices='tok_emb/weight fc/weight output/weight'),
      r"\['output/weight', 'tok_emb/weight'\] are taken as hidden",
    ),
  ],
)
def test_a_doubtful_choice_raises_until_the_matrices_are_named(params, message):
  with pytest.raises(ValueError, match=message):
    transforms.muon_adamw(0.1).init(params)
  transforms.muon_adamw(0.1, hidden=[('*', (-2, -1))]).init(params)


def test_the_usual_names_are_clear():
  names = (
    'tok_emb/weight output/weight embeddings/word_embeddings/embedding '
    'layer/0/output/dense/kernel layer/0/attention/output/kernel '
    'layer/0/relative_bias/embedding'
  )
  state = transforms.muon_adamw(0.1).init(shapes_of(matrices=names))
  assert len(jax.tree.leaves(state.inner_state.inner_states['muon'])) == 2 + 2


def test_the_listing_is_what_the_state_holds():
  params = shapes_of(matrices='embed/embedding head', stacks='layers/wq')
  state = transforms.muon_adamw(0.1).init(params).inner_state
  muon = state.inner_states['muon'].inner_state[0].mu
  lines = transforms.describe_muon(params).splitlines()
  assert {x.split()[0]: 'Muon on' in x for x in lines} == {
    name: isinstance(x, jax.Array) for name, x in muon.items()
  }
  params['layers/wi'] = jnp.zeros((2, 3, 8, 4))
  assert 'as its axes are ambiguous' in transforms.describe_muon(params)

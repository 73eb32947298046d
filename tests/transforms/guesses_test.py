"""What the five methods do with each kind of leaf, and the arguments that overrule them."""

import dataclasses
import pathlib
import warnings

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import compressors, ledger, runtime, topologies, transforms
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.transforms._methods import recipe
from tests.laws.methods_test import (
  AXIS,
  METHODS,
  dense,
  every_method,
  noisy,
  trace_step,
  trained,
)
from tests.laws.optimizers import as_difference
from tests.laws.optimizers_test import OPTIMIZERS, VARIANTS, exact, variant

ADAM = optax.adam(0.01)
SGD = optax.sgd(0.001, momentum=0.9)
PAIR = {'a': jnp.zeros(256), 'b': jnp.zeros(256)}


def by_leaf(**optimizers):
  return optax.partition(optimizers, lambda x: {k: k for k in x})


def mostly_noise(params, worker, step):
  noise = noisy(optax.tree.ones_like(params), worker, step)
  return jax.tree.map(lambda x: 20 * x - 1, noise)


def moved(tx, params=PAIR, steps=600):
  params, _ = trained(tx, mostly_noise, params, 8, steps)
  return jax.tree.map(lambda x: float(x.mean()), params)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_sgd_beside_adam_gets_no_gain_unless_the_user_says_so(name):
  def ratios(**options):
    found = moved(exact(name, by_leaf(a=SGD, b=ADAM), **options))
    return [found[k] / plain[k] for k in 'ab']

  plain = moved(exact(name, by_leaf(a=SGD, b=ADAM), gain=1))
  # It is a little below sqrt(8) from the start, or in rounds rises from 1 to 1.6 in 512 steps.
  gain = {'error_feedback': 2.6, 'local_steps': 1.34}[name]
  assert ratios() == pytest.approx([1, gain], rel=0.06)
  assert ratios(gain={'a': 'normalized', 'b': 3.0}) == pytest.approx(
    [gain, 3], rel=0.06
  )


@pytest.mark.slow
def test_the_vote_takes_steps_as_long_as_those_of_dense_sgd():
  def length(tx):
    before, after = (
      trained(tx, mostly_noise, PAIR, 8, n)[0]['a'] for n in (50, 51)
    )
    return float(jnp.linalg.norm((after - before)[0]))

  vote = length(METHODS['sign_momentum'](SGD))
  assert vote / length(dense(SGD)) == pytest.approx(
    1, abs=0.4
  )  # A worker's own has 2.4.


def test_the_vote_keeps_the_rates_of_scanned_layers():
  factors = 0.5 ** np.arange(8, dtype=np.float32)
  by_layer = optax.stateless(lambda u, _: u * factors[:, None, None])
  tx = METHODS['sign_momentum'](optax.chain(ADAM, by_layer))
  params, _ = trained(tx, noisy, jnp.full((8, 4, 4), -20.0), 4, 20)
  np.testing.assert_allclose(
    params[0].mean((1, 2)) + 20, 0.2 * factors, rtol=0.05
  )


def test_the_vote_refuses_a_rate_per_entry():
  by_entry = optax.stateless(
    lambda u, _: u * np.linspace(0, 1, 256, dtype='f4')
  )
  with pytest.raises(ValueError, match='factor per entry'):
    trace_step(
      METHODS['sign_momentum'](optax.chain(ADAM, by_entry)), PAIR['a'], 2
    )


@pytest.mark.sampled
@pytest.mark.parametrize('name', VARIANTS)
def test_a_frozen_leaf_changes_neither_the_steps_nor_the_bytes(name):
  """Alone, the trained leaf is the only one that is sent and sampled."""
  frozen = by_leaf(a=optax.set_to_zero(), b=optax.adamw(0.01))
  start = {'a': jnp.full((64, 64), 0.3, jnp.bfloat16), 'b': PAIR['b']}
  both, state = trained(variant(name, frozen), noisy, start, 4, 24)
  alone, expected = trained(
    variant(name, optax.adamw(0.01)), noisy, {'b': PAIR['b']}, 4, 24
  )
  np.testing.assert_allclose(both['b'], alone['b'], atol=1e-5)
  np.testing.assert_array_equal(both['a'][0], start['a'])
  np.testing.assert_array_equal(
    ledger.bytes_sent(state), ledger.bytes_sent(expected)
  )


def test_a_learning_rate_that_starts_at_zero_freezes_nothing():
  for rate in (optax.linear_schedule(0.0, 1.0, 9), 0.0):
    tx = optax.inject_hyperparams(optax.adam)(rate)
    assert 'frozen' not in transforms.describe_optimizer(tx, PAIR)


def audit_of(method, params):
  workers = runtime.on_mesh(runtime.make_mesh(workers=4), AXIS)
  tx = workers.wrap_optimizer(method)

  def step(params, state, batch):
    grads = jax.grad(lambda x: jnp.mean((batch @ x['a'] @ x['b']) ** 2))(params)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  state = jax.eval_shape(tx.init, params)
  return dsgd.audit(
    jax.jit(workers.wrap_step(step)), params, state, jnp.ones((4, 512))
  )


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'is_inside'),
  [('error_feedback', True), ('gossip', True), ('local_steps', False)],
)
def test_audit_neither_finds_nor_counts_a_frozen_base(name, is_inside, capsys):
  if is_inside:
    tx = METHODS[name](by_leaf(a=optax.set_to_zero(), b=optax.adamw(0.01)))
  else:
    tx = by_leaf(a=optax.set_to_zero(), b=METHODS[name](optax.adamw(0.01)))
  report = audit_of(tx, {'a': jnp.ones((512, 512)), 'b': jnp.ones((512, 8))})
  assert report.dense == 1.5 * 4 * 512 * 8
  assert report.between.step < report.dense / 10
  assert report.between.round <= report.dense / (1 if name == 'gossip' else 10)
  counts = (
    f'{1 + is_inside} ({is_inside:d} frozen, 1 normalized, 1 decayed, 0 Muon)'
  )
  assert f'Leaves of the method: {counts}' in capsys.readouterr().out


@pytest.mark.sampled
@every_method
def test_a_plateau_schedule_sees_the_global_loss_under_one_jit(name):
  plateau = optax.contrib.reduce_on_plateau(0.5, patience=2)
  workers = runtime.emulate(4)
  tx = workers.wrap_optimizer(
    METHODS[name](optax.chain(optax.adamw(0.0), plateau))
  )

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    loss, grads = jax.value_and_grad(
      lambda x: jnp.mean((x[None] - batch) ** 2)
    )(params)
    updates, state = tx.update(grads, state, params, value=loss)
    return params + updates, state

  params = jnp.zeros(4)
  state, expected = tx.init(params), plateau.init(params)
  update = jax.jit(plateau.update)
  for batch in np.float32(np.random.default_rng(0).normal(size=(12, 8, 4))):
    params, state = step(params, state, batch)
    _, expected = update(params, expected, value=np.mean(batch**2))
  assert expected.scale < 1
  np.testing.assert_array_equal(optax.tree.get(state, 'scale'), expected.scale)


MATRIX = {'kernel': jnp.zeros((8, 8))}


def newton_schulz(x):
  x /= jnp.linalg.norm(x) + 1e-7
  return 1.5 * x - 0.5 * x @ x.T @ x


def polar_factor(x):
  left, _, right = jnp.linalg.svd(x, full_matrices=False)
  return left @ right


def after_momentum(function):
  return optax.chain(
    optax.trace(0.9),
    optax.stateless_with_tree_map(function),
    optax.scale(-0.01),
  )


def words_of(optimizer):
  return (
    transforms.describe_optimizer(optimizer, MATRIX['kernel'])
    .splitlines()[1]
    .split(maxsplit=3)
  )


@pytest.mark.parametrize('orthogonalize', [newton_schulz, polar_factor])
def test_any_muon_is_listed_and_local_steps_asks_for_its_settings(
  orthogonalize,
):
  muon = after_momentum(lambda u, _: orthogonalize(u))
  assert words_of(muon) == ['normalized', 'yes', 'yes', 'none']
  with pytest.raises(ValueError, match="outer='muon'"):
    trace_step(METHODS['local_steps'](muon), MATRIX, 2)
  trace_step(METHODS['local_steps'](muon, outer='other'), MATRIX, 2)


def test_a_fitted_preconditioner_is_neither_linear_nor_muon():
  def update(grads, factor, params):
    gram = (factor @ grads) @ (factor @ grads).T
    factor -= 0.1 * (gram - jnp.eye(8)) @ factor / jnp.linalg.norm(gram)
    return -0.01 * factor.T @ factor @ grads, factor

  whitening = optax.GradientTransformation(lambda _: jnp.eye(8), update)
  assert words_of(whitening)[::2] == ['unknown', 'no']
  grafted = optax.chain(whitening, optax.contrib.normalize())
  assert words_of(grafted)[::2] == ['normalized', 'no']


def by_entry(function):
  return optax.stateless_with_tree_map(lambda u, _: function(u))


@pytest.mark.parametrize(
  'rank',
  [jnp.argsort, jnp.argmax, jnp.argmin, lambda x: jax.lax.top_k(x, 2)[1]],
)
def test_an_index_changes_no_length(rank):
  pick = by_entry(lambda u: u + u.ravel()[rank(u[0] ** 2)].sum())
  assert words_of(optax.chain(pick, ADAM))[0] == 'normalized'
  assert words_of(optax.chain(pick, SGD))[0] == 'linear'


def test_only_a_normalization_cancels_an_unknown_factor():
  factor = by_entry(lambda u: u * jnp.tanh(jnp.linalg.norm(u)))
  for optimizer in (ADAM, optax.lion(0.01), optax.adagrad(0.1)):
    assert words_of(optax.chain(factor, optimizer))[0] == 'normalized'
  assert words_of(optax.chain(factor, SGD))[0] == 'unknown'
  for function in (
    lambda u: jnp.sign(u) * jnp.tanh(jnp.linalg.norm(u)),
    lambda u: u * jnp.tanh(jnp.linalg.norm(u)) / abs(u),
  ):
    for front in (optax.identity(), factor):
      assert words_of(optax.chain(front, by_entry(function)))[0] == 'unknown'


@pytest.mark.parametrize(
  'averages',
  [
    [optax.ema(0.9)],
    [optax.ema(0.99, debias=False)],
    [optax.ema(0.5), optax.trace(0.5, nesterov=True)],
  ],
)
def test_a_decay_is_found_after_a_moving_average(averages):
  """Without a gradient, the whole update is the decay, and the gain has nothing to multiply."""
  tx = optax.chain(optax.adamw(0.1, weight_decay=0.5), *averages)
  x = jnp.ones(2)

  @jax.jit
  def step(state):
    return TracedOptimizer(tx, 0 * x, state, x, {}).step()

  state = tx.init(x)
  for i in range(30):
    found = step(state)
    state = found.state
    if len(averages) == 1 or i == 29:
      np.testing.assert_allclose(found.decay, found.updates, rtol=1e-4)


@pytest.mark.parametrize('name', ['novograd', 'tanh'])
def test_no_refusal_advises_a_constant_gain(name):
  """With it, a normalized step is too short, and a saturated one is biased."""
  with pytest.raises(ValueError, match='use quantized_all_reduce') as error:
    trace_step(METHODS['error_feedback'](OPTIMIZERS[name]), PAIR, 2)
  assert 'gain=1' not in str(error.value)


@pytest.mark.parametrize('name', ['adam', 'adamw', 'sgd_l2'])
def test_new_minus_old_parameters_are_a_step_unless_they_are_projected(name):
  tx = OPTIMIZERS[name]
  assert words_of(as_difference(tx)) == words_of(tx)
  for kind in ('l2_ball', 'l2_sphere', 'non_negative', 'simplex'):
    project = getattr(optax.projections, f'projection_{kind}')
    assert words_of(as_difference(tx, project))[3] == 'sets the parameters'


@pytest.mark.slow
def test_local_steps_takes_ones_own_muon_for_muon_if_told():
  muon = optax.contrib.muon(0.01)

  def update(updates, state, params):
    structure = jax.tree.structure(muon.init(params))
    updates, state = muon.update(updates, structure.unflatten(state), params)
    return updates, jax.tree.leaves(state)

  own = optax.GradientTransformation(
    lambda x: jax.tree.leaves(muon.init(x)), update
  )
  expected, told, untold, other = (
    trained(METHODS['local_steps'](tx, outer=outer), noisy, MATRIX, 4, 24)[0][
      'kernel'
    ]
    for tx, outer in (
      (muon, 'auto'),
      (own, 'muon'),
      (own, 'other'),
      (muon, 'other'),
    )
  )
  np.testing.assert_allclose(told, expected, atol=1e-5)
  np.testing.assert_allclose(untold, other, atol=1e-5)
  assert np.abs(told - untold).max() > 0.01


@pytest.mark.slow
def test_local_steps_with_an_outer_optimizer_and_no_compression_is_diloco():
  outer = optax.sgd(0.7, momentum=0.9, nesterov=True)
  lion = optax.lion(
    0.01
  )  # It has no second moment, which the method would share.
  diloco = transforms.local_steps(lion, dense(outer), 8)
  params, expected = (
    trained(tx, noisy, PAIR['a'], 4, 24)[0]
    for tx in (exact('local_steps', lion, outer=outer), diloco)
  )
  np.testing.assert_allclose(params, expected, atol=1e-5)


@pytest.mark.parametrize(
  'topology',
  [topologies.complete, topologies.complete(4)],
  ids=['function', 'graph'],
)
@pytest.mark.sampled
def test_gossip_on_the_complete_graph_without_compression_is_dense_sgd(
  topology,
):
  tx = exact('gossip', SGD, topology=topology)
  params, expected = (
    trained(x, noisy, PAIR['a'], 4, 10)[0] for x in (tx, dense(SGD))
  )
  np.testing.assert_allclose(params, expected, atol=1e-6)


@pytest.mark.parametrize(
  ('name', 'options', 'message'),
  [
    ('error_feedback', {'gain': 'normalised'}, "gain must be .*'normalized'"),
    ('sign_momentum', {'gain': 0}, 'gain must be a number'),
    ('compression', {'gain': {'c': 1.0}}, 'gain must be a prefix'),
    ('gossip', {'gain': lambda params: None}, 'gain must be a number'),
    ('local_steps', {'outer': 0.7}, 'outer must be'),
    ('local_steps', {'outer': 'Muon'}, "outer must be .*'muon'"),
    (
      'gossip',
      {'topology': topologies.exponential},
      'topology must be undirected',
    ),
    ('gossip', {'topology': topologies.ring(3)}, 'must have 8 workers, got 3'),
    ('gossip', {'topology': 'ring'}, 'topology must be'),
    (
      'error_feedback',
      {'compressor': compressors.top_k},
      'compressor must be a compressor',
    ),
  ],
)
def test_a_wrong_argument_gets_one_line(name, options, message):
  with pytest.raises(ValueError, match=message):
    trace_step(METHODS[name](ADAM, **options), PAIR, 8)


def test_a_sparsifier_warns_where_it_may_diverge():
  METHODS['compression'](ADAM, compressor=compressors.top_k(0.1))
  METHODS['gossip'](ADAM, compressor=compressors.scaled_blocks(2))
  with pytest.warns(UserWarning, match='pass it to compression'):
    METHODS['gossip'](ADAM, compressor=compressors.top_k(0.1))


@pytest.mark.slow
def test_an_experiment_varies_a_constant():
  """With a limit of 1, the scale of signs is the mean magnitude, which is 1 / 4 here."""

  def first_step(tx):
    gradient = -np.float32(np.arange(256) % 4 == 0)
    return trained(tx, lambda *_: gradient, PAIR['a'], 4, 1)[0][0, 0]

  with recipe.varied(sign_scale=1.0):
    varied = METHODS['error_feedback'](optax.adam(1.0))
  usual = METHODS['error_feedback'](optax.adam(1.0))
  assert first_step(varied) < 0.3 < 0.8 < first_step(usual)
  assert recipe.current.get() == recipe.DEFAULT


def test_the_methods_read_every_constant():
  folder = pathlib.Path(recipe.__file__).parent
  source = ''.join(x.read_text() for x in folder.glob('*.py'))
  assert not [
    x.name
    for x in dataclasses.fields(recipe.Recipe)
    if f'.{x.name}' not in source
  ]


@pytest.mark.parametrize('name', ['error_feedback', 'quantized_all_reduce'])
def test_multi_steps_inside_a_method_warns_and_the_advice_sends_less(name):
  workers, x = dsgd.runtime.emulate(2), jnp.ones((2, 8))

  def method(optimizer):
    return getattr(dsgd, name)(optimizer, axis_name='workers')

  def sent(tx):
    state, update = workers.init(tx, x), workers.spmd(tx.update)
    for _ in range(3):
      _, state = update(x, state, x)
    return dsgd.ledger.bytes_sent(state)[0]

  adam = optax.adam(0.1)
  with pytest.warns(UserWarning, match='accumulate'):
    inside = sent(method(optax.MultiSteps(adam, 3)))
  with warnings.catch_warnings(action='error'):
    assert inside == 3 * sent(dsgd.transforms.accumulate(method(adam), 3))
    assert inside == sent(method(optax.MultiSteps(adam, 1)))

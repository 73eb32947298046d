"""Asynchronous methods on replayed traces: what their papers claim, and where they do not win."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, clusters, servers, transforms
from jax_dsgd import simulation as sim

# The four speeds of asynchronous local SGD, and one quadratic per shard of
# data.
FOUR = clusters.Cluster(
  'toy', tuple(map(clusters.constant, (0.58, 0.75, 1.51, 3.33)))
)
RNG = np.random.default_rng(0)
CURVES, CENTERS = RNG.uniform(0.5, 1.5, (4, 8)), RNG.normal(size=(4, 8))
BEST = (CURVES * CENTERS).sum(axis=0) / CURVES.sum(axis=0)
SGD = optax.sgd(0.005)


def loss(x):
  return 0.5 * (CURVES * (x[..., None, :] - CENTERS) ** 2).sum(-1).mean(-1)


def noisy(x, work):
  key = jax.random.fold_in(
    jax.random.fold_in(jax.random.key(0), work.shard), work.count
  )
  curves, centers = jnp.asarray(CURVES, x.dtype), jnp.asarray(CENTERS, x.dtype)
  return curves[work.shard] * (
    x - centers[work.shard]
  ) + 0.3 * jax.random.normal(key, x.shape)


def local_updates(until=800.0, **options):
  return sim.simulate_events(
    FOUR, sim.dynamic_local_updates(50, **options), until=until
  )


def histories(trace, method, rates=(0.7, 0.07)):
  """Server parameters after each event, for each outer rate: [rates, E, 8]."""

  def history(rate):
    def record(x):
      return x

    return sim.replay_events(
      trace, method(rate), noisy, jnp.full(8, 3.0), record=record
    ).history

  return np.asarray(jax.vmap(history)(jnp.array(rates)), float)


def excess(history):
  return (loss(history) - loss(BEST))[..., -10:].mean(-1)


def nesterov(rate, *before):
  """The naive server: momentum at every push, whose weight is sqrt(K) / K."""
  outer = optax.chain(
    *before, optax.scale(0.5), optax.sgd(rate, momentum=0.9, nesterov=True)
  )
  return servers.ParameterServer(SGD, outer)


def delayed(rate):
  return servers.async_local_sgd(SGD, 4, outer_rate=rate)


@pytest.mark.slow
def test_delayed_nesterov_with_fewer_steps_of_the_slow_is_flat_in_the_rate():
  free, fewer = local_updates(least=50), local_updates()
  assert fewer.pushes.sum() > 1.5 * free.pushes.sum()
  naive, dn, both = (
    excess(histories(trace, method))
    for trace, method in ((free, nesterov), (free, delayed), (fewer, delayed))
  )
  first = loss(np.full(8, 3.0)) - loss(BEST)
  # Naive momentum diverges, unless its rate is ten times smaller.
  assert naive[0] > first and naive[1] < 0.01 * first
  assert dn[0] < 0.2 * first and dn[0] < naive[0] / 5
  assert (both < 0.03 * first).all() and (both < dn).all()

  # The unflattering half: without momentum the large rate does better still.
  def plain(rate):
    return servers.ParameterServer(SGD, optax.sgd(rate / 4))

  assert excess(histories(free, plain, (0.7,)))[0] < both.min() * 2


def test_pinned_shards_bias_every_form():
  """Distance from the optimum in the long run, with shard sampling and without."""
  for method in (nesterov, delayed):
    away = []
    for pinned in (False, True):
      history = histories(
        local_updates(3200.0, pinned=pinned), method, (0.07,)
      )[0]
      away.append(np.linalg.norm(history[-150:].mean(axis=0) - BEST))
    assert away[1] > 3 * away[0]


@pytest.mark.parametrize(
  'method',
  [
    lambda rate: servers.fed_buff(
      SGD, 4, outer=optax.sgd(rate, momentum=0.9, nesterov=True)
    ),
    lambda rate: nesterov(rate, transforms.discount_staleness(0.5)),
    lambda rate: nesterov(rate, transforms.compensate_delay(0.1)),
  ],
  ids=['buffered', 'polynomial', 'delay-compensated'],
)
def test_the_baselines_solve_with_a_small_rate(method):
  first = loss(np.full(8, 3.0)) - loss(BEST)
  assert (
    excess(histories(local_updates(least=50), method, (0.07,)))[0]
    < 0.05 * first
  )


# Proximal methods: lasso plus ridge on forty samples.
FEATURES = RNG.normal(size=(40, 6))
TARGETS = FEATURES @ np.array(
  [1.0, -2.0, 0.5, 0.0, 0.0, 0.0]
) + 0.3 * RNG.normal(size=40)
L1, RIDGE = 0.1, 0.5


def soft(x, rate):
  x = x / (1 + rate * RIDGE)
  return jnp.sign(x) * jnp.maximum(
    jnp.abs(x) - rate * L1 / (1 + rate * RIDGE), 0
  )


def shrink(x, rate):
  return x / (1 + rate * RIDGE)


def objective(x, l1=L1):
  residual = x @ FEATURES.T - TARGETS
  ridge, lasso = (x**2).sum(-1), np.abs(x).sum(-1)
  return 0.5 * (residual**2).mean(-1) + 0.5 * RIDGE * ridge + l1 * lasso


def optimum(l1):
  x = np.zeros(6)
  for _ in range(3000):
    x = x - 0.2 * FEATURES.T @ (FEATURES @ x - TARGETS) / 40
    x = np.sign(x) * np.maximum(np.abs(x) - 0.2 * l1, 0) / (1 + 0.2 * RIDGE)
  return x


def sample(x, work):
  """The gradient of one sample, drawn anew by every worker at every step."""
  key = jax.random.fold_in(
    jax.random.fold_in(jax.random.key(1), work.shard), work.count
  )
  i = jax.random.randint(key, (), 0, 40)
  a = jnp.asarray(FEATURES, x.dtype)[i]
  return a * (a @ x - jnp.asarray(TARGETS, x.dtype)[i])


def full(x):
  features = jnp.asarray(FEATURES, x.dtype)
  return features.T @ (features @ x - jnp.asarray(TARGETS, x.dtype)) / 40


def taking_turns(workers, pushes):
  """Equal workers: every gradient is W - 1 updates old, after the first round."""
  trace = sim.simulate_events(
    clusters.uniform(workers), sim.asp(), events=workers + pushes
  )
  assert set(trace.staleness[2 * workers :].tolist()) == {workers - 1}
  return trace


@functools.cache
def gaps(method, workers, pushes=2000):
  """Excess objective after each push, mean of four seeds of a diminishing rate."""

  def rate(count, per):
    return 0.05 / (1 + 0.01 * per * count)

  if method == 'dap':
    server = servers.dap_sgd(lambda count: rate(count, workers), soft)
  else:
    server = servers.tap_sgd(lambda count: rate(count, 1), soft)
  trace = taking_turns(workers, pushes)

  def history(seed):
    def drawn(x, work):
      return sample(x, work._replace(shard=work.shard + 100 * seed))

    return sim.replay_events(
      trace, server, drawn, jnp.zeros(6), record=lambda x: x
    ).history

  models = np.asarray(jax.vmap(history)(jnp.arange(4)), float)
  return (objective(models) - objective(optimum(L1))).mean(axis=0)[workers:]


@pytest.mark.slow
def test_decoupling_costs_nothing_an_update():
  """The same method without delay; with a delay of 16 some 10 % apart."""
  np.testing.assert_allclose(
    gaps('dap', 1), gaps('tap', 1), rtol=1e-2, atol=1e-6
  )
  dap, tap = (gaps(name, 17)[-500:].mean() for name in ('dap', 'tap'))
  assert dap == pytest.approx(tap, rel=0.15)


def test_the_gap_falls_as_log_t_over_t():
  """gap * T grows with log T, and no faster, at a delay of 16."""
  gap = gaps('dap', 17)
  at = [gap[t - 100 : t].mean() * t for t in (500, 1000, 2000)]
  assert max(at) < 2 * min(at)


def svrg(workers, prox, pushes, rate=0.05):
  with jax.enable_x64(True):
    server = servers.dap_sgd(
      rate, prox, estimator=transforms.reduce_variance(full, 20)
    )
    done = sim.replay_events(
      taking_turns(workers, pushes),
      server,
      sample,
      jnp.zeros(6),
      record=lambda x: x,
    )
    return np.asarray(done.history)


@pytest.mark.slow
def test_variance_reduction_is_linear_for_a_smooth_term_and_a_constant_rate_stalls():
  best = optimum(0.0)
  for workers in (1, 5):
    error = np.abs(svrg(workers, shrink, 4000)[[1000, 2000, -1]] - best).max(
      axis=1
    )
    assert error[-1] < 1e-12 and error[1] < 1e-3 * max(error[0], 1e-9)
  stalls = sim.replay_events(
    taking_turns(5, 4000),
    servers.dap_sgd(0.05, shrink),
    sample,
    jnp.zeros(6),
    record=lambda x: x,
  )
  error = np.abs(np.asarray(stalls.history)[-1000:] - best).max(axis=1)
  assert error.mean() > 1e-2


@pytest.mark.slow
def test_variance_reduction_on_the_lasso_has_a_floor_with_delay_that_falls_with_the_rate():
  """Linear without delay only: zeroing entries with a constant delay keeps it from the optimum."""
  best = optimum(L1)

  def error(*run):
    return np.abs(svrg(*run)[-200:] - best).max()

  assert error(1, soft, 2000) < 1e-12
  high, low = (error(5, soft, 5000, rate) for rate in (0.05, 0.0125))
  assert 1e-3 < low < high / 3


def test_a_zeroing_prox_with_delay_cycles_forever():
  """f = 0, h = |x|: an entry at zero obeys x+ = x - x_then, an integrator with delay."""
  rate, ends = 2.0**-4, {}

  def size(x, rate):
    return jnp.sign(x) * jnp.maximum(jnp.abs(x) - rate, 0)

  for workers in (1, 3, 5):
    done = sim.replay_events(
      taking_turns(workers, 600),
      servers.dap_sgd(rate, size),
      lambda x, work: jnp.zeros_like(x),
      jnp.float32(1.0),
      record=lambda x: x,
    )
    last = np.asarray(done.history)[-100:]
    ends[workers - 1] = np.abs(last).max() / rate
  assert ends == {0: 0, 2: 2, 4: 4}


@pytest.mark.slow
def test_sparse_both_ways_ends_where_dense_does():
  """Sends a tenth of the values each way for a third more error: 0.28 and 0.21, all noise."""
  rng = np.random.default_rng(5)
  centers = rng.normal(size=(4, 40))

  def gradient(x, work):
    key = jax.random.fold_in(
      jax.random.fold_in(jax.random.key(2), work.shard), work.count
    )
    b = jnp.asarray(centers, x.dtype)[work.shard]
    return x - b + 0.5 * jax.random.normal(key, x.shape)

  trace = sim.simulate_events(
    clusters.uniform(4, law=clusters.log_normal(1.0, 0.3)),
    sim.asp(),
    events=6000,
  )
  errors, nbytes = [], []
  for fraction in (0.1, 1.0):
    method = servers.dgs(0.002, fraction, momentum=0.7)
    done = sim.replay_events(
      trace, method, gradient, jnp.zeros(40), record=lambda x: x
    )
    end = np.asarray(done.history)[-1500:]
    errors.append(np.sqrt(((end - centers.mean(0)) ** 2).sum(-1)).mean())
    nbytes.append((done.push_bytes, done.answer_bytes))
  assert errors[0] < 1.5 * errors[1] and errors[1] < 1
  assert nbytes == [(24, 24), (160, 160)]


def pushes(method, staleness):
  """The server's updates for pushes of 1."""
  x = jnp.zeros(())
  state = method.outer.init(x)
  updates = []
  for late in staleness:
    control = transforms.Control(staleness=jnp.array(late))
    outer = optax.with_extra_args_support(method.outer)
    update, state = outer.update(jnp.ones(()), state, x, control=control)
    updates.append(float(update))
  return updates


def test_the_outer_rate_may_be_a_schedule():
  method = servers.async_local_sgd(
    SGD, 2, outer_rate=lambda count: 0.5**count, momentum=0.0
  )
  assert pushes(method, [0, 0, 0]) == [-0.5, -0.25, -0.125]


def test_the_optimizer_behind_a_buffer_sees_control():
  outer = optax.chain(transforms.discount_staleness(1.0), optax.scale(-1.0))
  assert pushes(servers.fed_buff(SGD, 2, outer=outer), [0, 3]) == [0, -0.25]


@pytest.mark.parametrize('grace, sigma', [(0, 0.05), (5, 0.05), (50, 0)])
def test_on_equal_machines_a_grace_period_makes_it_diloco(grace, sigma):
  inner, period, rounds = optax.adamw(0.01), 10, 8
  centers = jnp.asarray(CENTERS, jnp.float32)
  tx = algorithms.diloco(inner, period, axis_name='workers')

  def diloco(center):
    def step(row, _):
      updates, state = tx.update(row[0] - center, row[1], row[0])
      return (row[0] + updates, state), None

    x = jnp.zeros(8)
    return jax.lax.scan(step, (x, tx.init(x)), length=period * rounds)[0][0]

  expected = jax.vmap(diloco, axis_name='workers')(centers)[0]
  cluster = clusters.uniform(4, law=clusters.log_normal(1.0, sigma))
  policy = sim.dynamic_local_updates(period, least=period, grace=grace)
  trace = sim.simulate_events(cluster, policy, events=12 * rounds)
  done = sim.replay_events(
    trace,
    servers.async_local_sgd(inner, 4),
    lambda x, work: x - centers[work.shard],
    jnp.zeros(8),
    record=lambda x: x,
  )
  last = done.history[np.flatnonzero(trace.pushes)[4 * rounds - 1]]
  difference = np.abs(last - expected).max()
  assert difference < 1e-6 if grace else difference > 0.01

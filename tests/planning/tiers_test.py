"""DTFL's scheduler against all assignments, and on the profile of its public code."""

import itertools

import numpy as np
import pytest

from jax_dsgd import clusters, planning, simulation

# ResNet-56 in six tiers: seconds per batch of 100, and outputs of 25, 12.5 and
# 6.25 MiB.
CLIENT = np.array([0.019, 0.037, 0.060, 0.065, 0.118, 0.160])
SERVER = np.array([0.133, 0.105, 0.098, 0.063, 0.026, 0.005])
NBYTES = 2**20 * np.array([25, 25, 12.5, 12.5, 6.25, 6.25])
# Five kinds of clients.
SLOWDOWN = np.array([16, 20, 34, 130, 250]) / 14.5
SPEED = np.array([100, 30, 30, 30, 10])
MEGABITS = 1e6 / 8


def plan(bandwidth):
  return planning.plan_tiers(
    CLIENT,
    SERVER,
    NBYTES,
    slowdown=SLOWDOWN,
    bandwidth=bandwidth,
    batches=50,
  )


@pytest.mark.parametrize(
  ('unit', 'seconds', 'tiers'),
  [(MEGABITS, 363.9, [6, 6, 6, 6, 5]), (2**20, 114.2, [6, 6, 6, 6, 3])],
  ids=['Mbit/s', 'MiB/s'],
)
def test_the_round_of_the_paper(unit, seconds, tiers):
  result = plan(SPEED * unit)
  assert result.seconds == pytest.approx(seconds, abs=0.05)
  assert result.tiers.tolist() == tiers


def test_a_larger_part_is_not_always_slower():
  """All clients in one tier; and the simulator's rounds take what the planner says."""
  expected = [1065.0, 1080.5, 576.0, 580.3, 363.9, 400.1]
  by_tier = plan(SPEED * MEGABITS).by_tier.max(axis=0)
  np.testing.assert_allclose(by_tier, expected, atol=0.05)

  cluster = clusters.Cluster(
    'five kinds',
    tuple(clusters.constant(factor) for factor in SLOWDOWN),
    server_bandwidth=SPEED * MEGABITS,
  )

  def simulated(tier):
    policy = simulation.dynamic_tiers(CLIENT, SERVER, NBYTES, tier=tier)
    return simulation.simulate_rounds(cluster, policy.with_steps(50), rounds=2)

  for tier, seconds in enumerate(by_tier, start=1):
    trace = simulated(tier)
    assert (trace.tier == tier).all()
    np.testing.assert_allclose(trace.seconds, [seconds, 2 * seconds])
  trace = simulated(None)
  assert trace.tier.tolist() == [[6, 6, 6, 6, 5]] * 2
  np.testing.assert_allclose(np.diff(trace.seconds), 363.9, atol=0.05)


@pytest.mark.sampled
@pytest.mark.parametrize('seed', range(20))
def test_no_assignment_has_a_shorter_round(seed):
  """Six clients and six tiers, by the paper's own formulas."""
  rng = np.random.default_rng(seed)
  c = np.sort(rng.uniform(0.01, 0.2, 6))
  s = np.sort(rng.uniform(0.01, 0.2, 6))[::-1]
  d = rng.uniform(1, 30, 6)
  nu = rng.uniform(1, 100, 6)
  n = rng.integers(10, 100, 6)
  factor = rng.uniform(1, 20, 6)
  current = rng.integers(0, 6, 6)
  y = factor * c[current] * n  # compute seconds of the last round

  client = c / c[current][:, None] * y[:, None] + d * (n / nu)[:, None]
  server = (d / nu[:, None] + s) * n[:, None]
  seconds = np.maximum(client, server)
  rounds = {
    tiers: seconds[np.arange(6), tiers].max()
    for tiers in itertools.product(range(6), repeat=6)
  }
  result = planning.plan_tiers(
    c,
    s,
    d,
    slowdown=y / (c[current] * n),
    bandwidth=nu,
    batches=n,
  )
  assert result.seconds == pytest.approx(min(rounds.values()))
  chosen = tuple(result.tiers - 1)
  assert rounds[chosen] == pytest.approx(result.seconds)
  # Nobody could train a larger part in that time.
  for k in range(6):
    assert (seconds[k, chosen[k] + 1 :] > result.seconds * (1 - 1e-9)).all()


def test_tiers_follow_a_machine_that_becomes_slow():
  slows_down = clusters.Law(
    'slow after 3 s',
    1.0,
    lambda rng: lambda start, work: work if start < 3 else 8 * work,
  )
  cluster = clusters.Cluster('pair', (clusters.constant(1.0), slows_down))
  policy = simulation.dynamic_tiers([0.25, 1.0], [0.5, 0.0], [6e8, 0.0])
  trace = simulation.simulate_rounds(cluster, policy, rounds=6)
  assert trace.tier.tolist() == [[0, 0]] * 4 + [[0, 1]] * 2
  np.testing.assert_allclose(np.diff(trace.seconds), [1, 1, 8, 2.6, 2.6])


@pytest.mark.parametrize(
  ('change', 'message'),
  [
    ({'client': 1.0}, 'client must be one number per tier, got 1.0'),
    ({'server': [1.0]}, None),
    ({'server': [1.0, -1.0]}, r'server\[1\] must be finite and >= 0, got -1'),
    ({'nbytes': [1, 2, 3]}, r'nbytes must be numbers of shape \[2\]'),
    ({'bandwidth': 0}, r'bandwidth\[0\] must be finite and > 0, got 0'),
    ({'slowdown': [1, 0]}, r'slowdown\[1\] must be finite and > 0, got 0'),
  ],
  ids=str,
)
def test_refusals(change, message):
  arguments = {
    'client': [1.0, 2.0],
    'server': [1.0, 0.0],
    'nbytes': [1.0, 0.0],
    'slowdown': [1.0, 2.0],
    'bandwidth': 1.0,
  }
  if message is None:  # one number holds for all tiers
    arguments |= change
    assert planning.plan_tiers(**arguments).by_tier.shape == (2, 2)
    return
  with pytest.raises(ValueError, match=f'plan_tiers: {message}'):
    planning.plan_tiers(**(arguments | change))


def test_a_tier_that_does_not_exist_is_refused():
  with pytest.raises(ValueError, match='tier must be an integer from 1 to 2'):
    simulation.dynamic_tiers([0.5, 1.0], [1.0, 0.0], [1.0, 0.0], tier=3)

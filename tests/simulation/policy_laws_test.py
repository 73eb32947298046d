"""Laws that every policy obeys, over the examples of one table."""

import dataclasses
import functools
import inspect
from typing import NamedTuple

import numpy as np
import pytest

from jax_dsgd import clusters
from jax_dsgd import simulation as sim

W = 8
LENGTH = 200  # events or rounds


class Row(NamedTuple):
  """The examples of one policy.

  Attributes:
    policy: with typical arguments.
    bulk: with arguments for which its docstring promises the trace of
      bulk-synchronous workers on equal machines, or the reason why there are
      none.
    largest_group: the most workers that are averaged together, in each round of
      a period.
    steps: the local steps of contributions where a task has three, and two
      workers are three times slower.
  """

  policy: sim.Policy
  bulk: sim.Policy | str
  largest_group: list[int] = [W]
  steps: set[int] = {3}


# A new policy needs one row here.
POLICIES = {
  # Who waits for whom.
  'asp': Row(sim.asp(), 'a worker pulls before the others have pushed'),
  'bsp': Row(sim.bsp(), sim.bsp()),
  'ssp': Row(sim.ssp(2), sim.ssp(0)),
  'psp': Row(sim.psp(3, 1), sim.psp(W - 1)),
  # How much each worker does.
  'dynamic_local_updates': Row(
    sim.dynamic_local_updates(10, grace=1.0),
    'it is asynchronous, and workers change their shards',
  ),
  'adaptive_hogbatch': Row(
    sim.adaptive_hogbatch([4] * W, least=[1] * W, most=[16] * W),
    'it is asynchronous',
  ),
  'dynamic_batching': Row(
    sim.dynamic_batching(8 * W, least=2, most=32),
    sim.dynamic_batching(4 * W, least=2, most=32),
  ),
  # The links are so slow that all workers train the whole model.
  'dynamic_tiers': Row(
    sim.dynamic_tiers([0.5, 1.0], [0.5, 0.0], [1e12, 0.0]),
    sim.dynamic_tiers([1.0], [0.0], [0.0]),
  ),
  # When a round ends.
  'bulk': Row(sim.bulk(), sim.bulk()),
  'fastest': Row(sim.fastest(5), sim.fastest(W), [5]),
  'quorum': Row(
    sim.quorum(1, grace=3.0), sim.quorum(W, grace=0.0), steps={1, 3}
  ),
  'adaptive_fastest': Row(
    sim.adaptive_fastest(
      [2, 4], error=1.0, floor=1.0, contraction=0.1, draws=20
    ),
    'the first rounds take only some of the workers',
  ),
  'elastic_norm': Row(sim.elastic_norm(0.6), sim.elastic_norm(1.0), [5]),
  'elastic_variance': Row(sim.elastic_variance(1.2), sim.elastic_variance(1.2)),
  # Who is averaged with whom.
  'static_groups': Row(
    sim.static_groups([[0, 0, 1, 1, 2, 2, 3, -1], [0, 1] * 4]),
    sim.static_groups([[0] * W]),
    [2, 4],
  ),
  'wait_avoiding_groups': Row(
    sim.wait_avoiding_groups(4, 5, grace=0.1),
    sim.wait_avoiding_groups(4, 1),
    [4, 4, 4, 4, W],
  ),
  'group_generator': Row(
    sim.group_generator(3, threshold=4), sim.group_generator(W), [3]
  ),
  # Which devices take part.
  'availability_weighted': Row(
    sim.availability_weighted(4, neighbors=2), sim.availability_weighted(W), [4]
  ),
}
OF_EVENTS = [
  name for name, row in POLICIES.items() if row.policy.plays == 'events'
]
OF_ROUNDS = [
  name for name, row in POLICIES.items() if row.policy.plays == 'rounds'
]

UNEVEN = clusters.with_stragglers(
  W, fraction=0.25, factor=3, law=clusters.log_normal(1.0, 0.3)
)
# Workers come and go, in two groups that fail together.
PATCHY = dataclasses.replace(
  UNEVEN, availability=clusters.Availability(6, 2, [0, 0, 1, 1] * 2)
)

every_policy = pytest.mark.parametrize('name', POLICIES)
every_policy_of_rounds = pytest.mark.parametrize('name', OF_ROUNDS)
uneven_and_patchy = pytest.mark.parametrize(
  'cluster', [UNEVEN, PATCHY], ids=['all up', 'some down']
)


def run(policy, cluster, *, seed=1, **horizon):
  """Simulates a policy with batches of four examples and messages that cost time."""
  if policy.plays == 'events':
    return sim.simulate_events(
      cluster,
      policy,
      seed=seed,
      batch=4,
      up_bytes=1e8,
      down_bytes=2e8,
      **horizon,
    )
  return sim.simulate_rounds(
    cluster, policy, seed=seed, batch=4, message_bytes=1e8, **horizon
  )


@functools.cache
def trace_of(name, cluster=UNEVEN, seed=1):
  policy = POLICIES[name].policy
  return run(policy, cluster, seed=seed, **{policy.plays: LENGTH})


def same(one, other):
  """Whether all columns of two traces are equal."""
  columns = [(getattr(one, name), getattr(other, name)) for name in one.dtypes]
  return all(
    np.array_equal(x, y, equal_nan=x.dtype.kind == 'f') for x, y in columns
  )


def test_every_policy_has_a_row():
  public = {
    name
    for name, function in vars(sim).items()
    if inspect.isfunction(function)
    and inspect.signature(function).return_annotation == 'Policy'
  }
  assert public == POLICIES.keys(), (
    'the table of policies must have one row per policy'
  )
  assert sorted(OF_EVENTS + OF_ROUNDS) == sorted(POLICIES), (
    'a policy must say what it plays'
  )


@pytest.mark.sampled
@every_policy
def test_a_seed_gives_the_same_trace(name):
  """One policy object runs twice, so it may not keep anything from its first run."""
  trace = trace_of(name)
  assert same(trace, trace_of.__wrapped__(name))
  assert not same(trace, trace_of(name, seed=2))


@every_policy
def test_equal_machines_are_bulk_synchronous_where_it_is_promised(name):
  cluster = clusters.uniform(W)
  row = POLICIES[name]
  unit = row.policy.plays
  reference = {'events': sim.bsp(), 'rounds': sim.bulk()}[unit]
  # Without messages: a server and a ring have different prices.
  simulate = {'events': sim.simulate_events, 'rounds': sim.simulate_rounds}[
    unit
  ]
  expected = simulate(cluster, reference, batch=4, **{unit: LENGTH})
  if isinstance(row.bulk, str):
    # The reason in the table must hold, or the policy deserves an example.
    assert not same(
      simulate(cluster, row.policy, batch=4, **{unit: LENGTH}), expected
    )
  else:
    assert same(
      simulate(cluster, row.bulk, batch=4, **{unit: LENGTH}), expected
    )


@every_policy
def test_time_does_not_decrease_and_staleness_is_not_negative(name):
  trace = trace_of(name)
  assert (np.diff(trace.seconds) >= 0).all() and trace.seconds[0] >= 0
  assert (trace.staleness >= 0).all()


@every_policy
def test_a_longer_run_begins_like_a_shorter_one(name):
  trace = trace_of(name)
  middle = LENGTH // 2
  shorter = run(POLICIES[name].policy, UNEVEN, until=trace.seconds[middle])
  assert middle < shorter.seconds.size <= LENGTH
  for column in trace.dtypes:
    np.testing.assert_array_equal(
      getattr(shorter, column), getattr(trace, column)[: shorter.seconds.size]
    )


@pytest.mark.parametrize('name', OF_EVENTS)
def test_no_worker_of_events_waits_forever(name):
  trace = trace_of(name)
  assert trace.seconds.size == LENGTH
  pushes = trace.pushes & (np.arange(LENGTH) >= LENGTH // 2)
  assert set(trace.worker[pushes].tolist()) == set(range(W))


@uneven_and_patchy
@every_policy_of_rounds
def test_rounds_do_not_deadlock(name, cluster):
  trace = trace_of(name, cluster)
  assert trace.active.shape == (LENGTH, W)
  assert trace.active[LENGTH // 2 :].any()


@uneven_and_patchy
@every_policy_of_rounds
def test_groups_are_not_too_large_and_their_weights_sum_to_one(name, cluster):
  trace = trace_of(name, cluster)
  largest = np.resize(POLICIES[name].largest_group, LENGTH)
  sizes = []
  for group, weight, limit in zip(
    trace.group, trace.weight, largest, strict=True
  ):
    for number in set(group.tolist()) - {-1}:
      members = group == number
      sizes.append(members.sum())
      assert members.sum() <= limit
      assert weight[members].sum() == pytest.approx(1, abs=1e-5)
  assert max(sizes) == max(largest)  # the limit in the table is reached


@every_policy_of_rounds
def test_the_clock_pays_for_the_steps_and_examples_of_the_trace(name):
  """With constant machines: seconds per nominal batch times steps times examples."""
  cluster = clusters.with_stragglers(W, fraction=0.25, factor=3)
  pace = np.array([law.mean for law in cluster.laws])
  policy = POLICIES[name].policy.with_steps(3)
  trace = sim.simulate_rounds(cluster, policy, rounds=LENGTH, batch=4)
  assert set(trace.steps[trace.active].tolist()) == POLICIES[name].steps
  seconds = pace * trace.steps * trace.examples / 4
  spent = trace.finished - trace.started
  np.testing.assert_allclose(
    spent[trace.active], seconds[trace.active], rtol=1e-6
  )


@uneven_and_patchy
@every_policy_of_rounds
def test_a_worker_does_one_thing_at_a_time(name, cluster):
  trace = trace_of(name, cluster)
  for started, finished in zip(trace.started.T, trace.finished.T, strict=True):
    worked = np.isfinite(started)
    assert (started[worked][1:] >= finished[worked][:-1] - 1e-9).all()

"""Planners equal brute force on generated problems."""

import itertools
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from jax_dsgd import planning

SECONDS = st.floats(0.01, 10)


@given(
  st.lists(st.tuples(SECONDS, st.floats(1, 1e10)), min_size=1, max_size=6),
  SECONDS,
)
def test_no_buckets_are_faster_than_the_planned_ones(layers, latency):
  messages = [
    planning.Message('all-reduce', nbytes, ready=ready)
    for ready, nbytes in sorted(layers)
  ]

  def price(kind, nbytes, group):
    return latency + nbytes / 1e9

  def arrival(buckets):
    now = 0
    for bucket in buckets:
      now = max(now, *(messages[i].ready for i in bucket))
      now += price(None, sum(messages[i].nbytes for i in bucket), None)
    return now

  n = len(messages)
  best = min(
    arrival(np.split(np.arange(n), cuts))
    for count in range(n)
    for cuts in itertools.combinations(range(1, n), count)
  )
  plan = planning.plan_schedule(messages, price, compute=messages[-1].ready)
  assert sorted(itertools.chain(*plan.buckets)) == list(range(n))
  assert [plan.seconds, arrival(plan.buckets)] == pytest.approx([best] * 2)


@given(
  st.lists(
    st.tuples(st.integers(1, 3), st.integers(1, 3)), min_size=1, max_size=3
  )
)
def test_every_placement_is_found_once_and_uses_each_device_once(levels):
  factors = tuple(zip(*levels, strict=True))
  axes = {'data': math.prod(factors[0]), 'model': math.prod(factors[1])}
  sizes = [math.prod(level) for level in levels]
  found = planning.enumerate_placements(axes, sizes)
  assert [x.factors for x in found].count(factors) == 1
  for placement in found:
    assert sorted(placement.devices().flat) == list(range(math.prod(sizes)))

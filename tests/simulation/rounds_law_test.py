"""A round's trace against an event loop written here: steps, examples, bytes and seconds."""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import (
  algorithms,
  clusters,
  compressors,
  ledger,
  memories,
  runtime,
  transforms,
)
from jax_dsgd import simulation as sim

W = 4
ROUNDS = 5
PERIOD = 4
BATCH = 8
ENTRIES = 1000
AXIS = 'workers'
WORKERS = runtime.emulate(W)
PACE = (1.0, 1.5, 2.0, 6.0)  # seconds per nominal batch
LATENCY = 0.25
BANDWIDTH = 1000.0
CLUSTER = clusters.Cluster(
  'toy',
  tuple(map(clusters.constant, PACE)),
  server_latency=LATENCY,
  server_bandwidth=BANDWIDTH,
)


def steps_of(t, w):
  return PERIOD if w == t % W else 1 + (t + w) % PERIOD


def examples_of(t, w):
  return 2 + (3 * t + 5 * w) % 11


def uneven(k):
  """The k fastest of workers whose steps and batch sizes differ in every round."""

  def amount(view, worker):
    t = view.round
    return sim.Task(steps_of(t, worker), examples_of(t, worker))

  return sim.fastest(k)._replace(amount=amount)


def event_loop(k, nbytes):
  """Returns the seconds [T] and who takes part [T, W], with one message each way."""
  clock = 0.0
  seconds = []
  active = np.zeros((ROUNDS, W), bool)
  for t in range(ROUNDS):
    arrivals = []
    for w in range(W):
      message = LATENCY + nbytes / BANDWIDTH
      work = PACE[w] * steps_of(t, w) * examples_of(t, w) / BATCH
      arrivals.append((clock + message + work + message, w))
    arrivals.sort()
    clock = arrivals[k - 1][0]
    seconds.append(clock)
    active[t, [w for _, w in arrivals[:k]]] = True
  return seconds, active


def compressed_local_sgd(compressor):
  mean = transforms.compressed_mean(
    compressor, axis_name=AXIS, memory=memories.residual()
  )
  return transforms.local_steps(
    optax.sgd(1.0), optax.chain(mean, optax.sgd(1.0)), PERIOD
  )


METHODS = {
  'dense': (algorithms.local_sgd(1.0, PERIOD, axis_name=AXIS), 4004),
  # 10 values and 10 positions
  'top 1 %': (compressed_local_sgd(compressors.top_k(0.01)), 60),
}


@pytest.mark.sampled
@pytest.mark.parametrize('k', [W, 3])
@pytest.mark.parametrize('name', METHODS)
def test_a_trace_is_that_of_an_event_loop(name, k):
  tx, expected_bytes = METHODS[name]
  params = jnp.zeros(ENTRIES)
  nbytes = sim.message_bytes(tx, params, WORKERS, local_steps=PERIOD)
  assert nbytes == expected_bytes

  trace = sim.simulate_rounds(
    CLUSTER, uneven(k), rounds=ROUNDS, message_bytes=nbytes, batch=BATCH
  )
  seconds, active = event_loop(k, nbytes)
  np.testing.assert_allclose(trace.seconds, seconds)
  np.testing.assert_array_equal(trace.active, active)
  grid = [[(t, w) for w in range(W)] for t in range(ROUNDS)]
  steps = np.array([[steps_of(*entry) for entry in row] for row in grid])
  sizes = np.array([[examples_of(*entry) for entry in row] for row in grid])
  np.testing.assert_array_equal(trace.steps, steps * active)
  np.testing.assert_array_equal(trace.examples, sizes * active)

  # What the replay sends is what was paid. A canceled worker may have sent too:
  # an all-reduce has no way to leave it out.
  replayed = sim.replay_rounds(
    trace, tx, lambda x, work: jnp.ones_like(x), params, WORKERS
  )
  sent = ledger.bytes_sent(replayed[1])
  assert (sent >= active.sum(axis=0) * nbytes).all()
  assert (sent <= ROUNDS * nbytes).all()


@pytest.mark.parametrize('k', [W, 3])
def test_a_replay_does_the_steps_and_examples_of_its_trace(k):
  """Each step adds its number and its batch size, so that every one is visible in the result."""

  def gradient(x, work):
    count = work.count.astype(x.dtype)
    return -jnp.stack([count, work.examples.astype(x.dtype)])

  trace = sim.simulate_rounds(CLUSTER, uneven(k), rounds=ROUNDS, batch=BATCH)
  _, _, history = sim.replay_rounds(
    trace,
    algorithms.local_sgd(1.0, PERIOD, axis_name=AXIS),
    gradient,
    jnp.zeros(2),
    WORKERS,
    record=lambda x: x,
  )
  x = np.zeros(2)
  counts = np.zeros(W, int)
  for t in range(ROUNDS):
    total = np.zeros(2)
    examples = 0
    for w in np.flatnonzero(event_loop(k, 0.0)[1][t]):
      for _ in range(steps_of(t, w)):
        total += examples_of(t, w) * np.array([counts[w], examples_of(t, w)])
        counts[w] += 1
      examples += examples_of(t, w)
    x = x + total / examples
    np.testing.assert_allclose(history[:, t], np.tile(x, (W, 1)), rtol=1e-5)


@pytest.mark.parametrize(
  ('tx', 'steps', 'message'),
  [
    (algorithms.local_sgd(0.1, 4, axis_name=AXIS), 1, 'got 0 rounds'),
    (algorithms.local_sgd(0.1, 4, axis_name=AXIS), 6, 'got 3 rounds'),
    (algorithms.allreduce_sgd(0.1, axis_name=AXIS), 4, 'must have 1 step'),
  ],
)
def test_a_method_with_other_rounds_than_its_trace_is_refused(
  tx, steps, message
):
  trace = sim.simulate_rounds(CLUSTER, sim.bulk().with_steps(steps), rounds=2)
  with pytest.raises(ValueError, match=f'^replay_rounds: .*{message}'):
    sim.replay_rounds(trace, tx, lambda x, work: x, jnp.ones(2), WORKERS)
  with pytest.raises(ValueError, match='^message_bytes: '):
    sim.message_bytes(tx, jnp.ones(2), WORKERS, local_steps=steps)


def test_cyclic_data_counts_the_rounds_of_all_blocks():
  tx = algorithms.mc_psgd(
    0.1, PERIOD, axis_name=AXIS, block=lambda round_: round_ % 2, blocks=2
  )
  nbytes = sim.message_bytes(
    tx, jnp.ones(ENTRIES), WORKERS, rounds=4, local_steps=PERIOD
  )
  assert nbytes > 0


def test_a_policy_that_decides_the_steps_keeps_them():
  policy = uneven(W).with_steps(9)
  trace = sim.simulate_rounds(CLUSTER, policy, rounds=1)
  assert trace.steps[0].tolist() == [steps_of(0, w) for w in range(W)]


def test_columns_of_a_trace_are_read_only():
  trace = sim.simulate_rounds(CLUSTER, sim.bulk(), rounds=1)
  with pytest.raises(dataclasses.FrozenInstanceError):
    trace.examples = trace.steps  # pyright: ignore[reportAttributeAccessIssue]
  assert not trace.examples.flags.writeable


def test_large_models_are_counted_without_their_entries():
  """Eight copies of a model of 4 GB would not fit into memory."""
  tx = algorithms.local_sgd(0.1, 100, axis_name='workers')
  shapes = jax.ShapeDtypeStruct((10**6, 1000), jnp.float32)
  workers = runtime.emulate(8)
  nbytes = sim.message_bytes(tx, shapes, workers, local_steps=100)
  assert nbytes == 4 * 10**9 + 4  # and a weight


@pytest.mark.parametrize('name', ['error_feedback', 'gossip', 'local_steps'])
def test_the_signs_of_a_large_model_are_counted_without_its_entries(name):
  tx = getattr(dsgd, name)(optax.sgd(0.1), axis_name='workers')
  shapes = jax.ShapeDtypeStruct((10**6, 1000), jnp.float32)
  steps = 8 if name == 'local_steps' else 1
  nbytes = sim.message_bytes(
    tx, shapes, runtime.emulate(8), local_steps=steps, on_link=True
  )
  assert nbytes == pytest.approx(2 * 10**9 / 8, rel=0.13)

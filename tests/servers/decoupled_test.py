"""Decoupled DiLoCo on a server: its recurrence by hand, late and dead learners, and its bytes."""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import clusters, servers, simulation

W = 3
RATE = 0.1
STEPS = (4, 2, 1)  # local steps per task
EXAMPLES = (8, 8, 16)
RNG = np.random.default_rng(0)
# The fragments in their order: the largest leaf, then two together.
SIZES = {'kernel': 9, 'embedding': 4, 'bias': 3}
FRAGMENTS = (('kernel',), ('embedding', 'bias'))
ORDER = (0, 1, 1, 0)  # each cycle begins one fragment later
CENTERS = {name: RNG.normal(size=(W, size)) for name, size in SIZES.items()}


def gradient(x, work):
  return {name: x[name] - jnp.asarray(CENTERS[name])[work.shard] for name in x}


class Run:
  """The server and its learners, one event at a time."""

  def __init__(self, quorum, gradient):
    method = servers.async_decoupled_diloco(
      optax.sgd(RATE), W, fragments=2, quorum=quorum
    )
    x = {name: jnp.zeros(size) for name, size in SIZES.items()}
    self.server = servers.init_server(method, x)
    self.workers = [servers.init_worker(method, x)] * W
    self.shards = [servers.init_shard(method, x)] * W
    self.compute = jax.jit(functools.partial(servers.compute, method, gradient))
    self.apply = jax.jit(functools.partial(servers.apply, method))
    self.answer = jax.jit(functools.partial(servers.answer, method))

  def event(self, k):
    """Lets learner k compute, push and pull."""
    index = jnp.int32(k)
    work = servers.Work(
      index, index, self.shards[k].count, jnp.int32(EXAMPLES[k])
    )
    push, self.workers[k], self.shards[k] = self.compute(
      self.workers[k], self.shards[k], work, jnp.int32(STEPS[k])
    )
    self.server = self.apply(self.server, self.workers[k], index, push)
    _, self.workers[k] = self.answer(self.server, self.workers[k], index)


class ByHand:
  """The same in NumPy, from the paper's recurrence."""

  def __init__(self, quorum):
    self.quorum = quorum
    self.x = {name: np.zeros(size) for name, size in SIZES.items()}
    self.momentum = {name: np.zeros(size) for name, size in SIZES.items()}
    self.learners = [dict(self.x) for _ in range(W)]
    self.known = [0] * W
    self.next = [0] * W
    self.turn = 0
    self.reports = {}

  def event(self, k):
    x = self.learners[k]
    for _ in range(STEPS[k]):
      for name in x:
        x[name] = x[name] - RATE * (x[name] - CENTERS[name][k])

    turn = self.next[k]
    if turn > self.turn and len(self.reports) >= self.quorum:
      self.merge()
    if turn == self.turn:
      self.reports[k] = dict(x)

    if self.turn > self.known[k]:
      for name in FRAGMENTS[ORDER[(self.turn - 1) % 4]]:
        x[name] = self.x[name]
    self.known[k] = self.turn
    self.next[k] = self.turn + (len(self.reports) >= self.quorum)

  def merge(self):
    # tokens^2 / steps
    weight = {k: (STEPS[k] * EXAMPLES[k]) ** 2 / STEPS[k] for k in self.reports}
    total = sum(weight.values())
    for name in FRAGMENTS[ORDER[self.turn % 4]]:
      deltas = {k: self.x[name] - x[name] for k, x in self.reports.items()}
      lengths = {
        k: 1 if name == 'embedding' else np.linalg.norm(delta)
        for k, delta in deltas.items()
      }
      d = sum(weight[k] / total * deltas[k] / lengths[k] for k in deltas)
      if name != 'embedding':
        length = sum(weight[k] / total * lengths[k] for k in deltas)
        d = length * d / np.linalg.norm(d)
      self.momentum[name] = d + 0.9 * self.momentum[name]
      self.x[name] = self.x[name] - 0.7 * (d + 0.9 * self.momentum[name])
    self.turn += 1
    self.reports = {}


@pytest.mark.parametrize('quorum', [1, 2])
def test_by_hand(quorum):
  """Learners of different speeds come in random order, and one of them dies."""
  arrivals = [*RNG.integers(W, size=24), *RNG.integers(W - 1, size=12)]
  with jax.enable_x64(True):
    run = Run(quorum, gradient)
    by_hand = ByHand(quorum)
    for k in arrivals:
      run.event(int(k))
      by_hand.event(k)
      for name in SIZES:
        np.testing.assert_allclose(
          run.server.params[name], by_hand.x[name], atol=1e-6
        )
        np.testing.assert_allclose(
          run.workers[k].view[name], by_hand.learners[k][name], atol=1e-6
        )
  # All fragments were merged, also after the death.
  assert by_hand.turn > 8
  assert int(run.server.outer.turn) == by_hand.turn


def test_the_others_go_on_without_a_dead_learner():
  center = {name: jnp.asarray(CENTERS[name][0]) for name in SIZES}
  run = Run(1, lambda x, work: jax.tree.map(jnp.subtract, x, center))
  for k in range(W):
    run.event(k)
  for turn in range(1, 100):
    for k in range(W - 1):
      run.event(k)
    assert int(run.server.outer.turn) == turn
  for name in SIZES:
    np.testing.assert_allclose(run.server.params[name], center[name], atol=0.1)


def test_one_fragment_crosses_in_each_direction():
  method = servers.async_decoupled_diloco(optax.sgd(RATE), W, fragments=2)
  params = {name: jnp.zeros(size) for name, size in SIZES.items()}
  # 9 entries, and two numbers of 4 bytes
  assert servers.message_bytes(method, params) == (44, 44)


def test_small_outer_steps_add_up_in_bfloat16():
  method = servers.async_decoupled_diloco(
    optax.sgd(1.0), 1, fragments=1, outer_rate=2.0**-8, outer_momentum=0.0
  )
  trace = simulation.simulate_events(
    clusters.uniform(1), simulation.asp(), events=64
  )

  def distance(dtype):
    done = simulation.replay_events(
      trace,
      method,
      lambda x, work: jnp.full_like(x, 1 / 16),
      jnp.ones(1, dtype),
    )
    return 1 - float(done.server.params[0])

  assert distance(jnp.bfloat16) == pytest.approx(
    distance(jnp.float32), rel=0.02
  )
  assert servers.message_bytes(method, jnp.ones(1, jnp.bfloat16)) == (10, 10)


def test_refuses_a_quorum_that_never_comes():
  with pytest.raises(
    ValueError, match='quorum must be an integer from 1 to 3, got 4'
  ):
    servers.async_decoupled_diloco(optax.sgd(RATE), 3, quorum=4)

"""Decoupled DiLoCo: its recurrence by hand, its fragments, and why the extra wait matters."""

from __future__ import annotations

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms, clusters, runtime, simulation, transforms

AXIS = 'workers'
RATE = 0.1
PERIOD = 6


def radial(d, share):
  length = np.linalg.norm(d, axis=1)
  v = share @ (d / length[:, None])
  return (share @ length) * v / np.linalg.norm(v)


def plain(d, share):
  return share @ d


def test_by_hand():
  """Learners with 6, 3 and 2 steps and other batch sizes, of which each is late once."""
  rng = np.random.default_rng(0)
  rounds = 4
  # The largest leaf is a fragment, and the others are one together.
  centers = {
    name: rng.normal(size=(3, size))
    for name, size in (('kernel', 9), ('embedding', 4), ('bias', 3))
  }
  phases = {'kernel': 0, 'embedding': 3, 'bias': 3}
  steps = np.array([[6, 3, 2], [0, 3, 2], [6, 0, 2], [6, 3, 0]])
  examples = np.array([0.5, 0.3, 0.2])  # shares of the batch

  tx = algorithms.decoupled_diloco(
    optax.sgd(RATE), PERIOD, axis_name=AXIS, fragments=2
  )
  rows = transforms.Control(
    active=np.repeat(steps.T > 0, PERIOD, axis=1),
    weight=np.repeat(examples[:, None] * (steps.T > 0), PERIOD, axis=1),
    steps=np.repeat(steps.T, PERIOD, axis=1),
  )

  def worker(center, rows):
    def step(carry, control):
      x, state = carry
      gradients = jax.tree.map(jnp.subtract, x, center)
      updates, state = tx.update(gradients, state, x, control=control)
      x = jax.tree.map(jnp.add, x, updates)
      return (x, state), x

    x = jax.tree.map(jnp.zeros_like, center)
    return jax.lax.scan(step, (x, tx.init(x)), rows)[1]

  with jax.enable_x64(True):
    models = runtime.emulate(3).spmd(worker)(
      *jax.tree.map(jnp.asarray, (centers, rows))
    )

  for name, center in centers.items():
    mean = plain if name == 'embedding' else radial
    x = np.zeros_like(center)
    anchor, m, pending = np.zeros((3, len(center[0])))
    for t in range(rounds * PERIOD):
      own = steps[t // PERIOD]
      # Who is late trains on.
      trains = t % PERIOD < np.where(own > 0, own, PERIOD)
      x = x - RATE * trains[:, None] * (x - center)
      if t % PERIOD == phases[name] + 2:
        anchor = anchor + pending
        x = np.tile(anchor, (3, 1))
      if t % PERIOD == phases[name]:
        weight = (own * examples) ** 2 / np.maximum(own, 1)  # tokens^2 / steps
        d = mean(anchor - x, weight / weight.sum())
        m = d + 0.9 * m
        pending = -0.7 * (d + 0.9 * m)
      np.testing.assert_allclose(models[name][:, t], x, rtol=0, atol=1e-6)


def test_without_fragments_delay_and_radial_mean_it_is_diloco(quadratics):
  problem = quadratics(1.0)
  decoupled = algorithms.decoupled_diloco(
    optax.adam(RATE),
    4,
    axis_name=AXIS,
    fragments=1,
    delay=0,
    mean=transforms.mean_over(AXIS),
  )
  # One fragment is merged after the first step of a round.
  diloco = transforms.local_steps(
    optax.adam(RATE),
    optax.chain(
      transforms.mean_over(AXIS), optax.sgd(0.7, momentum=0.9, nesterov=True)
    ),
    4,
    phases=lambda path, shape: [0],
  )
  np.testing.assert_array_equal(
    problem.solve(decoupled, 20).models, problem.solve(diloco, 20).models
  )


def test_fragments_are_of_nearly_equal_size():
  """Leaves of 1 to 40 entries, in eight fragments with a momentum each."""
  params = {f'layer_{n}': jnp.zeros(n) for n in range(1, 41)}
  tx = algorithms.decoupled_diloco(
    optax.sgd(RATE), 8, axis_name=AXIS, fragments=8
  )
  state = jax.eval_shape(tx.init, params)
  sizes = [
    sum(x.size for x in jax.tree.leaves(optax.tree.get(outer, 'trace')))
    for outer in state.outer
  ]
  assert sum(sizes) == 820 and len(sizes) == 8
  assert max(sizes) < 1.05 * 820 / 8


@pytest.mark.parametrize('fragments', [0, 7, 1.5])
def test_a_round_has_at_least_one_step_per_fragment(fragments):
  message = f'decoupled_diloco: fragments must .* from 1 to 6, got {fragments}'
  with pytest.raises(ValueError, match=message):
    algorithms.decoupled_diloco(
      optax.sgd(RATE), PERIOD, axis_name=AXIS, fragments=fragments
    )


@pytest.mark.slow
def test_the_extra_wait_saves_the_work_of_the_others():
  """Eight noisy learners that fail: the error after equal simulated time, with each quorum."""
  cluster = dataclasses.replace(
    clusters.uniform(8, law=clusters.log_normal(1.0, 0.1)),
    availability=clusters.Availability(up=20, down=3),
  )
  tx = algorithms.decoupled_diloco(
    optax.sgd(0.02),
    12,
    axis_name=AXIS,
    outer_rate=1.0,
    outer_momentum=0.0,
    fragments=1,
    mean=transforms.mean_over(AXIS),
  )

  def gradient(x, work):
    key = jax.random.fold_in(jax.random.key(work.worker), work.count)
    return x - 1 + 3 * jax.random.normal(key, x.shape)

  def squared_error(grace):
    policy = simulation.quorum(1, grace=grace).with_steps(12)
    trace = simulation.simulate_rounds(cluster, policy, until=3000.0)
    _, _, history = simulation.replay_rounds(
      trace,
      tx,
      gradient,
      jnp.zeros(20),
      runtime.emulate(8),
      record=lambda x: jnp.mean((x - 1) ** 2),
    )
    return float(history[:, 50:].mean())

  assert squared_error(2.0) < 0.4 * squared_error(0.0)

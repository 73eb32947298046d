"""Laws of every published method: it solves quadratics, and takes schedules and policies.

A new method needs one row in `ROWS`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  compressors,
  ledger,
  runtime,
  simulation,
  topologies,
  transforms,
)
from jax_dsgd.testing import _methods, _problem
from tests.laws import outcomes

optimum = _problem.optimum
W = 8
D = 12
WORKERS = runtime.emulate(W)
AXIS = 'workers'
RING = topologies.ring(W)
LAZY_RING = topologies.from_matrix((np.eye(W) + RING.matrix()) / 2)
EXAMPLES = np.arange(1.0, W + 1)
TOP_QUARTER = compressors.top_k(0.25)


def quadratics(spread=3.0):
  return _problem.Quadratics(W, np.zeros(D, np.float32), spread)


def problem(spread):
  """A [W, D, D] and c [W, D]."""
  return quadratics(spread).terms


def trajectory(tx, steps, spread=3.0):
  """The models from 0 after each step, float64 [steps, W, D], and the last state."""
  history, _, state = quadratics(spread).trajectory(tx, steps)
  return np.asarray(history, np.float64), state


def on_one_chip(make):
  """A method with a second axis, 'chips', of one worker."""

  def add_axis(tree):
    return jax.tree.map(lambda x: x[None], tree)

  def drop_axis(tree):
    return jax.tree.map(lambda x: x[0], tree)

  def bind(function):
    mapped = jax.vmap(function, axis_name='chips')
    return lambda *trees: drop_axis(mapped(*map(add_axis, trees)))

  def make_bound(learning_rate, *, axis_name):
    tx = make(learning_rate, axis_name=axis_name, inner_axis_name='chips')

    def update(updates, state, params=None, *, control=None, **extra):
      def controlled(updates, state, params, control):
        return tx.update(updates, state, params, control=control)

      return bind(controlled)(updates, state, params, control)

    return optax.GradientTransformationExtraArgs(bind(tx.init), update)

  return make_bound


def prague_in_pairs(learning_rate, *, axis_name):
  """Prague whose `control` names pairs, along one edge of a cube after the other."""
  tx = algorithms.prague_sgd(learning_rate, axis_name=axis_name)
  pairs = jnp.array([[i & ~(1 << t) for i in range(W)] for t in range(3)])

  def init(params):
    return jnp.zeros((), jnp.int32), tx.init(params)

  def update(updates, state, params=None, **extra):
    count, inner_state = state
    group = pairs[count % 3, jax.lax.axis_index(axis_name)]
    control = transforms.Control(active=True, group=group)
    updates, inner_state = tx.update(
      updates, inner_state, params, control=control, **extra
    )
    return updates, (count + 1, inner_state)

  return optax.GradientTransformationExtraArgs(init, update)


def with_inner_sgd(make):
  """A method that takes an inner optimizer, as a function of the rate of inner SGD."""

  def make_with_rate(learning_rate, *, axis_name, **arguments):
    return make(optax.sgd(learning_rate), axis_name=axis_name, **arguments)

  return make_with_rate


def on_a_matrix(make):
  """A method of matrices, for which the D parameters are a kernel [3, 4]."""

  def fold(tree):
    return jax.tree.map(
      lambda x: x.reshape(3, 4) if x.shape == (D,) else x, tree
    )

  def make_for_vectors(learning_rate, *, axis_name):
    tx = make(learning_rate, axis_name=axis_name)

    def update(updates, state, params=None, **extra):
      folded, state = tx.update(fold(updates), state, fold(params), **extra)
      restored = jax.tree.map(lambda u, x: u.reshape(x.shape), folded, updates)
      return restored, state

    return optax.GradientTransformationExtraArgs(
      lambda params: tx.init(fold(params)), update
    )

  return make_for_vectors


def units_of_all_axes(path, like):
  """Subnets in which each axis of a leaf has units of its own."""
  return [f'{path}{axis}' for axis in range(len(like.shape))]


def sign_momentum(learning_rate, *, axis_name, period):
  return algorithms.distributed_sign_momentum(
    optax.sgd(learning_rate),
    learning_rate,
    period,
    axis_name=axis_name,
    weight_decay=0.0,
  )


def dual_ascent(learning_rate, *, axis_name):
  """Its steps follow from constants of the problem."""
  del learning_rate
  return algorithms.lazy_dual_ascent(
    RING, axis_name=axis_name, convexity=0.5, smoothness=5.0
  )


class Row(NamedTuple):
  """An example of a method, and what it must achieve.

  Attributes:
    make: the method, as a function of `learning_rate` and `axis_name`.
    rate: the first learning rate; it falls to 0 over the steps, unless it is
      `constant`.
    steps: how many.
    error: |mean x - x*| / |x*| at the end, at most.
    apart: the largest distance between workers at the end, at most.
    nbytes: bytes per worker and step, on average.
    spread: how far apart the workers' minima are; 0 for methods that need like
      data.
    in_short: arguments for tests of a few steps, so that all parts of the
      method take part.
  """

  make: Callable[..., Any]
  rate: float
  steps: int
  error: float
  apart: float
  nbytes: float
  spread: float = 3.0
  constant: bool = False
  in_short: dict[str, Any] = {}


# make, rate, steps, error, apart, nbytes
ROWS = {
  # Synchronous means.
  'allreduce_sgd': Row(
    partial(algorithms.allreduce_sgd, momentum=0.5),
    0.2, 300, 1e-5, 0, 4 * D, constant=True,
  ),
  'lsgd': Row(on_one_chip(algorithms.lsgd), 0.2, 300, 1e-5, 0, 4 * D, constant=True),
  'large_batch_sgd': Row(
    partial(algorithms.large_batch_sgd, batches=((0, 4),), trust_coefficient=1.0, momentum=0.5),
    0.1, 4000, 0.01, 0, D,
  ),
  'd_qsgd': Row(
    partial(algorithms.d_qsgd, compressor=compressors.qsgd(7)),
    0.05, 6000, 0.05, 0, 6 + 4,
  ),
  'signum': Row(algorithms.signum, 0.02, 1500, 0.01, 0, 2 + 4, spread=0.0),
  # A vector is sent whole; matrices are in tests/transforms/low_rank_test.py.
  'power_sgd': Row(
    partial(algorithms.power_sgd, momentum=0.5),
    0.2, 300, 1e-5, 0, 4 * D, constant=True,
  ),
  # A row and a column of 4 bytes per entry.
  'dion': Row(on_a_matrix(algorithms.dion), 0.05, 3000, 0.02, 0, 4 * (3 + 4)),
  # Norms of three rows, one row in eight parts of 2 bytes, and one part of the mean.
  'dion2': Row(on_a_matrix(algorithms.dion2), 0.05, 3000, 0.02, 0, 3 * 4 + (W + 1) * 2),
  # Error feedback. Three values of 4 bytes and three indices of 2.
  'topk_sgd': Row(partial(algorithms.topk_sgd, fraction=0.25), 0.1, 3000, 0.01, 0, 3 * 6),
  'ef_sign_sgd': Row(algorithms.ef_sign_sgd, 0.02, 3000, 0.01, 0, 2 + 4),
  'd_ef_sgd': Row(partial(algorithms.d_ef_sgd, compressor=TOP_QUARTER), 0.1, 3000, 0.01, 0, 3 * 6),
  'linear_ef_sgd': Row(
    partial(algorithms.linear_ef_sgd, fraction=0.25),
    0.05, 3000, 1e-4, 0, 3 * 4, constant=True,
  ),
  'saef_sgd': Row(
    partial(algorithms.saef_sgd, compressor=TOP_QUARTER, server_compressor=TOP_QUARTER,
      average_every=4),
    0.1, 3000, 0.01, 0, 3 * 6 + D,
  ),
  'sasg': Row(
    partial(algorithms.sasg, fraction=0.25, weight=0.0),
    0.1, 3000, 0.01, 0, 3 * 6, in_short={'weight': 1.0},
  ),
  # All coefficients of a vector, and a flag.
  'demo': Row(
    partial(algorithms.demo, fraction=0.25, basis=transforms.cosine_basis(4)),
    0.02, 1500, 0.02, 0, 4 * D + 4, spread=0.0,
  ),
  # One of two entries for each of eight servers, and one for all.
  'cocktail_sgd': Row(
    partial(with_inner_sgd(algorithms.cocktail_sgd), fraction=0.5),
    0.1, 3000, 0.02, 0, (W + 1) * (1 + 4),
  ),
  'diana': Row(
    partial(algorithms.diana, compressor=compressors.qsgd(7)),
    0.05, 1000, 1e-4, 0, 6 + 4, constant=True,
  ),
  'ef21_sgd': Row(
    partial(algorithms.ef21_sgd, compressor=TOP_QUARTER),
    0.05, 1000, 1e-4, 0, 3 * 6, constant=True,
  ),
  'ef21_momentum_sgd': Row(
    partial(algorithms.ef21_momentum_sgd, compressor=TOP_QUARTER),
    0.05, 1000, 1e-4, 0, 3 * 6, constant=True,
  ),
  # Adaptive. One step of four is dense in the last two.
  'cd_adam': Row(algorithms.cd_adam, 0.1, 3000, 0.01, 0, 2 + 4),
  'one_bit_adam': Row(
    partial(algorithms.one_bit_adam, refresh=lambda step: step % 4 == 0),
    0.1, 3000, 0.05, 0, (4 * D + 3 * (2 + 4)) / 4,
  ),
  # Eight chunks of two entries and a scale, and an answer of one.
  'quantized_adam': Row(
    partial(algorithms.quantized_adam, refresh=lambda step: step % 4 == 0),
    0.1, 3000, 0.05, 0, (4 * D + 3 * 9 * (2 + 4)) / 4,
  ),
  # Two entries to each of eight owners, and two to all. Vectors are trained by Adam.
  'distributed_muon': Row(
    partial(algorithms.distributed_muon, hidden=()), 0.1, 3000, 0.01, 0, 9 * 2 * 4
  ),
  # Gossip. The second axis of hierarchical_dsgd has one worker, so it sends
  # nothing there.
  'dsgd': Row(partial(algorithms.dsgd, topology=RING), 0.1, 4000, 0.01, 0.05, 2 * 4 * D),
  'd_psgd': Row(partial(algorithms.d_psgd, topology=RING), 0.05, 4000, 0.01, 0.05, 2 * 4 * D),
  'hierarchical_dsgd': Row(
    on_one_chip(partial(algorithms.hierarchical_dsgd, topology=RING)),
    0.1, 4000, 0.01, 0.05, 2 * 4 * D,
  ),
  'stochastic_gradient_push': Row(
    partial(algorithms.stochastic_gradient_push, topology=topologies.directed_ring(W)),
    0.1, 4000, 0.02, 0.05, 4 * D + 4,
  ),
  'wagma_sgd': Row(
    partial(algorithms.wagma_sgd, topology=topologies.one_peer_hypercube(W), group_size=4,
      period=4),
    0.1, 4000, 0.01, 0.05, (3 * 2 * 4 * D + 4 * D) / 4,
  ),
  'prague_sgd': Row(prague_in_pairs, 0.1, 4000, 0.01, 0.1, 4 * D),
  'choco_sgd': Row(
    partial(algorithms.choco_sgd, topology=RING, compressor=TOP_QUARTER, consensus_rate=0.3),
    0.02, 4000, 0.02, 0.05, 2 * 3 * 6,
  ),
  'deep_squeeze': Row(
    partial(algorithms.deep_squeeze, topology=RING, compressor=TOP_QUARTER, consensus_rate=0.1),
    0.02, 4000, 0.1, 3.0, 2 * 3 * 6,
  ),
  'squarm_sgd': Row(
    partial(algorithms.squarm_sgd, topology=RING, compressor=TOP_QUARTER, period=2,
      consensus_rate=0.3, momentum=0.5),
    0.01, 8000, 0.02, 0.2, 3 * 6, in_short={'threshold': 10.0},
  ),
  # Gossip on heterogeneous data.
  'gradient_tracking': Row(
    partial(algorithms.gradient_tracking, topology=RING),
    0.05, 1000, 1e-4, 1e-3, 2 * 2 * 4 * D, constant=True,
  ),
  'momentum_tracking': Row(
    partial(algorithms.momentum_tracking, topology=RING),
    0.01, 1000, 1e-4, 1e-3, 2 * 2 * 4 * D, constant=True,
  ),
  'exact_diffusion': Row(
    partial(algorithms.exact_diffusion, topology=LAZY_RING),
    0.05, 1000, 1e-3, 1e-3, 2 * 4 * D, constant=True,
  ),
  'decent_lam': Row(
    partial(algorithms.decent_lam, topology=RING),
    0.02, 4000, 0.01, 0.05, 2 * 4 * D,
  ),
  'qg_dsgdm': Row(partial(algorithms.qg_dsgdm, topology=RING), 0.1, 4000, 0.01, 0.1, 2 * 4 * D),
  'lazy_dual_ascent': Row(dual_ascent, 0.0, 400, 1e-4, 1e-3, 2 * 4 * D, constant=True),
  # Local steps.
  'local_sgd': Row(partial(algorithms.local_sgd, period=4), 0.1, 3000, 0.01, 0, D),
  'slow_mo': Row(partial(algorithms.slow_mo, period=4), 0.1, 3000, 0.01, 0, D),
  'diloco': Row(partial(with_inner_sgd(algorithms.diloco), period=4), 0.05, 3000, 0.01, 0, D),
  # A vector is trained by AdamW; matrices are in tests/algorithms/local_test.py.
  # The momentum is that for one worker: the default overshoots in a few rounds.
  'muloco': Row(
    partial(algorithms.muloco, period=4, outer_rate=0.7, outer_momentum=0.6),
    0.05, 3000, 0.01, 0, D, spread=0.0,
  ),
  'distributed_sign_momentum': Row(partial(sign_momentum, period=4), 0.05, 4000, 0.01, 0, D),
  'overlap_local_sgd': Row(
    partial(algorithms.overlap_local_sgd, period=2),
    0.1, 4000, 0.02, 0.1, 2 * D,
  ),
  'streaming_diloco': Row(
    partial(with_inner_sgd(algorithms.streaming_diloco), period=4, fragments=2,
      fragment=lambda path, x: [1]),
    0.05, 4000, 0.02, 0.1, D,
  ),
  # Besides the model, its length.
  'decoupled_diloco': Row(
    partial(with_inner_sgd(algorithms.decoupled_diloco), period=4, fragments=2),
    0.05, 4000, 0.02, 0.1, D + 1, spread=0.0,
  ),
  'dream_ddp': Row(
    partial(with_inner_sgd(algorithms.dream_ddp), period=4, phases=lambda path, x: [1, 3]),
    0.05, 4000, 0.01, 0.05, 2 * D,
  ),
  # Two bits per entry of a vector, four means, and a flag.
  'sparse_loco': Row(
    partial(with_inner_sgd(algorithms.sparse_loco), period=4, fraction=0.5),
    0.05, 4000, 0.05, 0, (3 + 16 + 4) / 4, spread=0.0,
  ),
  # 2 bytes of signs, and their magnitude
  'geo_mesh': Row(
    partial(with_inner_sgd(algorithms.geo_mesh), period=4, steps=[4, 4, 4, 4, 2, 2, 2, 2]),
    0.05, 3000, 0.01, 0, (2 + 4) / 4, spread=0.0,
    # A schedule of the inner optimizer counts a worker's own steps.
    in_short={'steps': [4] * W},
  ),
  # Trained on other tasks. It does not come closer.
  'lopt_a': Row(
    partial(algorithms.lopt_a, period=4), 0.5, 1000, 0.02, 0, D,
    spread=0.0, constant=True,
  ),
  'lagg_a': Row(
    partial(algorithms.lagg_a, period=4), 0.5, 1000, 0.02, 0, D,
    spread=0.0, constant=True,
  ),
  'no_loco': Row(
    partial(with_inner_sgd(algorithms.no_loco), period=4,
      pairs=topologies.random_pairs(W, 64, seed=0)),
    0.05, 4000, 0.02, 0.1, D,
  ),
  # Federated. Four bytes are those of a weight.
  'fed_avg': Row(
    partial(algorithms.fed_avg, period=4, examples=EXAMPLES),
    0.1, 3000, 0.01, 0, D + 1,
  ),
  # Two bytes are those of a mask.
  'adds': Row(
    partial(algorithms.adds, period=4, units=units_of_all_axes, budget=1.0, examples=EXAMPLES),
    0.1, 3000, 0.01, 0, D + 0.5, in_short={'budget': 0.5},
  ),
  'fed_opt': Row(
    partial(algorithms.fed_opt, period=4, outer=optax.yogi(optax.linear_schedule(0.1, 0.0, 700))),
    0.1, 3000, 0.02, 0, D,
  ),
  'fed_prox': Row(partial(algorithms.fed_prox, period=4, strength=1.0), 0.1, 3000, 0.01, 0, D),
  'scaffold': Row(
    partial(algorithms.scaffold, period=4),
    0.05, 1000, 1e-4, 0, 2 * D, constant=True,
  ),
  'bvr_l_sgd': Row(
    partial(algorithms.bvr_l_sgd, period=4, stage=5),
    0.05, 1000, 1e-4, 0, 2 * D + 1, constant=True,
  ),
  # Momentum. A third of the steps of dgc_sgd send six entries.
  'scaled_momentum_sgd': Row(
    partial(algorithms.scaled_momentum_sgd, scale=2.0),
    0.1, 300, 1e-5, 0, 4 * D, constant=True,
  ),
  'dgc_sgd': Row(
    partial(algorithms.dgc_sgd, fraction=0.25, momentum=0.5, warmup=(0.5,), warmup_steps=1000),
    0.05, 3000, 0.02, 0, 4 * 6, spread=0.0, in_short={'warmup_steps': 2},
  ),
  'synchronous_dgs': Row(
    partial(algorithms.synchronous_dgs, fraction=0.25),
    0.05, 3000, 0.02, 0, 3 * 6, spread=0.0,
  ),
  # Cyclic data. mc_psgd has two chains, each with its share of the mean.
  'mm_psgd': Row(
    partial(algorithms.mm_psgd, period=4, block=lambda round_: round_ % 2, blocks=2),
    0.1, 3000, 0.01, 0, D,
  ),
  'mc_psgd': Row(
    partial(algorithms.mc_psgd, period=4, block=lambda round_: round_ // 1000, blocks=2),
    0.1, 3000, 0.01, 0, 2 * D,
  ),
  # Embedding tables. In a vector each entry has a moment, which is averaged too.
  'sparse_2d': Row(
    partial(algorithms.sparse_2d, period=4, moment_scale=W, tables='*'),
    0.5, 3000, 0.01, 0, 2 * D,
  ),
}  # fmt: skip


def test_every_method_has_a_row(require_examples):
  require_examples(algorithms, optax.GradientTransformation, ROWS)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ROWS)
def test_solves_quadratics_ends_in_consensus_and_counts_bytes(name):
  row = ROWS[name]
  rate = (
    row.rate
    if row.constant
    else optax.linear_schedule(row.rate, 0.0, row.steps)
  )
  tx = row.make(rate, axis_name=AXIS)
  subject = _methods.Subject(
    lambda _: tx, optax.sgd(rate), quadratics(row.spread), row.steps, row.error
  )
  _methods.optimum(subject, getattr(row.make, 'keywords', {}).get('examples'))
  history, _, state = subject.emulated
  outcomes.store(f'trajectory_{name}', np.asarray(history, np.float64))
  assert np.ptp(history[-1], axis=0).max() <= row.apart
  nbytes = np.broadcast_to(ledger.bytes_sent(state), (W,)).tolist()
  assert nbytes == [row.steps * row.nbytes] * W


@pytest.mark.sampled
@pytest.mark.parametrize('name', ROWS)
def test_a_method_resumes_from_its_first_row(name):
  row = ROWS[name]
  rate = optax.linear_schedule(row.rate, 0.0, row.steps)
  tx = row.make(row.rate if row.constant else rate, axis_name=AXIS)
  errors = errors_after_one_row(tx, row.steps, row.spread)
  np.testing.assert_array_less(errors[1], 1.5 * errors[0] + 1e-4)


@pytest.mark.slow
@pytest.mark.parametrize('name', ['tracking', 'diffusion', 'rounds', 'star'])
def test_so_does_a_composition(name):
  def mix(topology):
    return transforms.mix_compressed(
      topology, compressors.top_k(0.5), axis_name=AXIS, consensus_rate=0.3
    )

  sgd = optax.sgd(0.01)
  tracked = transforms.track_gradients(mix(RING))
  tx = {
    'tracking': optax.chain(tracked, sgd, mix(RING)),
    'diffusion': optax.chain(sgd, transforms.correct_diffusion(mix(RING))),
    'star': optax.chain(sgd, mix(topologies.star(W))),
    'rounds': transforms.ascend_dual(
      RING,
      axis_name=AXIS,
      convexity=0.5,
      smoothness=5.0,
      inner_steps=10,
      rounds=transforms.chebyshev(RING, 3),
    ),
  }[name]
  unbroken, resumed = errors_after_one_row(tx, 3000)
  np.testing.assert_array_less(resumed, 1.5 * unbroken + 1e-3)


def errors_after_one_row(tx, steps, spread=3.0):
  """The error and the spread of the last models: unbroken, and with row 0 copied at step 21."""
  problem = quadratics(spread)
  step = WORKERS.spmd(problem.step(tx))

  @jax.jit
  def train(rows, steps):
    return jax.lax.fori_loop(
      0, steps, lambda _, x: step(*x, *problem.data), rows
    )

  rows = train(problem.first_rows(tx, WORKERS), 21)
  copies = jax.tree.map(lambda x: x[np.zeros(W, int)], rows)
  ends = [np.asarray(train(x, steps - 21)[0]) for x in (rows, copies)]
  return np.array(
    [[problem.error(x.mean(0)), np.ptp(x, 0).max()] for x in ends]
  )


# Their ledger has the bytes of separate programs, see `ledger.is_modeled`.
MODELED = ('adds', 'prague_sgd', 'sasg', 'squarm_sgd', 'lazy_dual_ascent')


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize(
  'name',
  # JAX cannot sum over the `vmap` of `on_one_chip` inside a mesh.
  [name for name in ROWS if name not in ('lsgd', 'hierarchical_dsgd')],
)
def test_a_method_obeys_the_laws_of_runtimes(name):
  row = ROWS[name]

  def make(workers):
    return row.make(min(row.rate, 0.05), axis_name=AXIS, **row.in_short)

  subject = _methods.Subject(make, optax.identity(), quadratics(), 50)
  for law in ('state', 'mesh', 'resume'):
    _methods.LAWS[law](subject)
  if name not in MODELED:
    _methods.counted_bytes(subject)


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize(
  'name',
  # The row of prague_sgd sets `control` itself; dgc_sgd sends more at first.
  [name for name in ROWS if name not in ('prague_sgd', 'dgc_sgd')],
)
def test_a_simulated_round_pays_the_bytes_of_the_method(name):
  """The bytes of the row, and at most 4 per step for the weight that a trace adds to a mean."""
  row = ROWS[name]
  tx = row.make(0.05, axis_name=AXIS)
  state = jax.eval_shape(WORKERS.spmd(tx.init), jnp.zeros((W, D)))
  has_rounds = optax.tree.get_all_with_path(state, 'anchor')
  period = row.make.keywords['period'] if has_rounds else 1
  nbytes = simulation.message_bytes(
    tx, jnp.zeros(D), WORKERS, rounds=12 // period, local_steps=period
  )
  assert row.nbytes <= nbytes / period <= row.nbytes + 4


def compressor_arguments(name):
  """The arguments of a method that are compressors, with those of its row or the default one."""
  given = getattr(ROWS[name].make, 'keywords', {})
  return {
    argument: given.get(argument, compressors.scaled_sign())
    for argument in inspect.signature(getattr(algorithms, name)).parameters
    if 'compressor' in argument
  }


def two_steps(tx):
  """The models of two leaves after two steps, rows [W, ...], and the bytes sent."""
  tx = optax.with_extra_args_support(tx)
  rng = np.random.default_rng(0)
  targets = {
    'kernel': rng.normal(size=(W, 4, 3)),
    'bias': rng.normal(size=(W, 4)),
  }

  def worker(target):
    def gradient(x):
      return jax.tree.map(jnp.subtract, x, target)

    x = jax.tree.map(jnp.zeros_like, target)
    state = tx.init(x)
    for _ in range(2):
      gradients, grad_fn = transforms.gradients_of(gradient, x)
      updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
      x = optax.apply_updates(x, updates)
    return x, state

  x, state = WORKERS.spmd(worker)(jax.tree.map(jnp.float32, targets))
  return x, ledger.bytes_sent(state)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', [name for name in ROWS if compressor_arguments(name)]
)
def test_a_policy_works_wherever_a_compressor_does(name):
  """A policy of one compressor is that compressor; another choice for a leaf has its own bytes."""
  plain = compressor_arguments(name)
  uniform = {key: compressors.by_leaf(('*', x)) for key, x in plain.items()}
  mixed = {key: compressors.by_leaf(('kernel', x)) for key, x in plain.items()}
  make = partial(ROWS[name].make, 0.1, axis_name=AXIS)
  expected, nbytes = two_steps(make(**plain))
  jax.tree.map(
    np.testing.assert_array_equal,
    two_steps(make(**uniform)),
    (expected, nbytes),
  )
  models, more_bytes = two_steps(make(**mixed))
  assert all(np.isfinite(x).all() for x in jax.tree.leaves(models))
  # The bias is dense, which costs less than eight tiny chunks.
  assert (more_bytes != nbytes).all()

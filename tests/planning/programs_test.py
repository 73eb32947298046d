"""Placements and reduction programs: their counts, their results on devices, and their price."""

import itertools
import math

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  clusters,
  compressors,
  ledger,
  planning,
  runtime,
  topologies,
  transforms,
)

NODES = planning.Hierarchy((2, 8), bandwidth=(8e9, 270e9))


@pytest.mark.parametrize(
  ('axes', 'sizes', 'count'),
  [((4, 4), (2, 8), 2), ((2, 2, 8), (2, 2, 8), 7), ((16,), (2, 8), 1)],
)
def test_placements_are_all_matrices_with_the_right_products(
  axes, sizes, count
):
  names = 'abc'[: len(axes)]
  placements = planning.enumerate_placements(
    dict(zip(names, axes, strict=True)), sizes
  )
  divisors = [[n for n in range(1, size + 1) if size % n == 0] for size in axes]
  every = itertools.product(
    *(itertools.product(own, repeat=len(sizes)) for own in divisors)
  )
  expected = {
    matrix
    for matrix in every
    if tuple(map(math.prod, matrix)) == axes
    and tuple(map(math.prod, zip(*matrix, strict=True))) == sizes
  }
  assert len(placements) == count
  assert {placement.factors for placement in placements} == expected
  for placement in placements:
    devices = placement.devices()
    assert sorted(devices.flat) == list(range(math.prod(sizes)))
    # A group of an axis spans as many units of each level as the matrix says.
    for row, name in enumerate(names):
      own = [
        i
        for i, part in enumerate(placement.mesh_axes)
        if part in placement.names(name)
      ]
      others = [i for i in range(devices.ndim) if i not in own]
      group = devices.transpose(*others, *own).reshape(-1, axes[row])[0]
      digits = np.array(np.unravel_index(group, sizes))
      spanned = [len(set(level.tolist())) for level in digits]
      assert tuple(spanned) == placement.factors[row]


@pytest.mark.parametrize(
  ('sizes', 'counts'),
  [((2, 2), [1, 4, 17, 18]), ((2, 4), [1, 4, 17, 18]), ((2, 2, 2), [1, 6, 40])],
)
def test_numbers_of_programs(sizes, counts):
  programs = planning.enumerate_programs(sizes, len(counts))
  lengths = [len(program.instructions) for program in programs]
  assert [lengths.count(1 + i) for i in range(len(counts))] == counts
  assert len(set(programs)) == len(programs)


def test_the_known_programs_are_found():
  found = {str(program) for program in planning.enumerate_programs((2, 4), 3)}
  assert {
    'reduce-scatter(1), all-reduce(0), all-gather(1)',
    'reduce(1), all-reduce(0; masters), broadcast(1)',
    'all-reduce(1), all-reduce(0)',
  } <= found


@pytest.mark.slow
@pytest.mark.parametrize(('sizes', 'length'), [((2, 4), 4), ((2, 2, 2), 3)])
def test_every_program_is_the_sum_on_eight_devices(sizes, length):
  axes = dict(zip('abc', sizes, strict=False))
  workers = runtime.on_mesh(runtime.make_mesh(**axes), tuple(axes))
  means = [
    transforms.mean_over(workers.axis_name, program=program)
    for program in planning.enumerate_programs(sizes, length)
  ]

  def all_means(x):
    return jnp.stack([mean.update(x, mean.init(x))[0] for mean in means])

  x = np.random.default_rng(0).normal(size=(8, 13)).astype(np.float32)
  results = workers.spmd(all_means)(workers.place(x))
  assert results.shape == (8, len(means), 13)
  expected = np.broadcast_to(x.mean(0), results.shape)
  np.testing.assert_allclose(results, expected, atol=1e-6)


def test_the_torus_is_one_collective_along_each_axis():
  workers = runtime.on_mesh(runtime.make_mesh(y=2, x=4), ('y', 'x'))
  tx = transforms.mean_over(workers.axis_name, program=planning.torus(2, 4))
  with jax.enable_x64(True):
    rows = np.random.default_rng(0).normal(size=(8, 3, 7))
    rows = {'x': workers.place(rows), 'half': jnp.ones((8, 2), jnp.bfloat16)}
    state = workers.spmd(tx.init)(rows)
    update = workers.spmd(tx.update)
    means, state = update(rows, state)
    expected = np.broadcast_to(np.asarray(rows['x']).mean(0), (8, 3, 7))
    np.testing.assert_allclose(means['x'], expected, atol=9e-16)
    assert means['half'].dtype == jnp.bfloat16 and (means['half'] == 1).all()

    only = {'x': rows['x']}
    program = update.lower(only, workers.spmd(tx.init)(only)).compile()
  found = ledger.collectives(program.as_text())
  kinds = [collective.kind for collective in found]
  assert kinds == ['reduce-scatter', 'all-reduce', 'all-gather']
  # 21 numbers in 8 pieces of 3: 8, 2 and 2 pieces are sent.
  assert [collective.nbytes for collective in found] == [192, 48, 48]
  half_bytes = 12 * 1 * 2
  assert ledger.bytes_sent(state).tolist() == [288 + half_bytes] * 8


@pytest.mark.slow
def test_from_a_cluster_to_a_mean():
  """The same lines on a mesh and for emulated workers, also with one model and weights."""
  nodes = planning.hierarchy_of(clusters.tpu_pod(2, 4), (2, 4))
  plan = planning.plan_mesh(nodes, {'workers': 8}, {'workers': 4e8})
  assert plan.seconds < plan.plain_seconds
  names = plan.placement.names('workers')
  on_mesh = runtime.on_mesh(runtime.make_placed_mesh(plan.placement), names)
  emulated = runtime.emulate(plan.placement.mesh_axes)
  assert on_mesh.axis_name == emulated.axis_name == ('workers_0', 'workers_1')
  for workers in (on_mesh, emulated):
    mean = transforms.mean_over(
      workers.axis_name,
      weights=range(8),
      program=plan.programs['workers'],
    )
    tx = optax.chain(workers.reduce(mean), optax.sgd(1.0))
    loss = workers.value_and_grad(lambda x, batch: jnp.mean(x * batch))
    _, gradients = loss(jnp.ones(()), jnp.arange(8.0))
    updates, state = jax.jit(tx.update)(gradients, tx.init(jnp.ones(())))
    assert updates == pytest.approx(-140 / 28)
    # A number in 8 pieces, and a weight.
    assert ledger.bytes_sent(state).tolist() == [4 * 12 + 4] * 8


def test_any_method_runs_on_several_axes():
  """Gossip permutes, and sparse messages are gathered."""
  results = []
  for workers in (
    runtime.emulate(8),
    runtime.emulate({'a': 2, 'b': 4}),
    runtime.on_mesh(runtime.make_mesh(a=2, b=4), ('a', 'b')),
  ):
    tx = algorithms.choco_sgd(
      0.1,
      topologies.ring(8),
      compressors.top_k(0.5),
      axis_name=workers.axis_name,
      consensus_rate=0.5,
    )
    sparse = algorithms.topk_sgd(0.1, 0.5, axis_name=workers.axis_name)

    def step(x, tx=tx, sparse=sparse):
      own, _ = tx.update(x, tx.init(x), x)
      return own, sparse.update(x, sparse.init(x), x)[0]

    rows = workers.place(jnp.arange(16.0).reshape(8, 2))
    results.append(workers.spmd(step)(rows))
  for result in results[1:]:
    for updates, expected in zip(result, results[0], strict=True):
      np.testing.assert_allclose(updates, expected, rtol=1e-6)


def test_prices_of_placements_and_programs():
  across, inside = planning.enumerate_placements({'a': 4, 'b': 4}, (2, 8))
  assert inside.group('a') == (1, 4)
  assert NODES.seconds('all-reduce', 1e9, (1, 4)) == pytest.approx(
    0.0056, abs=5e-5
  )
  assert NODES.seconds('all-reduce', 1e9, across.group('a')) == 0.1875
  plan = planning.plan_program(1e9, NODES, group=across.group('a'))
  assert plan.program == planning.torus(2, 2)
  assert plan.seconds == pytest.approx(0.0662, abs=5e-5)


@pytest.mark.parametrize('seed', range(6))
def test_no_valid_program_is_cheaper_than_the_plan(seed):
  rng = np.random.default_rng(seed)
  sizes = [(2, 8), (3, 4), (2, 2, 4)][seed % 3]
  nodes = planning.Hierarchy(
    sizes,
    latency=10.0 ** rng.uniform(-6, -3, len(sizes)),
    bandwidth=10.0 ** rng.uniform(8, 11, len(sizes)),
  )
  for nbytes in (1e3, 1e6, 1e9):
    plan = planning.plan_program(nbytes, nodes)
    every = planning.enumerate_programs(sizes, 3)
    best = min(planning.program_seconds(p, nbytes, nodes) for p in every)
    assert plan.seconds <= best * (1 + 1e-9)
    if len(sizes) == 2:
      assert plan.seconds == pytest.approx(best)


def test_no_placement_is_cheaper_than_the_plan():
  nbytes = {'a': 1e8, 'b': 3e7}
  plan = planning.plan_mesh(NODES, {'a': 4, 'b': 2, 'c': 2}, nbytes)
  placements = planning.enumerate_placements({'a': 4, 'b': 2, 'c': 2}, (2, 8))
  best = min(
    sum(
      planning.plan_program(size, NODES, group=placement.group(axis)).seconds
      for axis, size in nbytes.items()
    )
    for placement in placements
  )
  assert plan.seconds == pytest.approx(best)
  assert plan.placement.group('c') == (2, 1)  # it sends nothing


def program(*instructions, sizes=(2, 4)):
  return planning.Program(sizes, instructions)


@pytest.mark.parametrize(
  ('call', 'message'),
  [
    (
      lambda: program(('all-reduce', (1,)), ('all-reduce', (0, 1))),
      r'instructions\[1\] must not count a contribution twice',
    ),
    (
      lambda: program(('all-reduce', (1,))),
      r'must leave the sum on all workers, got all-reduce\(1\)',
    ),
    (
      lambda: program(('reduce', (1,)), ('all-reduce', (0,))),
      r'instructions\[1\] must find data on every worker',
    ),
    (
      lambda: program(('all-gather', (1,))),
      r'instructions\[0\] must join different pieces',
    ),
    (
      lambda: program(('broadcast', (1,))),
      r'instructions\[0\] must find data on the first worker of each group',
    ),
    (
      lambda: program(('all-reduce', (0, 2)), sizes=(2, 2, 2)),
      r'levels must be consecutive levels of 3, got all-reduce\(0, 2\)',
    ),
    (
      lambda: program(('allreduce', (0,))),
      r"collective must be .*did you mean 'all-reduce'",
    ),
    (
      lambda: planning.enumerate_placements({'a': 4, 'b': 3}, (2, 8)),
      r"axes must have 16 devices in all.*got {'a': 4, 'b': 3}",
    ),
    (
      lambda: planning.plan_mesh(NODES, {'a': 16}, {'b': 1}),
      "plan_mesh: an axis of nbytes must be 'a', got 'b'",
    ),
    (
      lambda: transforms.mean_over(
        'a', inner_axis_name='b', program=planning.torus(2, 4)
      ),
      'mean_over: program must be None with an inner axis',
    ),
    (
      lambda: runtime.make_placed_mesh(
        planning.Placement(('a',), ((16,),)), devices=jax.devices()
      ),
      'make_placed_mesh: devices must be 16, as the placement has, got 8',
    ),
  ],
)
def test_what_is_refused(call, message):
  with pytest.raises(ValueError, match=message):
    call()


def test_a_program_needs_its_levels_as_axes():
  workers = runtime.on_mesh(runtime.make_mesh(a=4, b=2), ('a', 'b'))
  tx = transforms.mean_over(workers.axis_name, program=planning.torus(2, 4))
  x = jnp.ones((8, 3))
  with pytest.raises(ValueError, match=r"sizes \(2, 4\).*got {'a': 4, 'b': 2}"):
    workers.spmd(lambda x: tx.update(x, tx.init(x)))(x)

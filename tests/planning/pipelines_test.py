"""Pipelines on mixed machines: against brute force, in training, and when machines leave."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import clusters, planning, runtime, transforms

# Machines by their 1e12 operations per second; a layer takes one of those per
# micro-batch.
POWERS = (990, 312, 148)


def machines(*counts, **fields):
  laws = [
    clusters.constant(1 / power)
    for power, count in zip(POWERS, counts, strict=True)
    for _ in range(count)
  ]
  return clusters.Cluster('mixed', tuple(laws), **fields)


def splits(total, parts, least):
  """All ways to write a number as an ordered sum, [ways, parts]."""
  cuts = itertools.combinations(
    range(1, total + parts * (1 - least)), parts - 1
  )
  ends = np.array([[0, *cut, total + parts * (1 - least)] for cut in cuts])
  return np.diff(ends) - 1 + least


@functools.cache
def pipeline_seconds(kinds, layers, micro_batches):
  """The best split of all layers over the given machines, for 1 to K micro-batches."""
  times = splits(layers, len(kinds), 1) / np.array([POWERS[k] for k in kinds])
  k = np.arange(1, micro_batches + 1)[:, None]
  return ((k - 1) * times.max(axis=1) + times.sum(axis=1)).min(axis=1)


def groupings(kinds):
  """All ways to put machines into pipelines."""
  if not kinds:
    yield []
    return
  first, *rest = kinds
  for groups in groupings(rest):
    yield [(first,), *groups]
    for i, group in enumerate(groups):
      yield [*groups[:i], (first, *group), *groups[i + 1 :]]


@functools.cache
def brute_force(counts, pipelines, layers=12, micro_batches=16):
  """The best time in which all of these machines train together."""
  kinds = [kind for kind, count in enumerate(counts) for _ in range(count)]
  shares = splits(micro_batches, pipelines, 1)
  found = {
    tuple(sorted(tuple(sorted(row)) for row in rows))
    for rows in groupings(kinds)
    if len(rows) == pipelines
  }
  return min(
    np.max(
      [
        pipeline_seconds(row, layers, micro_batches)[shares[:, i] - 1]
        for i, row in enumerate(rows)
      ],
      axis=0,
    ).min()
    for rows in found
  )


@pytest.mark.parametrize(
  ('pipelines', 'best'),
  [
    (1, 0.1294),
    (2, 0.0845),
    (3, 0.0788),
    (4, 0.0769),
    (5, 0.0811),
    (6, 0.0811),
  ],
)
def test_six_machines_equal_brute_force(pipelines, best):
  """Two machines each of 990, 312 and 148; 12 layers and 16 micro-batches."""
  all_used = brute_force((2, 2, 2), pipelines)
  assert all_used == pytest.approx(best, abs=5e-5)
  # The planner may leave machines out. In a single pipeline that is faster.
  left_out = min(
    brute_force(counts, pipelines)
    for counts in itertools.product(range(3), repeat=3)
    if sum(counts) >= pipelines
  )
  plan = planning.plan_pipelines(
    machines(2, 2, 2), layers=12, micro_batches=16, pipelines=pipelines
  )
  assert plan.seconds == pytest.approx(left_out, rel=1e-9)
  assert (plan.seconds < all_used * 0.99) == (pipelines == 1)


def test_equal_shares_of_the_batch():
  """Two pipelines, each with all kinds, are best: 2.9 times faster than six equal stages."""
  shared = {
    pipelines: min(
      max(
        pipeline_seconds(tuple(sorted(row)), 12, 16 // pipelines)[-1]
        for row in rows
      )
      for rows in groupings([0, 0, 1, 1, 2, 2])
      if len(rows) == pipelines
    )
    for pipelines in (1, 2, 4)
  }
  assert min(shared, key=shared.get) == 2
  plan = planning.plan_pipelines(
    machines(1, 1, 1), layers=12, micro_batches=8, pipelines=1
  )
  assert (
    plan.seconds == pytest.approx(shared[2]) == pytest.approx(0.0859, abs=5e-5)
  )
  stages = 2 / np.repeat(POWERS, 2)
  assert 15 * stages.max() + stages.sum() == pytest.approx(0.2466, abs=5e-5)


def symmetric_seconds(cluster, layers, micro_batches, sizes, average):
  """The best plan with equal pipelines, stages and shares, over all orders of machines."""
  best = np.inf
  times = np.array([law.mean for law in cluster.laws])
  for pipelines, stages in itertools.product(range(1, 7), repeat=2):
    if (
      pipelines * stages > cluster.size
      or micro_batches % pipelines
      or layers % stages
    ):
      continue
    share = micro_batches // pipelines
    in_flight = np.minimum(share, np.arange(stages, 0, -1))
    needed = layers // stages * (4 * sizes[0] + in_flight * sizes[1])
    orders = np.array(
      list(itertools.permutations(range(cluster.size), pipelines * stages))
    ).reshape(-1, pipelines, stages)
    neighbors = np.arange(stages) > 0
    sends = (1.0 * neighbors + neighbors[::-1]) * (1e-5 + sizes[1] / 1e11)
    seconds = layers // stages * times[orders] + sends
    total = ((share - 1) * seconds.max(axis=2) + seconds.sum(axis=2)).max(
      axis=1
    )
    fits = (cluster.memory[orders] >= needed).all(axis=(1, 2))
    total = np.where(fits, total, np.inf).min()
    best = min(best, total + layers // stages * average(pipelines))
  return best


@pytest.mark.parametrize('seed', range(4))
def test_never_slower_than_a_symmetric_plan(seed):
  """With limited memory and links; the planner knows the best symmetric plan itself."""
  generator = np.random.default_rng(seed)
  counts = generator.multinomial(5, [1 / 3] * 3)
  memory = np.repeat(generator.uniform(4e9, 16e9, 3), counts)
  cluster = machines(*counts, memory=memory, bandwidth=1e11, latency=1e-5)
  sizes = 2e8, 5e7

  def average(pipelines):
    return planning.ring_seconds(
      'all-reduce', sizes[0], pipelines, latency=1e-5, bandwidth=1e11
    )

  plan = planning.plan_pipelines(
    cluster,
    layers=12,
    micro_batches=12,
    parameter_bytes=sizes[0],
    activation_bytes=sizes[1],
  )
  expected = symmetric_seconds(cluster, 12, 12, sizes, average)
  assert plan.symmetric_seconds == pytest.approx(expected)
  assert plan.seconds <= plan.symmetric_seconds * (1 + 1e-12)


def test_equal_machines_have_equal_stages():
  """The links are so slow that one pipeline is best: 8 stages of 2 layers, as Megatron has them."""
  cluster = machines(8, 0, 0, bandwidth=1e9)
  plan = planning.plan_pipelines(
    cluster, layers=16, micro_batches=16, parameter_bytes=1e8
  )
  assert plan.seconds == plan.symmetric_seconds
  (pipeline,) = plan.pipelines
  assert [len(stage.layers) for stage in pipeline.stages] == [2] * 8


@pytest.mark.parametrize('seed', [2, 3, 4])
def test_memory_decides_about_the_order_of_stages(seed):
  """One pipeline on four different machines, against all orders and splits."""
  generator = np.random.default_rng(seed)
  laws = tuple(map(clusters.constant, generator.uniform(1, 5, 4).tolist()))
  memory = generator.uniform(8, 30, 4)
  cluster = clusters.Cluster('four', laws, memory=memory, bandwidth=1e15)
  times = np.array([law.mean for law in laws])
  layers, share, parameters, activations = 8, 3, 0.5, 2.0

  best = np.inf
  for stages in range(1, 5):
    split = splits(layers, stages, 1)
    in_flight = np.minimum(share, np.arange(stages, 0, -1))
    needed = split * (4 * parameters + in_flight * activations)
    for order in itertools.permutations(range(4), stages):
      seconds = split * times[list(order)]
      total = (share - 1) * seconds.max(axis=1) + seconds.sum(axis=1)
      fits = (needed <= memory[list(order)]).all(axis=1)
      best = min(best, np.where(fits, total, np.inf).min())

  plan = planning.plan_pipelines(
    cluster,
    layers=layers,
    micro_batches=share,
    pipelines=1,
    parameter_bytes=parameters,
    activation_bytes=activations,
  )
  assert np.isfinite(best)
  # The averages of one pipeline cost nothing.
  assert plan.seconds == pytest.approx(best)
  assert (
    plan.seconds
    > planning.plan_pipelines(
      cluster, layers=layers, micro_batches=share, pipelines=1
    ).seconds
  )


def stage(params, x):
  """Some layers of the model."""
  for name in sorted(params):
    x = x + jnp.tanh(x @ params[name]) / 4
  return x


def loss(x, y):
  return jnp.mean((x - y) ** 2)


run_stage = jax.jit(stage)
differentiate_loss = jax.jit(jax.grad(loss))


@jax.jit
def differentiate_stage(params, x, gradient):
  return jax.vjp(stage, params, x)[1](gradient)


def pipeline_gradients(pipeline, params, batches):
  """The gradients of each machine, which has only its own layers: the mean over micro-batches."""
  names = sorted(params)
  held = [
    {names[layer]: params[names[layer]] for layer in stage.layers}
    for stage in pipeline.stages
  ]
  totals = [jax.tree.map(np.zeros_like, layers) for layers in held]
  for x, y in batches:
    inputs = []
    for layers in held:
      inputs.append(x)
      x = run_stage(layers, x)
    gradient = differentiate_loss(x, y)
    for i in reversed(range(len(held))):
      own, gradient = differentiate_stage(held[i], inputs[i], gradient)
      totals[i] = jax.tree.map(np.add, totals[i], own)
  return {
    stage.machines[0]: jax.tree.map(lambda g: g / len(batches), total)
    for stage, total in zip(pipeline.stages, totals, strict=True)
  }


@pytest.mark.slow
def test_uneven_pipelines_train_as_one_device():
  """Stages of 4 + 8 and 6 + 6 layers, 6 and 3 micro-batches, and one weighted mean per layer."""
  laws = tuple(map(clusters.constant, [2.0, 1.0, 2.2, 2.2]))
  plan = planning.plan_pipelines(
    clusters.Cluster('uneven', laws), layers=12, micro_batches=9, pipelines=2
  )
  shapes = {
    tuple(
      len(stage.layers) for stage in pipeline.stages
    ): pipeline.micro_batches
    for pipeline in plan.pipelines
  }
  assert shapes == {(4, 8): 6, (6, 6): 3}

  generator = np.random.default_rng(0)
  names = [f'layer_{layer:02}' for layer in range(12)]
  params = {
    name: generator.normal(0, 0.25, (8, 8)).astype(np.float32) for name in names
  }
  x, y = generator.normal(size=(2, 9, 4, 8)).astype(np.float32)
  workers = runtime.on_mesh(runtime.make_mesh(workers=4), 'workers')
  average = optax.partition(
    {
      name: transforms.mean_over('workers', weights=plan.weights[:, layer])
      for layer, name in enumerate(names)
    },
    {name: name for name in names},
  )
  tx = optax.chain(average, optax.sgd(0.5))
  update = workers.spmd(tx.update)

  rows = workers.replicate(params)
  state = workers.init(tx, rows)
  plain = params
  one_step = jax.jit(
    jax.grad(lambda p: loss(stage(p, x.reshape(-1, 8)), y.reshape(-1, 8)))
  )
  for _ in range(3):
    now = jax.tree.map(lambda x: np.asarray(x[0]), rows)
    gradients = {name: np.zeros((4, 8, 8), np.float32) for name in names}
    start = 0
    for pipeline in plan.pipelines:
      share = range(start, start + pipeline.micro_batches)
      start = share.stop
      batches = [(x[i], y[i]) for i in share]
      for machine, own in pipeline_gradients(pipeline, now, batches).items():
        for name, gradient in own.items():
          gradients[name][machine] = gradient
    updates, state = update(workers.place(gradients), state, rows)
    rows = jax.tree.map(np.add, rows, updates)
    gradient = one_step(plain)
    plain = jax.tree.map(lambda p, g: p - np.float32(0.5) * g, plain, gradient)
  for name in names:
    for row in np.asarray(rows[name]):
      np.testing.assert_allclose(row, plain[name], atol=1e-6)
    assert np.abs(plain[name] - params[name]).max() > 1e-3


@pytest.mark.parametrize('seed', range(20))
def test_no_stage_does_two_things_at_once_and_all_end_as_planned(seed):
  """Uneven stages in the order of 1F1B: each pass waits for its input."""
  generator = np.random.default_rng(seed)
  stages = int(generator.integers(1, 6))
  seconds = generator.uniform(0.2, 1, stages)
  if seed % 2:
    seconds[:] = 1
  pipeline = planning.Pipeline(
    tuple(
      planning.Stage((i,), range(i, i + 1), seconds[i]) for i in range(stages)
    ),
    int(generator.integers(1, 9)),
  )
  passes = planning.pipeline_passes(pipeline)
  ends = {(x.stage, x.micro_batch, x.is_forward): x.end for x in passes}
  assert len(ends) == len(passes) == 2 * stages * pipeline.micro_batches
  for stage in range(stages):
    own = sorted((x for x in passes if x.stage == stage), key=lambda x: x.start)
    for before, after in itertools.pairwise(own):
      assert before.end <= after.start + 1e-9
    in_flight = np.cumsum([1 if x.is_forward else -1 for x in own])
    assert in_flight.max() == min(stages - stage, pipeline.micro_batches)
  for stage, micro_batch, is_forward, start, _ in passes:
    source = stage - 1 if is_forward else stage + 1
    if 0 <= source < stages:
      assert ends[source, micro_batch, is_forward] <= start
    elif not is_forward:
      assert ends[stage, micro_batch, True] <= start
  last = max(ends.values())
  assert last <= pipeline.seconds * (1 + 1e-9)
  if seed % 2:
    assert last == pytest.approx(pipeline.seconds)


@pytest.mark.parametrize('left', [0, 3, 6])
def test_recovery_loads_the_fewest_bytes(left):
  """One of seven spot machines leaves; against all exchanges of equal machines."""
  laws = (clusters.constant(1.0),) * 4 + (clusters.constant(1.5),) * 3
  # A machine holds up to 5 layers, so both pipelines need several.
  plan_for = functools.partial(
    planning.plan_pipelines,
    clusters.Cluster('spot', laws, memory=20.0, bandwidth=1e9),
    layers=12,
    micro_batches=8,
    pipelines=2,
    parameter_bytes=1.0,
  )
  remaining = [i for i in range(7) if i != left]
  before = plan_for()
  after = plan_for(machines=remaining)
  recovery = planning.plan_recovery(before, after, layer_bytes=1.0)

  had = before.weights > 0
  needs = after.weights > 0
  fast = [i for i in remaining if i < 4]
  slow = [i for i in remaining if i >= 4]
  loads = [
    (needs[[*some, *others]] & ~had[[*fast, *slow]]).sum()
    for some in itertools.permutations(fast)
    for others in itertools.permutations(slow)
  ]
  assert recovery.nbytes == min(loads) < max(loads)
  lost = ~had[remaining].any(axis=0)
  assert recovery.stored_nbytes == lost.sum()

  # After the transfers, each machine has what the plan needs.
  for source, target, layer, _ in recovery.transfers:
    assert source is None or had[source, layer]
    assert target != left != source
    had[target, layer] = True
  assert (had | (recovery.plan.weights == 0)).all()


def test_fewer_micro_batches_than_machines():
  plan = planning.plan_pipelines(machines(2, 2, 2), layers=12, micro_batches=2)
  assert [pipeline.micro_batches for pipeline in plan.pipelines] == [1, 1]
  assert plan.seconds == pytest.approx(12 / POWERS[0])


def test_machines_that_share_layers():
  """Two machines per stage: each keeps its half, or loads the other half of what it had."""
  cluster = machines(4, 0, 0, bandwidth=1e9)
  step = dict(layers=4, micro_batches=4, parameter_bytes=1e6, pipelines=1)
  alone = planning.plan_pipelines(cluster, **step)
  shared = planning.plan_pipelines(cluster, **step, tensor_parallel={2: 0.9})
  assert [stage.machines for stage in shared.pipelines[0].stages] == [
    (0, 1),
    (2, 3),
  ]
  # 2 stages of 2 layers, 1.8 times as fast as one machine.
  assert shared.seconds == pytest.approx((3 + 2) * 2 / POWERS[0] / 1.8)
  recovery = planning.plan_recovery(alone, shared, layer_bytes=2.0)
  assert recovery.stored_nbytes == 0
  assert recovery.nbytes == 4  # half a layer for each machine


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'layers': 0}, 'layers must be an integer >= 1, got 0'),
    ({'pipelines': 9}, 'pipelines must be an integer from 1 to 3, got 9'),
    ({'machines': [0, 0]}, r'machines must be different machines, got \[0, 0'),
    ({'machines': [7]}, 'machines must be an integer from 0 to 2, got 7'),
    (
      {'tensor_parallel': {1: 2}},
      r'tensor_parallel\[1\] must .* in \(0, 1\], got 2',
    ),
    ({'tensor_parallel': {4: 1}}, 'tensor_parallel must .* 1 to 1, got 4'),
    (
      {'parameter_bytes': 1e9},
      '1.50 times the memory to hold 1 copy of the model, got 3.2e.10 bytes on 3 '
      'machines: 1.6.?e.10 bytes are missing',
    ),
  ],
)
def test_refused_arguments(arguments, message):
  cluster = machines(1, 1, 1, memory=32e9 / 3)
  with pytest.raises(ValueError, match=f'^plan_pipelines: .*{message}'):
    planning.plan_pipelines(
      cluster, **{'layers': 12, 'micro_batches': 8} | arguments
    )


def test_recovery_refuses_plans_of_different_models():
  cluster = machines(1, 1, 1)
  before, after = (
    planning.plan_pipelines(cluster, layers=layers, micro_batches=2)
    for layers in (4, 5)
  )
  with pytest.raises(ValueError, match='plan_recovery: .* as many'):
    planning.plan_recovery(before, after, layer_bytes=1.0)

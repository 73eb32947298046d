"""What the links between stages, and the ends of a model, cost a pipeline."""

import itertools

import numpy as np
import pytest

from jax_dsgd import clusters, planning


def test_slow_links_between_stages_are_paid_for():
  """Four stages at 1 kB/s with 1 s of latency; each machine holds two layers."""

  def plan(memory=9e6, **links):
    laws = (clusters.constant(0.1),) * 4
    return planning.plan_pipelines(
      clusters.Cluster('four', laws, memory=memory, **links),
      layers=8,
      micro_batches=7,
      parameter_bytes=1e6,
      activation_bytes=1e4,
    )

  assert plan(bandwidth=1e11).seconds == pytest.approx(2.0, rel=1e-4)
  slow = plan(bandwidth=1e3, latency=1.0)
  (pipeline,) = slow.pipelines
  # A message takes 11 s. The inner stages send two per micro-batch.
  times = [stage.seconds for stage in pipeline.stages]
  assert times == pytest.approx([11.2, 22.2, 22.2, 11.2])
  assert slow.seconds == pytest.approx(6 * 22.2 + 66.8)
  passes = planning.pipeline_passes(pipeline, slow.message_seconds)
  assert 0.9 * slow.seconds < max(x.end for x in passes) <= slow.seconds

  # A machine that can hold the model trains alone.
  alone = plan(memory=1e9, bandwidth=1e3, latency=1.0)
  assert alone.seconds == pytest.approx(7 * 0.8)


def compositions(total, parts):
  for cuts in itertools.combinations(range(1, total), parts - 1):
    yield np.diff([0, *cuts, total])


def pipeline_seconds(cluster, model, order, layers, micro_batches):
  """One pipeline, with parameters of 1 byte and activations of 0.5 per layer."""
  work = layers.astype(float)
  work[0] += model.first_work
  work[-1] += model.last_work
  times = work * [cluster.laws[i].mean for i in order]
  for s, (a, b) in enumerate(itertools.pairwise(order)):
    times[s] += cluster.message_seconds(a, b, model.boundary_bytes)
    times[s + 1] += cluster.message_seconds(b, a, model.boundary_bytes)
  held = layers.astype(float)
  held[0] += model.first_bytes + model.shared_bytes
  held[-1] += model.last_bytes + model.shared_bytes * (len(order) > 1)
  in_flight = np.minimum(micro_batches, np.arange(len(order), 0, -1))
  if any(4 * held + 0.5 * in_flight * layers > cluster.memory[list(order)]):
    return np.inf
  ends = order[0], order[-1]
  nbytes = model.gradient_fraction * model.shared_bytes
  shared = cluster.message_seconds(*ends, nbytes)
  shared += cluster.message_seconds(*ends[::-1], nbytes)
  return (micro_batches - 1) * times.max() + times.sum() + shared


def brute_force(cluster, model, micro_batches):
  """The best step of one or two pipelines, over all orders, splits and shares."""
  orders = [
    order
    for stages in range(1, cluster.size + 1)
    for order in itertools.permutations(range(cluster.size), stages)
  ]
  # By order and share: the seconds with at most 1, 2, ... layers per stage.
  most = np.arange(1, model.layers + 1)
  best = {}
  for order, share in itertools.product(orders, range(1, micro_batches + 1)):
    best[order, share] = np.full(model.layers, np.inf)
    for layers in compositions(model.layers, len(order)):
      seconds = pipeline_seconds(cluster, model, order, layers, share)
      fitting = np.where(most >= layers.max(), seconds, np.inf)
      best[order, share] = np.minimum(best[order, share], fitting)

  apart = ~np.eye(cluster.size, dtype=bool)
  nbytes = most + model.first_bytes + model.last_bytes + model.shared_bytes
  averages = 2 * (most + 1) * cluster.latency[apart].max()
  averages += model.gradient_fraction * nbytes / cluster.bandwidth[apart].min()
  one = min(best[order, micro_batches].min() for order in orders)
  two = min(
    (np.maximum(best[a, k], best[b, micro_batches - k]) + averages).min()
    for a, b in itertools.combinations(orders, 2)
    if not set(a) & set(b)
    for k in range(1, micro_batches)
  )
  return one, two


@pytest.mark.parametrize('seed', range(6))
def test_links_and_ends_equal_brute_force(seed):
  """Four machines whose links all differ, also by direction; at odd seeds only those."""
  generator = np.random.default_rng(seed)
  kinds = np.zeros(4, int) if seed % 2 else np.arange(4)
  cluster = clusters.Cluster(
    'four',
    tuple(map(clusters.constant, generator.uniform(1, 3, 4)[kinds].tolist())),
    latency=generator.uniform(0, 0.5, (4, 4)),
    bandwidth=generator.uniform(0.5, 5, (4, 4)),
    memory=generator.uniform(24, 36, 4)[kinds],
  )
  model = planning.Layers(6, *generator.uniform(0.2, 1.2, 7).tolist())
  for count, expected in enumerate(brute_force(cluster, model, 4), start=1):
    plan = planning.plan_pipelines(
      cluster,
      layers=model,
      micro_batches=4,
      pipelines=count,
      parameter_bytes=1.0,
      activation_bytes=0.5,
    )
    timeline = max(
      each.end
      for pipeline in plan.pipelines
      for each in planning.pipeline_passes(pipeline, plan.message_seconds)
    )
    waits = max(0, timeline - max(x.seconds for x in plan.pipelines))
    assert plan.seconds == pytest.approx(expected + waits)
    assert plan.seconds <= plan.symmetric_seconds * (1 + 1e-12)


def test_a_pipeline_crosses_between_two_sites_once():
  sites = np.array([0, 1, 0, 1])
  cluster = clusters.Cluster(
    'sites',
    (clusters.constant(1.0),) * 4,
    latency=0.5 * (sites[:, None] != sites),
    memory=8.0,
  )
  plan = planning.plan_pipelines(
    cluster, layers=8, micro_batches=4, parameter_bytes=1.0
  )
  order = [stage.machines[0] for stage in plan.pipelines[0].stages]
  assert np.count_nonzero(np.diff(sites[order])) == 1
  assert plan.kinds == ((0, 2), (1, 3))


@pytest.mark.parametrize('seed', range(20))
def test_passes_wait_for_messages_and_end_as_planned(seed):
  generator = np.random.default_rng(seed)
  count = int(generator.integers(2, 6))
  messages = generator.uniform(0, 2, (count, count))
  if seed % 2:
    messages[:] = messages[0, 1]
  compute = generator.uniform(0.2, 1, count)
  stages = []
  for i in range(count):
    sends = sum(messages[i, j] for j in (i - 1, i + 1) if 0 <= j < count)
    stages.append(planning.Stage((i,), range(i, i + 1), compute[i] + sends))
  pipeline = planning.Pipeline(tuple(stages), int(generator.integers(1, 9)))
  passes = planning.pipeline_passes(pipeline, messages)
  ends = {(x.stage, x.micro_batch, x.is_forward): x.end for x in passes}
  for stage, micro_batch, is_forward, start, end in passes:
    assert end - start == pytest.approx(compute[stage] * (2 - is_forward) / 3)
    source = stage - 1 if is_forward else stage + 1
    if 0 <= source < count:
      arrival = ends[source, micro_batch, is_forward] + messages[source, stage]
      assert arrival <= start + 1e-9
  if seed % 2:
    assert max(ends.values()) <= pipeline.seconds * (1 + 1e-9)


def test_a_plan_includes_the_waits_of_unequal_links():
  """Five stages, for which the formula alone is too short."""
  sites = np.array([0, 0, 1, 1, 2])
  cluster = clusters.Cluster(
    'sites',
    (clusters.constant(0.01),) * 5,
    latency=1.0 * (sites[:, None] != sites),
    memory=4.0,
  )
  plan = planning.plan_pipelines(
    cluster, layers=5, micro_batches=8, parameter_bytes=1.0
  )
  (pipeline,) = plan.pipelines
  passes = planning.pipeline_passes(pipeline, plan.message_seconds)
  assert plan.seconds == pytest.approx(max(x.end for x in passes))
  assert plan.seconds > 1.01 * pipeline.seconds

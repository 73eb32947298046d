"""What is sent on a TPU pod, read from the HLO of programs that are compiled for it.

Needs libtpu (the extra `tpu`) and is skipped without it. It compiles only;
numbers are tested on CPU.
"""

import importlib.util
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from experiments.benchmarks import accelerators
from jax_dsgd import (
  algorithms,
  clusters,
  compressors,
  ledger,
  memories,
  parallel,
  planning,
  runtime,
  topologies,
  transforms,
)
from jax_dsgd.trainer.aot import pods, schedule

pytestmark = [
  pytest.mark.aot,
  pytest.mark.slow,
  pytest.mark.skipif(
    importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
  ),
]

KERNEL, BIAS = 512 * 1024, 1024  # entries
SPECS = {'kernel': PartitionSpec(None, 'model'), 'bias': PartitionSpec()}


@pytest.fixture(scope='module')
def chips():
  """The sixteen chips of a v5e slice."""
  return np.array(pods.devices('v5e:4x4', 1))


def collectives_of(workers, tx, specs, bias=BIAS):
  """The collectives of one compiled step of a transform."""

  def rows(shape, spec):
    sharding = NamedSharding(workers.mesh, PartitionSpec('workers', *spec))
    return jax.ShapeDtypeStruct(
      (workers.count, *shape), jnp.float32, sharding=sharding
    )

  params = {
    'kernel': rows((512, 1024), specs['kernel']),
    'bias': rows((bias,), specs['bias']),
  }

  def step(params, state, gradients):
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state

  state = jax.eval_shape(workers.spmd(tx.init), params)
  compiled = jax.jit(workers.spmd(step)).lower(params, state, params).compile()
  return ledger.collectives(compiled.as_text())


def test_a_planned_mean_sends_a_piece_between_slices(chips):
  """XLA runs a plain all-reduce over two slices in the same way, so the plan costs no more."""
  from jax.experimental import topologies as pods

  two_slices = pods.get_topology_desc('v5e:2x2', 'tpu', num_slices=2).devices
  nodes = planning.hierarchy_of(clusters.tpu_pod(2, 4), (2, 4))
  plan = planning.plan_mesh(nodes, {'workers': 8}, {'workers': 4 * KERNEL})
  mesh = runtime.make_placed_mesh(
    plan.placement,
    devices=sorted(two_slices, key=lambda chip: (chip.slice_index, chip.id)),
  )
  workers = runtime.on_mesh(mesh, plan.placement.names('workers'))
  x = workers.place(jax.ShapeDtypeStruct((8, KERNEL), jnp.float32))
  for program in (plan.programs['workers'], None):
    tx = transforms.mean_over(workers.axis_name, program=program)
    update = workers.spmd(tx.update).lower(x, workers.init(tx, x)).compile()
    found = ledger.collectives(update.as_text())
    sent = {
      collective.between_slices: collective.nbytes for collective in found
    }
    assert sent[True] == KERNEL  # a quarter of 4 bytes per entry


def test_signs_are_permuted_as_packed_bits(chips):
  workers = runtime.on_mesh(
    Mesh(chips, ('workers',), axis_types=(AxisType.Auto,)), 'workers'
  )
  ring, sign = topologies.ring(16), compressors.scaled_sign()
  tx = transforms.mix_compressed(
    ring, sign, axis_name='workers', consensus_rate=0.5
  )
  found = collectives_of(workers, tx, {'kernel': (), 'bias': ()})
  assert {c.kind for c in found} == {'collective-permute'}
  # To two neighbors, the bits of the matrix, those of the vector, and the magnitudes
  assert len(found) == 2 * 3
  assert sum(c.nbytes for c in found) == 2 * ((KERNEL + BIAS) // 8 + 2 * 4)


def test_a_sharded_worker_sends_its_own_shards_bits(chips):
  mesh = Mesh(
    chips.reshape(4, 4), ('workers', 'model'), axis_types=(AxisType.Auto,) * 2
  )
  workers = runtime.on_mesh(mesh, 'workers')
  ring, sign = topologies.ring(4), compressors.scaled_sign()
  mix = transforms.mix_compressed(
    ring, sign, axis_name='workers', consensus_rate=0.5
  )
  found = collectives_of(workers, workers.per_shard(mix, SPECS), SPECS)
  assert {c.kind for c in found} == {'collective-permute'}
  assert sum(c.nbytes for c in found) == 2 * (
    KERNEL // 4 // 8 + BIAS // 8 + 2 * 4
  )


def test_a_mean_in_bfloat16_is_summed_in_it(chips):
  workers = runtime.on_mesh(
    Mesh(chips, ('workers',), axis_types=(AxisType.Auto,)), 'workers'
  )
  tx = transforms.mean_over('workers', dtype='bfloat16')
  found = collectives_of(workers, tx, {'kernel': (), 'bias': ()})
  assert {c.kind for c in found} == {'all-reduce'}
  assert {x[:4] for c in found for x in c.operands} == {'bf16'}
  assert sum(c.nbytes for c in found) == 2 * (KERNEL + BIAS)


def test_the_mean_of_a_scanned_layer_overlaps_with_the_next(chips):
  """Between slices; without `mean_gradient` nothing is sent during the loop."""
  slices = pods.devices('v5e:2x2', 2)
  workers = runtime.on_mesh(
    runtime.make_mesh(devices=slices, workers=8), 'workers'
  )

  def loss(layers, batch):
    def layer(x, kernel):
      return jnp.tanh(x @ workers.mean_gradient(kernel)), None

    return jnp.mean(jax.lax.scan(layer, batch, layers)[0] ** 2)

  def shape(sizes, spec):
    sharding = NamedSharding(workers.mesh, spec)
    return jax.ShapeDtypeStruct(sizes, jnp.float32, sharding=sharding)

  step = jax.jit(workers.value_and_grad(loss, averaged=True))
  layers = shape((4, 512, 512), PartitionSpec())
  batch = shape((8 * 1024, 512), PartitionSpec('workers'))
  text = step.lower(layers, batch).compile().as_text()
  program = schedule.read(text)
  sent = [x for x in ledger.collectives(text) if x.between_slices]
  assert any(program.runs[x.computation] > 1 for x in sent)
  assert program.share_during({x.name for x in sent}) > 0.03


def test_a_gathered_bfloat16_stays_narrow(chips):
  workers = runtime.on_mesh(
    Mesh(chips, ('workers',), axis_types=(AxisType.Auto,)), 'workers'
  )
  cast, none = compressors.cast('bfloat16'), memories.none()
  tx = transforms.compressed_mean(cast, axis_name='workers', memory=none)
  with pytest.warns(
    UserWarning, match='puts more on every link than the dense mean'
  ):
    found = collectives_of(workers, tx, {'kernel': (), 'bias': ()})
  assert sum(c.nbytes for c in found) == 2 * (KERNEL + BIAS)


def test_payloads_of_odd_lengths_are_gathered(chips):
  workers = runtime.on_mesh(
    Mesh(chips, ('workers',), axis_types=(AxisType.Auto,)), 'workers'
  )
  cast, none = compressors.cast('bfloat16'), memories.none()
  tx = transforms.compressed_mean(cast, axis_name='workers', memory=none)
  with pytest.warns(UserWarning, match='puts more on every link'):
    found = collectives_of(workers, tx, {'kernel': (), 'bias': ()}, bias=1001)
  entries = KERNEL + 1001
  assert sum(c.nbytes for c in found) == 2 * (entries + -entries % 128)
  assert {c.kind for c in found} == {'all-gather'}


def test_tracking_permutes_the_model_and_the_tracked_momentum_by_shards(chips):
  mesh = Mesh(
    chips.reshape(4, 4), ('workers', 'model'), axis_types=(AxisType.Auto,) * 2
  )
  workers = runtime.on_mesh(mesh, 'workers')
  tx = algorithms.momentum_tracking(
    0.1, topologies.ring(4), axis_name='workers'
  )
  found = collectives_of(workers, workers.per_shard(tx, SPECS), SPECS)
  assert {c.kind for c in found} == {'collective-permute'}
  # Each goes to two neighbors, with the large leaf apart from the small one.
  assert len(found) <= 2 * 2 * 2
  assert sum(c.nbytes for c in found) == 2 * 2 * 4 * (KERNEL // 4 + BIAS)


def test_local_steps_synchronize_in_a_loop_of_one_or_no_iteration(chips):
  workers = runtime.on_mesh(
    Mesh(chips, ('workers',), axis_types=(AxisType.Auto,)), 'workers'
  )
  tx = algorithms.local_sgd(0.1, 8, axis_name='workers')
  found = collectives_of(workers, tx, {'kernel': (), 'bias': ()})
  assert {c.kind for c in found} == {'all-reduce'}
  assert sum(c.nbytes for c in found) == 4 * (KERNEL + BIAS)
  assert not any('main' in c.computation for c in found)


@pytest.mark.parametrize(
  'compressor',
  [
    compressors.scaled_sign(),
    compressors.scaled_blocks(4),
    compressors.microscaled('mxfp4'),
    compressors.random_k(0.01),
    compressors.block_top_k(0.01),
  ],
  ids=repr,
)
def test_compressors_read_and_write_a_matrix_about_once(compressor, chips):
  """With payloads packed along rows they moved 12 to 124 times the ideal to encode."""
  costs = accelerators.costs_of(compressor, (2048, 1024), chips.flat[0])
  assert costs['encode'].traffic < 2.5
  assert costs['decode'].traffic < 1.5
  leaf = 4 * 2048 * 1024
  assert max(cost.temporary_bytes for cost in costs.values()) <= 1.5 * leaf


@pytest.mark.parametrize(
  'compressor',
  [compressors.scaled_sign(), compressors.scaled_blocks(4)],
  ids=repr,
)
def test_the_embeddings_of_50257_tokens_compile(compressor, chips):
  """Their rows are no multiple of 32. Cut flat, they took minutes or 64 times their memory."""
  costs = accelerators.costs_of(compressor, (50257, 768), chips.flat[0])
  assert max(cost.traffic for cost in costs.values()) < 6
  leaf = 4 * 50257 * 768
  assert max(cost.temporary_bytes for cost in costs.values()) <= 2.1 * leaf


def test_a_round_trains_while_the_mean_is_sent_between_slices():
  """The scheduler puts the second loop of local steps between `send` and `send-done`."""
  chips = pods.devices('v5e:2x2', 2)
  mesh = runtime.make_mesh(workers=2, data=4, devices=chips)
  workers = runtime.on_mesh(mesh, 'workers')
  outer = optax.chain(
    transforms.mean_over('workers'), optax.sgd(0.7, momentum=0.9, nesterov=True)
  )
  tx = transforms.local_steps(optax.sgd(0.1), outer, 8, delay=4, pull=0.5)

  def step(carry, x, **extra):
    params, state = carry
    gradient = jax.grad(lambda w: jnp.mean((x @ w) ** 2))(params)
    updates, state = tx.update(gradient, state, params, **extra)
    return (optax.apply_updates(params, updates), state), ()

  params = workers.place(jax.ShapeDtypeStruct((2, 512, 512), jnp.float32))
  carry = (params, workers.init(tx, params))
  xs = workers.place(jax.ShapeDtypeStruct((2, 8, 64, 512), jnp.float32))
  round_fn = workers.spmd(runtime.one_round(step, 8, delay=4))
  text = round_fn.lower(carry, xs).compile().as_text()
  entry = text[text.index('\nENTRY') :]
  order = re.findall(r' (while|send|send-done|recv-done)\(', entry)
  assert order.index('send') < len(order) - 1 - order[::-1].index('while')
  assert order.index('send-done') > len(order) - 1 - order[::-1].index('while')


def test_lookups_in_sharded_tables_send_the_rows_that_are_asked_for(chips):
  """Ids once, and a vector and its gradient for each slot, inside groups of four chips."""
  mesh = runtime.make_mesh(group=4, shard=4, devices=chips.reshape(-1))
  workers = runtime.on_mesh(mesh, ('group', 'shard'))

  def step(table, ids):
    def loss(table):
      vectors = parallel.look_up(table, ids, axis_name='shard', capacity=320)
      return jnp.mean(vectors**2)

    return jax.grad(loss)(table)

  table = workers.place(jax.ShapeDtypeStruct((16, 4096, 128), jnp.float32))
  ids = workers.place(jax.ShapeDtypeStruct((16, 1024), jnp.int32))
  text = jax.jit(workers.spmd(step)).lower(table, ids).compile().as_text()
  found = ledger.collectives(text)
  assert [c.kind for c in found] == ['all-to-all'] * 3
  assert sum(c.nbytes for c in found) == 4 * 320 * 4 * (1 + 2 * 128)


def test_the_stages_of_a_pipeline_send_packed_activations(chips):
  """4 bits forward, 8 bits backward, and apart from them 2 bytes per feature."""
  mesh = runtime.make_mesh(stage=16, devices=chips.reshape(-1))
  stages = runtime.on_mesh(mesh, 'stage')
  boundary = parallel.compressed_boundary(
    compressors.scaled_features(4),
    compressors.scaled_features(8),
    axis_name='stage',
    memory=memories.none(),
  )
  model = parallel.StagedModel(
    first=lambda params, batch: batch,
    layer=lambda params, x: jnp.tanh(x @ params),
    last=lambda params, x, batch: jnp.mean(x**2),
  )
  run = parallel.gpipe(
    model, [1] * 16, boundary=boundary, micro_batches=4, axis_name='stage'
  )

  def step(layers, batch):
    state = boundary.init(0, jax.ShapeDtypeStruct((1024,), jnp.float32))

    def loss(layers):
      params = {'first': (), 'layers': layers, 'last': ()}
      return jnp.mean(run(params, state, batch)[0])

    return jax.grad(loss)(layers)

  layers = stages.place(jax.ShapeDtypeStruct((16, 1, 1024, 1024), jnp.float32))
  batch = stages.place(jax.ShapeDtypeStruct((16, 256, 1024), jnp.float32))
  text = jax.jit(stages.spmd(step)).lower(layers, batch).compile().as_text()
  found = ledger.collectives(text)
  assert {c.kind for c in found} == {'collective-permute'}
  scales = 2 * 1024
  codes = 64 * 1024  # of a micro-batch, one byte each
  assert sorted(c.nbytes for c in found) == [scales, scales, codes // 2, codes]


def test_a_planned_model_sends_what_the_plan_says(chips):
  """Two layers on a mesh of 4 x 4; TPUs may gather float32 as bfloat16."""
  mesh = Mesh(
    chips.reshape(4, 4), ('data', 'model'), axis_types=(AxisType.Auto,) * 2
  )

  def loss(params, x):
    return jnp.mean((jnp.tanh(x @ params['in']) @ params['out']) ** 2)

  shapes = (
    {
      'in': jax.ShapeDtypeStruct((1024, 4096), jnp.float32),
      'out': jax.ShapeDtypeStruct((4096, 1024), jnp.float32),
    },
    jax.ShapeDtypeStruct((8192, 1024), jnp.float32),
  )
  plan = planning.plan_shardings(
    loss, *shapes, mesh=mesh, flops=1e14, bandwidth=5e10, latency=1e-6
  )
  described = jax.tree.map(
    lambda x, spec: jax.ShapeDtypeStruct(
      x.shape, x.dtype, sharding=NamedSharding(mesh, spec)
    ),
    shapes,
    plan.specs,
  )
  step = jax.jit(jax.value_and_grad(plan.function)).lower(*described)
  found = ledger.collectives(step.compile().as_text())
  sent = [c.nbytes * (2 if 'bf16' in c.operands[0] else 1) for c in found]
  assert len(plan.collectives) > 1
  assert sum(sent) == sum(c.nbytes for c in plan.collectives)

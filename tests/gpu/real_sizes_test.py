"""The ratios of the benchmark `real_sizes` at a small size, and what fails only at large ones."""

import functools

import jax
import optax
import pytest

from experiments.benchmarks import gpu_updates, llama, real_sizes, update_cases
from experiments.benchmarks.update_cases import AXIS
from jax_dsgd import algorithms, memories, runtime, trainer, transforms
from jax_dsgd.exchange import _stacks
from jax_dsgd.trainer.aot import gpus, launches, pods
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import spmd

pytestmark = pytest.mark.slow
DENSE = 'data_parallel'
LLAMA = {'width': 512, 'depth': 8, 'heads': 4, 'mlp_width': 2048}
SHARDS = 8
SMALL = real_sizes.Size(
  llama.Llama(512, 8, 2048, kv_width=256, vocabulary=1024), tokens=64
)


@functools.cache
def cost(optimizer, method, **options):
  """Of the trainer's step."""
  config = trainer.load_config(
    'pretrain:data_parallel', {'dataset.sequence_length': 64}
  )
  config.update(runtime='mesh', workers=real_sizes.WORKERS, shards=SHARDS)
  config.batch_size = real_sizes.WORKERS * SHARDS
  config.no_decay = None
  config.model = (
    {'name': 'llama', 'dtype': 'bfloat16', 'remat': True} | LLAMA | options
  )
  inner = {'name': optimizer, 'learning_rate': 1e-3}
  config.algorithm = {
    'name': method,
    'inner' if method == DENSE else 'optimizer': inner,
  }
  chips = pods.devices(f'h100:{SHARDS}', real_sizes.WORKERS)
  with gpus.with_cudnn(gpus.GPUS['h100']):
    return real_sizes.cost_of(
      spmd.trace(build.experiment(config, devices=chips)), SHARDS
    )


def test_a_wrapped_llama_sends_and_computes_inside_a_worker_what_the_plain_one_does():
  own, dense = (
    real_sizes.cost(SMALL, 'AdamW', x) for x in ('error_feedback', 'dense')
  )
  assert dense.between > 15 * own.between
  assert own.inside < 1.05 * dense.inside
  assert own.flops < 1.05 * dense.flops


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('method', 'saving'),
  [
    ('error_feedback', 30),
    ('sign_momentum', 20),
    ('gossip', 22),
    ('compression', 60),
    ('local_steps', 29),
  ],
)
def test_a_method_on_shards_saves_its_bytes(method, saving):
  own, dense = cost('adamw', method), cost('adamw', DENSE)
  assert dense.between > saving * own.between
  assert own.between == pytest.approx(own.ledger, rel=0.02)
  assert own.inside < 1.05 * dense.inside
  # Gossip rotates its message and three decodings, each by three products of size 64.
  entries = dense.held / 12  # of a shard, beside two moments
  rotations = 4 * 3 * 2 * 64 * entries if method == 'gossip' else 0
  assert own.flops < 1.05 * dense.flops + rotations


def test_muon_sends_its_shard_twice_inside_a_worker():
  muon, adamw = (cost(x, DENSE) for x in ('muon_adamw', 'adamw'))
  shard = adamw.held / 3  # beside two moments
  assert muon.inside - adamw.inside < 2 * shard
  assert muon.between == adamw.between


def test_lora_holds_two_bytes_per_frozen_weight():
  held = cost('adamw', DENSE, lora_rank=1).held
  weights = 8 * (4 * 512**2 + 3 * 512 * 2048)
  assert held * SHARDS == pytest.approx(2 * weights, rel=0.05)


def test_a_step_of_gpt2_moves_less_than_45_gigabytes():
  fields = {'runtime': 'mesh', 'workers': 1, 'batch_size': 8}
  config = trainer.load_config('pretrain:data_parallel', fields)
  config.dataset.sequence_length = 1024
  config.model = trainer.load_config('pretrain:gpt2_124m').model.to_dict()
  experiment = build.experiment(config, devices=pods.devices('h100:1', 1))
  with gpus.with_cudnn(gpus.GPUS['h100']):
    text = spmd.trace(experiment).lower().compile().as_text()
  assert launches.traffic(launches.read(text)) < 45e9


def top_k_updates(inner, *, axis_name):
  mean = transforms.mean_of_senders(
    update_cases.SPARSE, axis_name=axis_name, memory=memories.residual()
  )
  return transforms.step_ahead(optax.chain(inner, mean))


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('method', 'shape'),
  [
    # The partitioner aborted where it cut both axes of a few rows.
    (top_k_updates, (4096,)),
    (algorithms.cocktail_sgd, (4096,)),
    (top_k_updates, (40, 5120, 13_824)),
    (top_k_updates, (41, 5000, 13_824)),
  ],
  ids=['few_blocks', 'few_chunks', 'columns_of_13b', 'flat_blocks_of_13b'],
)
def test_top_k_compiles_on_shards(method, shape):
  mesh = runtime.make_mesh(
    devices=pods.devices('h100:8', 4), workers=4, model=8
  )
  workers = runtime.on_mesh(mesh, AXIS)
  tx = method(optax.sgd(0.1), axis_name=AXIS)

  def step(x, state):
    gradients, grad_fn = transforms.gradients_of(lambda x: x, x)
    return tx.update(gradients, state, x, grad_fn=grad_fn)

  specs = runtime.fsdp_specs(
    jax.ShapeDtypeStruct(shape, 'float32'), mesh, 'model'
  )
  x = workers.place(jax.ShapeDtypeStruct((4, *shape), 'float32'), specs)
  lowered = jax.jit(workers.spmd(step)).lower(x, workers.init(tx, x))
  audit = runtime.Audit.of(lowered, AXIS)
  assert 0 < sum(audit.between) < audit.dense


@pytest.mark.sampled
@pytest.mark.parametrize(
  'method', ['sign_server', 'mean_of_senders', 'mix_compressed']
)
def test_stacks_of_equal_matrices_save_kernels(method, monkeypatch):
  def kernels():
    tx = update_cases.METHODS[method]()
    program = gpu_updates.compiled(tx, [(256, 256)] * 18, lambda _, x: x)
    return launches.count(launches.read(program.as_text()), 'kernel')

  stacked = kernels()
  monkeypatch.setattr(_stacks, '_LARGEST', 0)
  assert stacked < 0.7 * kernels()

"""The trainer's steps and attention for GPUs, and the command `aot`."""

import functools
import os
import re

import jax
import jax.numpy as jnp
import pytest
from absl import flags
from absl.testing import flagsaver

from experiments.benchmarks import gpu_programs
from experiments.leaderboard import at_scale
from jax_dsgd import ledger, runtime, trainer
from jax_dsgd.trainer.aot import gpus, launches, pods
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import aot, command
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.models.language import attention

pytestmark = pytest.mark.slow
GPT2 = {
  'model': {
    'name': 'gpt2',
    'width': 128,
    'depth': 2,
    'heads': 2,
    'dtype': 'bfloat16',
  },
  'dataset.sequence_length': 64,
}


@pytest.fixture
def run_aot(capsys):
  def run(topology, config, **fields):
    flags.FLAGS.mark_as_parsed()
    with flagsaver.flagsaver(topology=topology):
      aot.main(command.Choice(*config.split(':'), fields))
    return capsys.readouterr().out

  return run


@pytest.mark.sampled
@pytest.mark.parametrize('gpu', gpus.GPUS)
def test_finetune_in_bfloat16_has_the_attention_of_its_gpu(gpu, run_aot):
  text = run_aot(f'{gpu}:1', 'finetune:smoke', **GPT2)
  fused = int(re.search(r"(\d+) are cuDNN's", text)[1])
  assert fused == (0 if gpu == 't4' else 4)  # Two layers, two passes
  assert 'It fits: ' in text
  assert re.search(r'resume +\S+ .?B held', text)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('variant', 'gpu'),
  [
    ('streaming', 'h100'),
    ('compression', 'a100'),
    ('error_feedback', 't4'),
    ('sign_momentum', 'h100'),
    ('gossip', 't4'),
  ],
)
def test_pretrain_compiles_with_each_method(variant, gpu, run_aot):
  text = run_aot(f'{gpu}:4', f'pretrain:{variant}', runtime='mesh')
  sent = {'streaming': 'all-', 'gossip': 'collective-permute'}
  assert re.search(f'between GPUs +{sent.get(variant, "all-gather")}', text)


@pytest.mark.parametrize(
  'variant',
  [
    'llama_1b_error_feedback',
    *(f'gpt2_124m_{x}' for x in base.CALLS if x != 'error_feedback'),
  ],
)
def test_a_variant_for_pods_fits_and_sends_what_it_counts(variant, run_aot):
  assert 'It fits: ' in run_aot('h100:64', f'pretrain:{variant}')


def test_aot_warns_of_shards_that_repeat_a_payload(run_aot):
  fields = {'runtime': 'mesh', 'shards': 2, 'model.width': 256}
  fields['algorithm'] = {'name': 'ef_sign_sgd', 'learning_rate': 0.1}
  with pytest.warns(UserWarning, match='use one of the five methods'):
    run_aot('h100:4', 'pretrain:muon', workers=2, **fields)


def test_attention_within_documents_compiles_for_a_t4():
  mesh = runtime.make_mesh(devices=pods.devices('t4:1', 1), workers=1)
  workers = runtime.emulate(2, mesh=mesh)

  def loss(x):
    starts = jnp.zeros(x.shape[:2], jnp.int32)
    return attention.plain(x, x, x, starts).sum()

  x = workers.place(jax.ShapeDtypeStruct((2, 2, 64, 2, 64), 'bfloat16'))
  program = workers.spmd(jax.grad(loss)).trace(x).lower().compile()
  found = launches.read(program.as_text())
  products = [x.instruction.result for x in found if x.kind == 'product']
  assert {re.search(r'\w+', x)[0] for x in products} == {'f32'}


@pytest.mark.sampled
@pytest.mark.parametrize('batch_size', [8, 512])  # One chunk of logits, or two
def test_fsdp_scatters_the_gradient_of_the_output_layer(batch_size):
  fields = GPT2 | {
    'model': GPT2['model'] | {'vocabulary': 16384},
    'algorithm': {'name': 'allreduce_sgd', 'learning_rate': 0.1},
    'no_decay': None,
    'runtime': 'mesh',
    'workers': 1,
    'shards': 4,
    'batch_size': batch_size,
  }
  config = trainer.load_config('finetune:smoke', fields)
  experiment = build.experiment(config, devices=pods.devices('h100:4', 1))
  text = spmd.trace(experiment).lower().compile().as_text()
  large = [x for x in ledger.collectives(text) if x.nbytes >= 2 * 16384 * 128]
  assert {x.kind for x in large} == {'reduce-scatter'}


def test_aot_says_that_a_config_does_not_fit(run_aot):
  model = GPT2['model'] | {'width': 4096, 'depth': 8}
  dense = {'name': 'allreduce_sgd', 'learning_rate': 0.1, 'momentum': 0.9}
  text = run_aot(
    't4:1', 'finetune:smoke', model=model, algorithm=dense, no_decay=None
  )
  assert re.search(r'^It does not fit: .*Tesla T4\.$', text, re.M)


def test_the_flags_of_the_user_are_kept(monkeypatch):
  own = '--xla_dump_to=here --xla_gpu_enable_triton_gemm=true'
  monkeypatch.setenv('XLA_FLAGS', own)
  gpus.set_flags()
  gpus.set_flags()
  assert os.environ['XLA_FLAGS'].endswith(own)
  assert os.environ['XLA_FLAGS'].count('triton_gemm') == 1
  assert os.environ['XLA_FLAGS'].count('autotune_level=0') == 1


@pytest.mark.parametrize(
  ('topology', 'message'),
  [('t4', 'such as t4:1'), ('h100:0', 'number'), ('l4:1', 't4, a100, h100')],
)
def test_a_wrong_topology_gets_one_line(topology, message):
  with pytest.raises(errors.ConfigError, match=message):
    pods.devices(topology, 1)


def test_the_programs_of_a_run_are_recorded_and_compiled():
  def run():
    power = jax.jit(lambda x: functools.reduce(jnp.matmul, [x] * 30))
    power(jnp.ones((64, 64)))

  ((nbytes,),) = gpu_programs.of_run(run, ['t4']).values()
  assert nbytes >= 2 * 4 * 64**2


@pytest.mark.slow
@pytest.mark.parametrize('variant', at_scale.VARIANTS)
def test_the_study_at_124_million_parameters_fits_eight_gpus(variant, run_aot):
  text = run_aot('a100:8', f'{at_scale.__file__}:{variant}')
  assert 'It fits: ' in text

"""The trainer's steps are traced and lowered for TPUs and GPUs, on a mesh of CPUs."""

import pytest

from jax_dsgd import trainer
from jax_dsgd._internal import devices
from jax_dsgd.trainer.aot import gpus
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import spmd

pytestmark = pytest.mark.slow
LLAMA = {
  'runtime': 'mesh',
  'workers': 2,
  'batch_size': 4,
  'dataset.sequence_length': 128,
  'dataset.roles': 4,
  'model': {
    'name': 'llama',
    'width': 64,
    'depth': 1,
    'heads': 1,
    'dtype': 'bfloat16',
  },
  'algorithm.optimizer': {'name': 'adamw', 'learning_rate': 0.01},
}
# By platform: its name in a lowering, and that of its attention kernel
KERNELS = {'tpu': ('tpu', 'splash_mha_fwd'), 'gpu': ('cuda', 'fmhaSoftmax')}


@pytest.mark.parametrize('shards', [1, 2])
@pytest.mark.parametrize('platform', KERNELS)
def test_a_language_model_gets_its_fused_attention(
  platform, shards, monkeypatch
):
  config = trainer.load_config('methods', LLAMA | {'shards': shards})
  experiment = build.experiment(config)
  monkeypatch.setattr(devices, 'platform', lambda mesh=None: platform)
  target, kernel = KERNELS[platform]
  with gpus.with_cudnn(gpus.GPUS['h100'] if platform == 'gpu' else None):
    traced = spmd.trace(experiment)
    assert kernel in traced.lower(lowering_platforms=(target,)).as_text()


def test_a_pipeline_on_a_mesh_gives_the_emulated_loss(tmp_path):
  emulated, on_mesh = (
    trainer.run(
      trainer.load_config('pipeline:smoke', {'runtime': x}), tmp_path / x
    )
    for x in ('emulate', 'mesh')
  )
  assert on_mesh['test_loss'] == pytest.approx(emulated['test_loss'], rel=1e-3)

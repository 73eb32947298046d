"""The compressors' kernels compile for a TPU, and their cycles are counted."""

import importlib.util
import pathlib
import subprocess
import sys

import jax
import pytest

from experiments.benchmarks import kernels
from jax_dsgd import compressors, runtime
from jax_dsgd.trainer.aot import pods


def needs_libtpu(test):
  is_missing = importlib.util.find_spec('libtpu') is None
  skip = pytest.mark.skipif(is_missing, reason='libtpu is missing')
  return pytest.mark.aot(pytest.mark.slow(skip(test)))


def test_bundles_count_with_the_iterations_of_their_loops():
  text = """
     0   :  { %s0 = smov 0 }
   0x2 LB: > { %s1 = sphi %s0, %s2 /* iteration index, stage = 2 */ }
   0x4 LB: >> { %s3 = sphi %s0, %s4  ;;  %s4 = sadd.s32 1, %s3 }
   0x5   : >> { %p1 = scmp.ge.s32.totalorder %s4, 7 /* loop exit test */ }
   0x9   : >> { %5 = sbr.rel (!%p1) target = $region1 }
  0x10   : > { %p2 = scmp.ge.s32.totalorder %s2, 5 /* loop exit test */ }
  0x11   : > { %6 = sbr.rel (!%p2) target = $region2 }
  0x16   :  { %7 = vsyncpa }
  """
  # Three steps of the grid, with 10 bundles of their own and 7 times 10 others
  assert kernels.bundles(text) == 2 + 3 * (10 + 7 * 10) + 1
  with pytest.raises(ValueError, match='loops that begin and end'):
    kernels.bundles(text.replace('sbr.rel', 'jump'))


@needs_libtpu
@pytest.mark.parametrize(
  ('compressor', 'shape', 'dtype'),
  [
    (compressors.scaled_blocks(8), (960, 320), 'bfloat16'),
    (compressors.ternary(), (3210, 130), 'float32'),
    (compressors.microscaled('nvfp4'), (2, 960, 320), 'float32'),
    (compressors.block_top_k(1 / 64, block=4096), (2**20,), 'float32'),
    (compressors.block_top_k(1 / 29, block=1856), (1856 * 600,), 'bfloat16'),
    (compressors.block_top_k(0.03, block=96), (2, 960, 960), 'float32'),
  ],
  ids=str,
)
def test_emulated_workers_on_one_chip_get_kernels(compressor, shape, dtype):
  mesh = runtime.make_mesh(devices=pods.devices('v5e:2x2', 1), workers=1)

  def exchange(x):
    coder = compressors.for_tree(compressor, x, jax.random.key(0))
    (payload,), error = coder.encode_with_error(x)
    return coder.leaves[0].decode_sum(
      jax.lax.all_gather(payload, 'workers')
    ), error

  sharding = jax.NamedSharding(mesh, jax.P())
  x = jax.ShapeDtypeStruct((2, *shape), dtype, sharding=sharding)
  with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
    traced = jax.jit(runtime.emulate(2).spmd(exchange)).trace(x)
  text = traced.lower().compile().as_text()
  assert text.count('"tpu_custom_call"') >= 2
  assert ' sort(' not in text


@needs_libtpu
def test_the_search_of_block_top_k_costs_more_than_its_memory_traffic():
  command = (
    '-m experiments.benchmarks.accelerators --only=block_top --rows=2048'
  )
  root = pathlib.Path(__file__).parents[2]
  table = subprocess.check_output(
    [sys.executable, *command.split()], cwd=root, text=True, timeout=300
  )
  encode = float(table.splitlines()[-1].split()[2])
  assert 3 < encode < 8

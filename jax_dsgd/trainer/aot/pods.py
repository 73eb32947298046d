"""Describes accelerators that are not there, so that programs can be compiled for them."""

from __future__ import annotations

import os
from typing import Any

import jax
from jax.experimental import topologies

from jax_dsgd.trainer import extras
from jax_dsgd.trainer.config import errors

# The peak of a chip in bfloat16, by `Device.device_kind`: a multiplication and an
# addition in each cell of its matrix units. On v5e, 197 TFLOP/s at 1.5 GHz.
FLOPS_PER_CYCLE = {
  'TPU v4': 2 * 8 * 128**2,
  'TPU v5 lite': 2 * 4 * 128**2,
  'TPU v5': 2 * 8 * 128**2,
}
# What XLA needs to know of an NVIDIA H100 with 80 GB.
_H100 = """
gpu_device_info {
  cuda_compute_capability { major: 9 }
  core_count: 132
  fpus_per_core: 128
  clock_rate_ghz: 1.98
  device_memory_size: 85000000000
  memory_bandwidth: 3352000000000
  l2_cache_size: 52428800
  threads_per_warp: 32
  threads_per_block_limit: 1024
  threads_per_core_limit: 2048
  block_dim_limit_x: 2147483647
  block_dim_limit_y: 65535
  block_dim_limit_z: 65535
  shared_memory_per_core: 233472
  shared_memory_per_block: 49152
  shared_memory_per_block_optin: 232448
  registers_per_core_limit: 65536
  registers_per_block_limit: 65536
}
platform_name: "CUDA"
device_description_str: "NVIDIA H100 80GB HBM3"
"""


def devices(topology: str, slices: int) -> list[Any]:
  """Returns the devices of described machines.

  Call it before JAX has started.

  Args:
    topology: the chips of a TPU slice, such as 'v5e:4x4', or the GPUs of a
      host, such as 'h100:8'.
    slices: the number of slices or hosts.

  Raises:
    errors.ConfigError: an unknown topology, or its compiler is missing.
  """
  # libtpu would look for the chips of this machine.
  os.environ.update(
    TPU_SKIP_MDS_QUERY='1',
    TPU_ACCELERATOR_TYPE='v5litepod-16',
    TPU_WORKER_HOSTNAMES='localhost',
    ALLOW_MULTIPLE_LIBTPU_LOAD='1',
  )
  jax.config.update('jax_platforms', 'cpu')
  kind, _, count = topology.partition(':')
  if kind != 'h100':
    with errors.config_errors(f'--topology={topology}'):
      extras.require('aot')
  try:
    if kind == 'h100':
      # There is no GPU to try kernels on, and a command buffer would hide them
      # from the text of the program.
      os.environ['XLA_FLAGS'] = (
        '--xla_gpu_autotune_level=0 --xla_gpu_shard_autotuning=false '
        '--xla_gpu_enable_command_buffer='
      )
      described = topologies.get_topology_desc(
        '', 'cuda', target_config=_H100, topology=f'{slices}x1x{count}'
      )
    else:
      # One device per chip, as on a real v4.
      options = {'chip_config_name': 'megacore'} if kind == 'v4' else {}
      described = topologies.get_topology_desc(
        topology, 'tpu', num_slices=slices, **options
      )
  except (RuntimeError, ValueError) as error:
    raise errors.ConfigError(
      f'--topology={topology} must be one that libtpu knows (the extra aot), or '
      f'h100:8 (the extra cuda): {error}'
    ) from error
  return list(described.devices)

"""Describes NVIDIA GPUs for AOT compilation, which needs only JAX's CUDA plugin."""

from __future__ import annotations

import contextlib
import ctypes
import functools
from collections.abc import Iterator
from typing import Any, NamedTuple
from unittest import mock

import jax
from jax.experimental import topologies

from jax_dsgd._internal import jax_flags


class Gpu(NamedTuple):
  """What XLA needs to know of a GPU, from its data sheet."""

  name: str  # `Device.device_kind`
  capability: tuple[int, int]
  memory: float  # bytes that a program can get
  bandwidth: float  # bytes per second
  l2_mib: int
  gigahertz: float
  cores: int
  units_per_core: int
  threads_per_core: int
  shared_kib_per_core: int
  shared_kib_per_block: int


GPUS = {
  't4': Gpu('Tesla T4', (7, 5), 15.8e9, 320e9, 4, 1.59, 40, 64, 1024, 64, 64),
  'a100': Gpu('NVIDIA A100-SXM4-40GB', (8, 0), 42e9, 1555e9, 40, 1.41, 108, 64, 2048, 164, 163),
  'h100': Gpu('NVIDIA H100 80GB HBM3', (9, 0), 85e9, 3352e9, 50, 1.98, 132, 128, 2048, 228, 227),
}  # fmt: skip
_CUDNN_VERSION = 91000  # JAX's CUDA extras install this one or a newer.


def named(device_kind: str) -> Gpu | None:
  """Returns the GPU with this `Device.device_kind`; None for other devices."""
  return {x.name: x for x in GPUS.values()}.get(device_kind)


def set_flags() -> None:
  """Adds to `XLA_FLAGS` what compilation without a GPU needs, unless the user has set it."""
  jax_flags.add_xla_flags(
    # There is no GPU to tune kernels on, so products are cuBLAS's and not Triton's.
    xla_gpu_autotune_level='0',
    xla_gpu_shard_autotuning='false',
    xla_gpu_enable_triton_gemm='false',
    # A command buffer would hide kernels from the text of the program.
    xla_gpu_enable_command_buffer='',
  )


def devices(gpu: Gpu, count: int, hosts: int = 1) -> list[Any]:
  """Returns the devices of hosts with `count` GPUs each. Call it before JAX has started."""
  set_flags()
  info = {
    'core_count': gpu.cores,
    'fpus_per_core': gpu.units_per_core,
    'clock_rate_ghz': gpu.gigahertz,
    'device_memory_size': int(gpu.memory),
    'memory_bandwidth': int(gpu.bandwidth),
    'l2_cache_size': gpu.l2_mib << 20,
    'threads_per_warp': 32,
    'threads_per_block_limit': 1024,
    'threads_per_core_limit': gpu.threads_per_core,
    'block_dim_limit_x': 2**31 - 1,
    'block_dim_limit_y': 2**16 - 1,
    'block_dim_limit_z': 2**16 - 1,
    'shared_memory_per_core': gpu.shared_kib_per_core << 10,
    'shared_memory_per_block': 48 << 10,
    'shared_memory_per_block_optin': gpu.shared_kib_per_block << 10,
    'registers_per_core_limit': 2**16,
    'registers_per_block_limit': 2**16,
    'cuda_compute_capability': '{{ major: {} minor: {} }}'.format(
      *gpu.capability
    ),
  }
  fields = ' '.join(f'{name}: {value}' for name, value in info.items())
  described = topologies.get_topology_desc(
    '',
    'cuda',
    target_config=f'gpu_device_info {{ {fields} }} platform_name: "CUDA" '
    f'device_description_str: "{gpu.name}"',
    topology=f'{hosts}x1x{count}',
  )
  return list(described.devices)


@contextlib.contextmanager
def with_cudnn(gpu: Gpu | None) -> Iterator[None]:
  """Lets traced programs use cuDNN's attention as they would on this GPU.

  JAX asks the local machine for its cuDNN and its GPU, and has no option to skip
  that. Whether cuDNN accepts a call shows only on a device.

  The kernel is compiled as an opaque call, which cannot run. Under its own name, XLA in
  JAX 0.12.1 would ask cuDNN to build it, which fails without a device.
  """
  if gpu is None:
    yield
    return
  from jax._src.cudnn import fused_attention_stablehlo as cudnn

  def parsed(capability: str) -> tuple[int, ...]:
    return tuple(map(int, capability.split('.')))

  name_of = cudnn.get_custom_call_name
  answers = {
    'get_custom_call_name': lambda *x, **kwargs: _opaque(name_of(*x, **kwargs)),
    'check_cudnn_version': lambda: _CUDNN_VERSION,
    'check_compute_capability': lambda x: gpu.capability >= parsed(x),
    'is_cuda_compute_capability_equal': lambda x: gpu.capability == parsed(x),
  }
  with mock.patch.multiple(cudnn, **answers):
    yield


@functools.cache
def _opaque(target: str) -> str:
  """Registers a stand-in for a custom call, and returns its name."""
  name = f'aot{target}'
  handler = jax.ffi.pycapsule(ctypes.CDLL(None).abort)
  jax.ffi.register_ffi_target(name, handler, platform='CUDA', api_version=0)
  return name

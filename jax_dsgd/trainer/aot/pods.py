"""Describes accelerators that are not there, so that programs can be compiled for them."""

from __future__ import annotations

import os
from typing import Any

import jax
from jax.experimental import topologies

from jax_dsgd.trainer import extras
from jax_dsgd.trainer.aot import gpus
from jax_dsgd.trainer.config import errors

# The peak of a chip in bfloat16, by `Device.device_kind`: a multiplication and an
# addition in each cell of its matrix units. On v5e, 197 TFLOP/s at 1.5 GHz.
FLOPS_PER_CYCLE = {
  'TPU v4': 2 * 8 * 128**2,
  'TPU v5 lite': 2 * 4 * 128**2,
  'TPU v5': 2 * 8 * 128**2,
}
_OR_GPUS = f'or one of the GPUs {", ".join(gpus.GPUS)}'


def devices(topology: str, slices: int) -> list[Any]:
  """Returns the devices of described machines.

  Call it before JAX has started.

  Args:
    topology: the chips of a TPU slice, such as 'v5e:4x4', or the GPUs of a
      host, such as 'h100:8', 'a100:4' or 't4:1'.
    slices: the number of slices or hosts.

  Raises:
    errors.ConfigError: an unknown topology, or its compiler is missing.
  """
  jax.config.update('jax_platforms', 'cpu')
  kind, _, count = topology.lower().partition(':')
  is_gpu = kind in gpus.GPUS
  if is_gpu and not (count.isdecimal() and int(count)):
    raise errors.ConfigError(
      f'--topology={topology} must give the number of GPUs, such as {kind}:1'
    )
  try:
    if is_gpu:
      return gpus.devices(gpus.GPUS[kind], int(count), slices)
    return _tpus(topology, slices)
  except (RuntimeError, ValueError) as error:
    need = (
      "needs JAX's CUDA plugin (the extra cuda)"
      if is_gpu
      else f'must be one that libtpu knows (the extra tpu), {_OR_GPUS}'
    )
    raise errors.ConfigError(
      f'--topology={topology} {need}: {error}'
    ) from error


def _tpus(topology: str, slices: int) -> list[Any]:
  # libtpu would look for the chips of this machine.
  os.environ.update(
    TPU_SKIP_MDS_QUERY='1',
    TPU_ACCELERATOR_TYPE='v5litepod-16',
    TPU_WORKER_HOSTNAMES='localhost',
    ALLOW_MULTIPLE_LIBTPU_LOAD='1',
  )
  with errors.config_errors(f'--topology={topology} (a TPU slice, {_OR_GPUS})'):
    extras.require('tpu')
  # One device per chip, as on a real v4.
  options = {'chip_config_name': 'megacore'} if topology[:3] == 'v4:' else {}
  described = topologies.get_topology_desc(
    topology, 'tpu', num_slices=slices, **options
  )
  return list(described.devices)

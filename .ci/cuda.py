"""Prints the packages with which this Python's JAX compiles for GPUs, without CUDA's libraries."""

import importlib.metadata
import importlib.util
import re

COMPILERS = {
  '12': ['nvidia-cuda-nvcc-cu12'],
  '13': ['nvidia-cuda-nvcc', 'nvidia-nvvm'],
}


def cuda_version() -> str:
  """Returns the CUDA of an installed plugin, or else that of JAX's extra `cuda`."""
  for version in COMPILERS:
    if importlib.util.find_spec(f'jax_cuda{version}_plugin'):
      return version
  requirements = '\n'.join(importlib.metadata.requires('jax') or ())
  return re.findall(r'jax-cuda(\d+)-plugin.*extra == "cuda"', requirements)[0]


def packages() -> list[str]:
  """Returns the two parts of the plugin, in JAX's version, and the compiler."""
  cuda = cuda_version()
  jax = importlib.metadata.version('jax')
  plugin = [f'jax-cuda{cuda}-{x}=={jax}' for x in ('plugin', 'pjrt')]
  return plugin + COMPILERS[cuda]


if __name__ == '__main__':
  print(*packages())

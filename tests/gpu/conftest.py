"""These tests compile for GPUs and run nothing. `make test-gpu` gives them the CUDA plugin."""

import importlib.util

import jax
import pytest

from jax_dsgd.trainer.aot import gpus

PLUGINS = ('jax_cuda12_plugin', 'jax_cuda13_plugin')
HAS_PLUGIN = any(map(importlib.util.find_spec, PLUGINS))
if HAS_PLUGIN:
  gpus.set_flags()
else:
  collect_ignore_glob = ['*_test.py']


@pytest.fixture(autouse=True)
def _without_the_cache():
  """A cached program cannot be loaded without a device."""
  jax.config.update('jax_enable_compilation_cache', False)
  yield
  jax.config.update('jax_enable_compilation_cache', True)

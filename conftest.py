"""The plugins that choose and time tests, and the names that doctests use without imports."""

import importlib.util
import os

import jax
import jax.numpy as jnp
import optax
import pytest

pytest_plugins = ['tests.selection', 'tests.durations']
os.environ['KERAS_BACKEND'] = 'jax'

# PyTorch is optional: only benchmarks compare with it.
collect_ignore_glob = ['tests/trainer/data/text/referee.py']
if not all(map(importlib.util.find_spec, ('torch', 'transformers'))):
  collect_ignore_glob += ['experiments/benchmarks/slow_links/*_torch.py']
  collect_ignore_glob += ['experiments/benchmarks/cpu_updates_torch.py']
  collect_ignore_glob += ['experiments/on_gpu/peers_torch.py']
if not importlib.util.find_spec('peft'):
  collect_ignore_glob += ['experiments/benchmarks/chat_torch.py']
if not importlib.util.find_spec('torchft'):
  collect_ignore_glob += ['experiments/benchmarks/sites_torch.py']


@pytest.fixture(autouse=True, scope='session')
def _imported_names(doctest_namespace):
  doctest_namespace.update(jax=jax, jnp=jnp, optax=optax)


@pytest.fixture(autouse=True, scope='session')
def _own_folders(tmp_path_factory):
  """Keeps tests, and the processes that they start, out of the user's token cache and ~/.ray."""
  with pytest.MonkeyPatch.context() as patch:
    ray_token = tmp_path_factory.mktemp('ray') / 'auth_token'
    patch.setenv('RAY_AUTH_TOKEN_PATH', str(ray_token))
    patch.setenv('JAX_DSGD_CACHE', str(tmp_path_factory.mktemp('tokens')))
    yield

"""The plugins that choose and time tests, and the names that doctests use without imports."""

import os

import jax
import jax.numpy as jnp
import optax
import pytest

pytest_plugins = ['tests.selection', 'tests.durations']
os.environ['KERAS_BACKEND'] = 'jax'

# These files import PyTorch, which only the comparisons with it need.
collect_ignore_glob = [
  'tests/trainer/data/text/referee.py',
  'experiments/*_torch.py',
]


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

"""Says what to install when an optional dependency is missing, or does not fit the others."""

from __future__ import annotations

import contextlib
import importlib.metadata
import importlib.util
import re
import traceback
from collections.abc import Iterator

# The modules that each extra of setup.cfg adds to the library's dependencies.
# pandas is required only when a table is read.
_MODULES = {
  'experiments': (
    'flax',
    'matplotlib',
    'ml_collections',
    'tensorboardX',
    'tqdm',
  ),
  'lm': ('grain', 'huggingface_hub', 'pyarrow', 'safetensors', 'tokenizers'),
  'wandb': ('wandb',),
  'async': ('ray',),
  'aot': ('libtpu',),
}
# The packages whose import can fail beside another version of JAX, NumPy or protobuf
_PACKAGES = {
  **{module: module for names in _MODULES.values() for module in names},
  'orbax': 'orbax-checkpoint',
  'pandas': 'pandas',
}
# The first JAX on which no Flax can be imported, as in setup.cfg
_JAX_TOO_NEW = '0.12.2'
# By the plugin of an accelerator, the extra of JAX that keeps the two versions together
_PLUGINS = {
  'jax_cuda12_plugin': 'cuda12',
  'jax_cuda13_plugin': 'cuda13',
  'libtpu': 'tpu',
}


class MissingExtraError(ModuleNotFoundError):
  """A module of an extra is not installed, or not in a version that works."""


def require(extra: str) -> None:
  """Raises `MissingExtraError` unless all modules of an extra are installed."""
  for module in _MODULES[extra]:
    require_module(module, extra)


def require_module(module: str, extra: str) -> None:
  """Raises `MissingExtraError` unless one module of an extra is installed."""
  if importlib.util.find_spec(module) is None:
    raise MissingExtraError(
      f"{module} is not installed: pip install 'jax-dsgd[{extra}]'{_plugins()}",
      name=module,
    )


def require_version(package: str, lowest: str) -> None:
  """Raises `MissingExtraError` for an old version, which another package may have installed."""
  version = _version(package)
  if () < _numbers(version) < _numbers(lowest):
    raise MissingExtraError(
      f"{package} {version} is too old: pip install '{package}>={lowest}'",
      name=package,
    )


@contextlib.contextmanager
def naming_broken_packages() -> Iterator[None]:
  """Turns a dependency's failure to import into a `MissingExtraError` that says what to install."""
  try:
    yield
  except Exception as error:
    # Of the packages that were being imported, the innermost has failed.
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    modules = [
      frame.f_globals.get('__name__', '').partition('.')[0]
      for frame in frames
      if frame.f_code.co_name == '<module>'
    ]
    broken = [_PACKAGES[x] for x in modules if x in _PACKAGES]
    if not broken:
      raise
    raise MissingExtraError(
      _advice(broken[-1], error), name=broken[-1]
    ) from error


def _advice(package: str, error: Exception) -> str:
  jax = _version('jax')
  install = f'--upgrade {package}'
  # Otherwise JAX stays, since it must match the plugin of an accelerator.
  if package == 'flax' and _numbers(jax) >= _numbers(_JAX_TOO_NEW):
    install += f" 'jax<{_JAX_TOO_NEW}'{_plugins()}"
  else:
    install += f' jax=={jax}'
  cause = ' '.join(f'{type(error).__name__}: {error}'.split())
  return (
    f'{package} {_version(package)} cannot be imported beside jax {jax}: '
    f'pip install {install}  # {cause[:160]}'
  )


def _plugins() -> str:
  """Returns the further arguments of pip, without which it may downgrade JAX below a plugin."""
  installed = filter(importlib.util.find_spec, _PLUGINS)
  return ''.join(f" 'jax[{_PLUGINS[x]}]'" for x in installed)


def _version(package: str) -> str:
  try:
    return importlib.metadata.version(package)
  except importlib.metadata.PackageNotFoundError:
    return '?'


def _numbers(version: str) -> tuple[int, ...]:
  return tuple(int(x) for x in re.findall(r'\d+', version))

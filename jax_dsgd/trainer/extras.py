"""Says what to install when an optional dependency is missing."""

from __future__ import annotations

import importlib.util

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
  'tpu': ('libtpu',),
}
# By the plugin of an accelerator, the extra of JAX that keeps the two versions together
_PLUGINS = {
  'jax_cuda12_plugin': 'cuda12',
  'jax_cuda13_plugin': 'cuda13',
  'libtpu': 'tpu',
}


class MissingExtraError(ModuleNotFoundError):
  """A module of an extra is not installed."""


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


def _plugins() -> str:
  """Returns the further arguments of pip, without which it may downgrade JAX below a plugin."""
  installed = filter(importlib.util.find_spec, _PLUGINS)
  return ''.join(f" 'jax[{_PLUGINS[x]}]'" for x in installed)

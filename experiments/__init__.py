"""The benchmarks and studies of a checkout. Runs are made by `jax_dsgd.trainer`."""

import importlib.util
import sys


def _install_old_paths() -> None:
  # The PyTorch side of a benchmark may run without JAX, and by an old path. The
  # table of paths needs no JAX, so there we skip `jax_dsgd/__init__.py` to read it.
  library = None
  if not importlib.util.find_spec('optax'):
    library = importlib.util.find_spec('jax_dsgd')
  if library:
    sys.modules[library.name] = importlib.util.module_from_spec(library)
  from experiments.compat import finder

  if library:
    del sys.modules[library.name]
  finder.install(__name__)


_install_old_paths()

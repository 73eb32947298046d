"""Entry points of a checkout, benchmarks and studies. Runs are made by `jax_dsgd.trainer`."""

import importlib.util

# The PyTorch side of a benchmark may run in an environment without JAX.
if importlib.util.find_spec('optax'):
  from experiments.compat import finder

  finder.install(__name__)

"""`python -m experiments.launch.asynchronous` is a deprecated name of `jax-dsgd serve`."""

from experiments.compat import finder
from jax_dsgd._internal.formats import deprecation
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  deprecation.warn('experiments.launch.asynchronous', 'jax-dsgd serve')
  cli.execute('serve')
else:
  finder.forward(__name__)

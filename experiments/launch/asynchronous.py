"""`python -m experiments.launch.asynchronous` is a deprecated name of `jax-dsgd serve`."""

from jax_dsgd.compat import deprecation, modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  deprecation.warn('experiments.launch.asynchronous', 'jax-dsgd serve')
  cli.execute('serve')
else:
  modules.forward(__name__)

"""`python -m experiments.sweep` is `jax-dsgd sweep`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('sweep')
else:
  modules.forward(__name__)

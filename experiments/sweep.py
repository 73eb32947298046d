"""`python -m experiments.sweep` is `jax-dsgd sweep`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('sweep')
else:
  finder.forward(__name__)

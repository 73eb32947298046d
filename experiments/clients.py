"""`python -m experiments.clients` is `jax-dsgd clients`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('clients')
else:
  finder.forward(__name__)

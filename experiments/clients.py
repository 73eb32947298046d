"""`python -m experiments.clients` is `jax-dsgd clients`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('clients')
else:
  modules.forward(__name__)

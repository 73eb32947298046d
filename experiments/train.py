"""`python -m experiments.train` is `jax-dsgd train`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('train')
else:
  modules.forward(__name__)

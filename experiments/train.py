"""`python -m experiments.train` is `jax-dsgd train`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('train')
else:
  finder.forward(__name__)

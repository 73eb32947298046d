"""`python -m experiments.plan` is `jax-dsgd plan`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('plan')
else:
  finder.forward(__name__)

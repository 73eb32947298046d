"""`python -m experiments.plan` is `jax-dsgd plan`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('plan')
else:
  modules.forward(__name__)

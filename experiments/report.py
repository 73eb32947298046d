"""`python -m experiments.report` is `jax-dsgd report`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('report')
else:
  modules.forward(__name__)

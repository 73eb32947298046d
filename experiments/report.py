"""`python -m experiments.report` is `jax-dsgd report`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('report')
else:
  finder.forward(__name__)

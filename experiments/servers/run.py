"""`python -m experiments.servers.run` is `jax-dsgd serve`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('serve')
else:
  finder.forward(__name__)

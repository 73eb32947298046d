"""`python -m experiments.servers.run` is `jax-dsgd serve`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('serve')
else:
  modules.forward(__name__)

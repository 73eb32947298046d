"""`python -m experiments.launch.aot` is `jax-dsgd aot`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('aot')
else:
  modules.forward(__name__)

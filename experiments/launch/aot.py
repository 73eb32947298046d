"""`python -m experiments.launch.aot` is `jax-dsgd aot`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import main as cli

if __name__ == '__main__':
  cli.execute('aot')
else:
  finder.forward(__name__)

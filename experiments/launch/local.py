"""`python -m experiments.launch.local` is `jax-dsgd launch`."""

from jax_dsgd.compat import modules
from jax_dsgd.trainer.cli import launch

if __name__ == '__main__':
  launch.main()
else:
  modules.forward(__name__)

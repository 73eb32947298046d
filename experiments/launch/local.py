"""`python -m experiments.launch.local` is `jax-dsgd launch`."""

from experiments.compat import finder
from jax_dsgd.trainer.cli import launch

if __name__ == '__main__':
  launch.main()
else:
  finder.forward(__name__)

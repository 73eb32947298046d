"""`python -m jax_dsgd.trainer` is `jax-dsgd`."""

from jax_dsgd.trainer.cli import main

if __name__ == '__main__':
  main.main()

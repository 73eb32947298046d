"""The command `jax-dsgd`. Only this package defines flags."""

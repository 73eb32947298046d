"""The entry point of `jax-dsgd serve`."""

"""Entry points of `jax-dsgd launch` and `jax-dsgd aot`."""

"""Benchmarks on hosts with slow links, beside PyTorch: `recipes` and `choice`.

Each host runs a `*_jax` or `*_torch` module. The latter need no JAX.
"""

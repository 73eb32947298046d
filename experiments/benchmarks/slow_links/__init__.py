"""Benchmarks on hosts with slow links, beside PyTorch: `network`, `recipes` and `finetune`.

Each host runs a `*_jax` or `*_torch` module. The latter need no JAX.
"""

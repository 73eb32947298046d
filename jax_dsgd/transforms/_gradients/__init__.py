"""Transforms of gradients: accumulation, momentum, proximal steps, non-finite values."""

"""Tests a method, a compressor or a topology of your own: see `check`."""

from jax_dsgd.testing._check import check

__all__ = ('check',)

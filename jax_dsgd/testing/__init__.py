"""Tests a method, a compressor or a topology of your own: see `check`."""

from jax_dsgd.testing._check import check
from jax_dsgd.testing._stability import margins

__all__ = ('check', 'margins')

"""Adds a method to a compiled Keras 3 model. Keras is imported only when you call `distribute`."""

from jax_dsgd.keras._model import Distributed, distribute

__all__ = ('Distributed', 'distribute')

"""Finds out from its trace what an optimizer does."""

"""Chooses among dense training and the six methods."""

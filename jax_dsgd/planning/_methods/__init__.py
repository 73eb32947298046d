"""Chooses among dense training and the five methods."""

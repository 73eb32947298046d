"""Bounds on staleness and consistency."""

"""Heterogeneous workers: groups, gradient codes, late and stale gradients."""

"""Means over workers: dense, compressed, low-rank, robust and sharded."""

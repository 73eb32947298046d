"""Flows: which result is the input of which task. They hold references, never arrays."""

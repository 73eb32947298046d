"""Experiments of published papers: one module each, with a function `table`."""

"""Checks and measures the library on a GPU. README.md beside this file has the results."""

"""Finds the stored runs whose program has changed since."""

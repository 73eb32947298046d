"""Compares methods on one task: test loss against link bytes and simulated time."""

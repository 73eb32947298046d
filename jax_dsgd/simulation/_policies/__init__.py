"""Policies: who waits for whom, and who computes what."""

"""Policies on real workers: a driver hands out tasks, and decides who waits for whom."""

"""Traces of events and of rounds, and their files."""

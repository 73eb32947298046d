"""Compiles ahead of time for described accelerators, and reads the programs."""

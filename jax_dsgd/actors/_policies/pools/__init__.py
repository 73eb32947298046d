"""Pools run the functions of a program, and hold their results by reference."""

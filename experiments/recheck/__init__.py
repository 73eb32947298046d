"""Reruns one cheap cell of every stored result, and lists those that moved."""

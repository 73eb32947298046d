"""Schedulers own the progress of workers. They have no clock: their caller tells the time."""

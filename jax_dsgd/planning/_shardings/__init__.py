"""Plans the shardings of a training step."""

"""What a run minimizes, how it is evaluated, and its schedule on a cluster."""

"""What the six methods cost in steps, with their defaults, on two tracks of small workloads."""

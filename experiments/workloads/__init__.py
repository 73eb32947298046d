"""What the five methods cost in steps, with their defaults, on twelve small workloads."""

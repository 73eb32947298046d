"""What the five methods cost in steps, with their defaults, on eighteen small workloads."""

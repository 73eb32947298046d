"""Plans pipelines over heterogeneous machines, and their recovery."""

"""Plans the overlap of communication with computation."""

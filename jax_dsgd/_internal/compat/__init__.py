"""Internal: keeps the library calls of earlier releases working."""

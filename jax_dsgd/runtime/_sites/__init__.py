"""A wrapped step on one site. `actors._loops` connects it to the others."""

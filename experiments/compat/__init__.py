"""Internal: the modules that `experiments` and `configs` had in earlier releases."""

"""The five methods at the top of the package, and the parts that only they use."""

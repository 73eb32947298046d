"""The fields of a config, and how config files are written and loaded."""

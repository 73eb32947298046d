"""Modules that only the package uses. Their earlier paths are in `formats.modules`."""

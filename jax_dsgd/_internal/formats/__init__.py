"""Internal: the stored files, config values and paths of earlier releases, in today's terms."""

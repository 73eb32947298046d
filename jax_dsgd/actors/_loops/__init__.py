"""Users' own loops as sites, and their head. See `runtime.across_sites`."""

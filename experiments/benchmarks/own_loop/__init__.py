"""A user's own loop across sites, against the link, a `Job` and torchft."""

"""What policies and sites share: jobs, records, and the connection to Ray."""

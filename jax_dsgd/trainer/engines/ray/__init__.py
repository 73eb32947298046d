"""Parameter servers on real processes that never wait for each other. Needs Ray."""

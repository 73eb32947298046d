"""Programs: a method, cut into the pure functions that workers and the server run."""

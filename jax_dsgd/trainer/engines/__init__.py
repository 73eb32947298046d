"""What executes a run: one SPMD program, a replayed trace, or Ray actors."""

"""Simulators that turn a cluster and a policy into a trace."""

"""Gossip: mixing with neighbors, gradient tracking, push-sum and dual ascent."""

"""Saves and restores the state of all workers, exactly or for another number of workers.

Memories, counters, keys and schedules are ordinary leaves of the state. So a
run that is saved, restored in a new process and continued is bit for bit the
run that was never interrupted.
"""

from jax_dsgd.checkpoint._checkpoints import Checkpoints
from jax_dsgd.checkpoint._resize import resize_workers

__all__ = (
  'Checkpoints',
  'resize_workers',
)

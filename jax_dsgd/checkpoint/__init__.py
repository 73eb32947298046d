"""Saves and restores the state of all workers, exactly or for another number of workers.

Memories, counters, keys and schedules are ordinary leaves of the state. So a
run that is saved, restored in a new process and continued is bit for bit the
run that was never interrupted. `from_dense` and `to_dense` switch between a
dense optimizer and a method.
"""

from jax_dsgd.checkpoint._checkpoints import Checkpoints
from jax_dsgd.checkpoint._dense import from_dense, to_dense
from jax_dsgd.checkpoint._migrate import upgrade_state
from jax_dsgd.checkpoint._resize import resize_workers

__all__ = (
  'Checkpoints',
  'from_dense',
  'resize_workers',
  'to_dense',
  'upgrade_state',
)

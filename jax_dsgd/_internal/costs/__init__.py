"""Internal: link bytes, reduction programs and placements.

Both a training step and the planners need these. Users take them from `planning`.
"""

from jax_dsgd._internal.costs._devices import devices_in_order
from jax_dsgd._internal.costs._placements import Placement, enumerate_placements
from jax_dsgd._internal.costs._programs import (
  Instruction,
  Program,
  enumerate_programs,
  pieces_sent,
  valid_instructions,
)
from jax_dsgd._internal.costs._rings import link_bytes, ring_seconds, ring_steps

__all__ = (
  'Instruction',
  'Placement',
  'Program',
  'devices_in_order',
  'enumerate_placements',
  'enumerate_programs',
  'link_bytes',
  'pieces_sent',
  'ring_seconds',
  'ring_steps',
  'valid_instructions',
)

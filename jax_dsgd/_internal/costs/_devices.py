"""The order in which placements and reduction programs number devices."""

from __future__ import annotations

from typing import Any

import jax


def devices_in_order() -> list[Any]:
  """Returns the devices of this program from the outermost level in.

  Those of a slice, and in it those of a process, follow each other.
  """
  return sorted(
    jax.devices(),
    key=lambda x: (getattr(x, 'slice_index', 0), x.process_index, x.id),
  )

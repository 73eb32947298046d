"""Migrates the step counter of `streaming_diloco` in formats 1 and 2.

Every fragment was sent one step later in the round. With a counter that is one
lower, all later events fall on the same steps of the run as they did then.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from jax_dsgd._internal.formats import stored_states


def upgrade(arrays: Mapping[str, Any], like: Any) -> dict[str, Any]:
  """Returns the leaves with today's counters. They stay on their devices.

  Args:
    arrays: the restored leaves, by name.
    like: the tree to restore.

  Raises:
    ValueError: `like` has dicts, which do not show whether a counter must change.
  """
  upgraded = dict(arrays)
  nodes = dict(stored_states.walk(like))
  for prefix, node in nodes.items():
    if not {'step', 'round', 'anchor', 'outer'} <= stored_states.fields(node):
      continue
    # The outer momentum of the first fragment
    momentum = nodes.get(f'{prefix}outer/0/1/0/')
    if type(momentum).__name__ == 'FragmentMomentumState':
      suffix = '' if f'{prefix[1:]}step' in arrays else '/value'  # NNX
      name = f'{prefix[1:]}step{suffix}'
      step = arrays[name]
      has_begun = (step > 0) | (arrays[f'{prefix[1:]}round{suffix}'] > 0)
      upgraded[name] = step - has_begun.astype(step.dtype)
    elif isinstance(momentum, Mapping) and 'trace' in momentum:
      raise ValueError(
        f'if {prefix.strip("/")!r} is the state of streaming_diloco, it may repeat or miss an '
        'outer step: restore it into the nnx.Optimizer itself, or the classes that `init` '
        'returns, not into dicts'
      )
  return upgraded

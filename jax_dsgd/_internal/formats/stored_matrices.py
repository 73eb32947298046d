"""Migrates the states of formats 1 to 3 whose methods took other axes as matrices.

What was computed for the wrong matrices starts again from zeros; a zero Q is drawn
anew. 16-bit sums are widened. Parameters, counters and all other leaves stay.
"""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping

import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal.formats.stored import shape_in

# The dtype and shape of each leaf, by name: 'float32[8, 4]'
Descriptions = Mapping[str, str]

# Of Muon and `dion`: a moment of a parameter, which may now have the other optimizer
_MOMENT = re.compile(
  r'(.*inner_states/)(?:muon|adam|True|False)/inner_state/(?:\d+/)*(?:memory/)?\w+/(.+)'
)
# Of `power_sgd` and `dion`: Q
_FACTOR = re.compile(r'((?:.*/)?channel)(?!.*residual)(/.*)?')
# Of `demo`: the coefficients of padded tiles
_COEFFICIENTS = re.compile(r'(.*/)?1/memory/residual(/.*)?')
# Of `distributed_muon`: chunks of matrices
_CHUNKS = re.compile(r'(.*/|)(gradients|owned_state|answers)/.+')


def applies(saved: Descriptions, expected: Descriptions) -> bool:
  """Whether `upgrade` explains every difference."""
  restarted = _restarted(saved, expected)
  return all(
    name in restarted or _widened(saved.get(name, '')) == expected.get(name)
    for name, _ in saved.items() ^ expected.items()
  )


def moves_only_moments(saved: Descriptions, expected: Descriptions) -> bool:
  """Whether the only difference is which leaves get Muon, as for a config's `muon` in format 3."""
  differences = saved.items() ^ expected.items()
  return applies(saved, expected) and all(
    _MOMENT.fullmatch(name) for name, _ in differences
  )


def upgrade(
  arrays: Mapping[str, np.ndarray], expected: Descriptions
) -> dict[str, np.ndarray]:
  """Returns today's leaves, and warns of those that restart. Those of another method stay."""
  saved = {name: f'{x.dtype}{list(x.shape)}' for name, x in arrays.items()}
  if not applies(saved, expected):
    return dict(arrays)
  restarted = _restarted(saved, expected)
  if restarted:
    warnings.warn(
      f'{len(restarted)} leaves of the stored optimizer state restart from zero, because their '
      f'matrices or tiles were corrected, such as {min(restarted)!r}',
      stacklevel=4,
    )
  upgraded = {}
  for name, text in expected.items():
    x = np.zeros(shape_in(text)) if name in restarted else arrays[name]
    upgraded[name] = x.astype(jnp.dtype(text.partition('[')[0]), copy=False)
  return upgraded


def _restarted(saved: Descriptions, expected: Descriptions) -> set[str]:
  """Returns the leaves that are new, gone or of another shape for a known reason."""

  def in_both(pattern, *groups):
    old, new = (
      {x.group(*groups) for x in map(pattern.fullmatch, names) if x}
      for names in (saved, expected)
    )
    return old & new

  moments = in_both(_MOMENT, 1, 2)
  channels = in_both(_FACTOR, 1)

  def is_known(name):
    old = shape_in(saved.get(name, '[]'))
    new = shape_in(expected.get(name, '[]'))
    if old == new:
      return False
    if match := _CHUNKS.fullmatch(name):
      muon = f'{match[1]}owned_state/state/inner_states/matrix/'
      return all(any(x.startswith(muon) for x in y) for y in (saved, expected))
    if not old or not new:
      if match := _MOMENT.fullmatch(name):
        return match.group(1, 2) in moments
    elif _COEFFICIENTS.fullmatch(name):
      return old[:-1] == new[:-1] and old[-1] > new[-1]
    match = _FACTOR.fullmatch(name)
    # Another rank is the user's change.
    return match and match[1] in channels and old[:-1] != new[:-1]

  return set(filter(is_known, saved.keys() | expected.keys()))


def _widened(description: str) -> str:
  return re.sub('^b?float16', 'float32', description)

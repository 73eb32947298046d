"""The field `pipelines` of a config: which machine runs which layers.

`{'machines': ((0, 1), (2,)), 'layers': ((4, 2), (6,)), 'micro_batches': (5, 3)}`
has two pipelines. In the first, machine 0 runs four layers and machine 1 two.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from jax_dsgd._internal import checks

Layout = Mapping[str, Any]
_KEYS = ('machines', 'layers', 'micro_batches', 'lost')


def check(where: str, layout: Any) -> None:
  """Raises `ValueError` unless this describes pipelines on different machines."""
  checks.instance(where, layout, Mapping, 'a dict, as `jax-dsgd plan` prints')
  for key in layout:
    checks.choice(f'a key of {where}', key, _KEYS)
  shares = _integers(f'{where}.micro_batches', layout.get('micro_batches'), 1)
  lengths = []
  for key, least in (('machines', 0), ('layers', 1)):
    rows = layout.get(key)
    if not isinstance(rows, tuple | list) or not 0 < len(rows) == len(shares):
      raise ValueError(
        f'{where}.{key} must have a tuple for each of the {len(shares)} pipelines of '
        f'micro_batches, got {rows!r}'
      )
    if not all(rows):
      raise ValueError(
        f'{where}.{key} must have a stage in each pipeline, got {rows!r}'
      )
    lengths.append(
      [
        len(_integers(f'{where}.{key}[{i}]', x, least))
        for i, x in enumerate(rows)
      ]
    )
  if lengths[0] != lengths[1]:
    raise ValueError(
      f'{where}.layers must have one number per machine, {lengths[0]}, got {lengths[1]}'
    )
  named = machines(layout) + _integers(
    f'{where}.lost', layout.get('lost', ()), 0
  )
  if len(set(named)) < len(named):
    raise ValueError(
      f'{where} must name each machine once in machines and lost, got {named}'
    )


def machines(layout: Layout) -> list[int]:
  """Returns the machines of all pipelines."""
  return [machine for row in layout['machines'] for machine in row]


def _integers(where: str, values: Any, least: int) -> list[int]:
  if not isinstance(values, tuple | list):
    raise ValueError(f'{where} must be a tuple of integers, got {values!r}')
  return [checks.integer(f'each of {where}', x, at_least=least) for x in values]

"""Numbers by which the head compares the sites' code and arguments. They tolerate rounding."""

from __future__ import annotations

import collections
import contextlib
import hashlib
from typing import Any

import jax
import numpy as np
from jax.extend import core

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves

# Sites with other devices may differ in these.
_IGNORED = 'sharding_constraint', 'reshard', 'convert_element_type'


def of_array(x: Any) -> float:
  """Returns a weighted sum of at most 16 positions along each axis."""
  x = leaves.to_words(x)
  sample = x[tuple(slice(None, None, -(-n // 16) or 1) for n in x.shape)]
  sample = np.nan_to_num(
    np.real(np.ravel(sample)).astype(float), posinf=0, neginf=0
  )
  return float(
    np.maximum(2 * sample, -sample) @ np.cos(np.arange(sample.size)) ** 2
  )


def of_program(name: str, closed: Any) -> dict[str, Any]:
  """Returns a hash of a program's operations and numbers, and the checksums of its constants."""
  counts = collections.Counter()
  for eqn in jaxprs.equations(closed.jaxpr):
    if eqn.primitive.name not in _IGNORED and not jaxprs.is_call(eqn):
      counts[eqn.primitive.name] += 1
    numbers = [v.val for v in eqn.invars if isinstance(v, core.Literal)]
    counts.update(f'{of_array(np.asarray(x)):.4g}' for x in numbers)
  digest = hashlib.sha256(str(sorted(counts.items())).encode()).hexdigest()
  return {f'hash of the code of {name}': digest[:8]} | {
    f'checksum of the constant {i} of {name}': of_array(x)
    for i, x in enumerate(closed.consts)
  }


def of_method(tx: Any, params: Any, axis: tuple[str, int]) -> dict[str, Any]:
  """Returns `of_program` for a method as a CPU traces it; none if it needs more arguments."""

  def update(x):
    return tx.update(x, tx.init(x), x)

  with jax.default_device('cpu'), collectives.cut_axis(axis[0]):
    with contextlib.suppress(
      AssertionError, LookupError, TypeError, ValueError
    ):
      return of_program(
        'the method', jax.make_jaxpr(update, axis_env=[axis])(params)
      )
  return {}

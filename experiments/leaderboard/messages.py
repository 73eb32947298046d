"""The collectives of one exchange, read from the traced update."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import jax
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import dataflow, jaxprs
from jax_dsgd._internal.leaves import PyTree

_KINDS = {
  'psum': 'all-reduce',
  'pmax': 'all-reduce',
  'pmin': 'all-reduce',
  'all_gather': 'all-gather',
  'reduce_scatter': 'reduce-scatter',
  'all_to_all': 'all-to-all',
  'ppermute': 'send',
}


def of_update(
  tx: optax.GradientTransformation, params: PyTree, axis_name: str, workers: int
) -> list[str]:
  """Returns the kinds of the collectives in an update that communicates.

  Those of one kind that do not wait for each other share a message, unless they go to
  different neighbors. Of several branches, the one with most collectives counts.

  >>> tx = transforms.mean_over('workers')
  >>> of_update(tx, [jax.numpy.ones(2), jax.numpy.ones(3)], 'workers', 8)
  ['all-reduce']
  """

  def update(params):
    gradients, grad_fn = transforms.gradients_of(lambda x: x, params)
    return optax.with_extra_args_support(tx).update(
      gradients, tx.init(params), params, grad_fn=grad_fn
    )

  jaxpr = jax.make_jaxpr(update, axis_env=[(axis_name, workers)])(params).jaxpr
  depths = _Depths()
  depths.run(jaxpr, [0] * len(jaxpr.invars))
  return [kind for _, kind, _ in sorted(depths.messages)]


class _Depths(dataflow.Analysis[int]):
  """The length of the longest chain of collectives before each value."""

  def __init__(self):
    super().__init__()
    self.messages: set[tuple[int, str, tuple[Any, ...]]] = set()
    self._visits = 0  # of collectives

  def constant(self, atom: Any) -> int:
    return 0

  def join(self, facts: Sequence[int]) -> int:
    return max(facts, default=0)

  def primitive(self, eqn: Any, operands: list[int]) -> list[int]:
    depth = self.join(operands)
    if kind := _KINDS.get(eqn.primitive.name.removesuffix('_invariant')):
      depth += 1
      self._visits += 1
      self.messages.add((depth, kind, tuple(eqn.params.get('perm', ()))))
    return [depth] * len(eqn.outvars)

  def equation(self, eqn: Any, operands: list[int]) -> list[int]:
    if eqn.primitive.name != 'cond':
      return super().equation(eqn, operands)
    before, messages, results = self.messages, [], []
    for branch in jaxprs.inner(eqn):
      self.messages = set(before)
      results.append(self.run(branch.jaxpr, operands[1:]))
      messages.append(self.messages)
    self.messages = max(messages, key=len)
    return [max(x) for x in zip(*results, strict=True)]

  def fixed_point(
    self, step: Callable[[list[int]], Sequence[int]], carry: list[int]
  ) -> list[int]:
    before = self._visits
    carry = list(step(carry))
    if self._visits > before:  # The end of a round is a loop that runs once.
      return carry
    return super().fixed_point(step, carry)

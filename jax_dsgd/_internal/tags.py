"""Puts byte counts into a program's metadata, so that `audit` reads them without a run.

A tag is the name scope of one addition or all-reduce. It changes nothing that is computed.
"""

from __future__ import annotations

import contextlib
import functools
import math
import re
from typing import Any

import jax

from jax_dsgd._internal import shards
from jax_dsgd._internal.shards import PyTree

LEDGER = 'dsgd_ledger'  # link bytes that a meter counts
MODELED = 'dsgd_modeled'  # a count that depends on values
DENSE = 'dsgd_dense'  # the float32 bytes of a tree that is exchanged
LEAVES = 'dsgd_leaves'  # how many leaves of each kind a method has found
PERIOD = 'dsgd_period'  # the steps between two runs of a round's collectives
RESULT = 'dsgd_result'  # the bytes of a result that `wrap_step` reduces
STATISTIC = 'dsgd_statistic'  # the bytes of a sum over the workers in a step
UNUSED = (
  'dsgd_unused'  # the bytes of a state that dense training would not have
)
OWN_MODELS = 'dsgd_own_models'
FINAL = 'dsgd_final_updates'

# True in a trace that never runs, and only shows which values differ between workers
is_shape_only_trace = jax.make_user_context(False)
# True in a trace that never runs, in which the six methods do what dense training does
is_dense_trace = jax.make_user_context(False)
# Whether `wrap_optimizer` has moved the anchor to the program's changes of the parameters
is_anchor_current = jax.make_user_context(False)
# Whether the caller of `init` has replicated the parameters, or compares their rows itself
is_start_known = jax.make_user_context(False)


def tag_own_models() -> None:
  """Tags a method for which `wrap_optimizer` stores a model per worker, even if all are equal.

  Users have stored such states, so their trees must stay.
  """
  with jax.named_scope(OWN_MODELS):
    jax.lax.iota('int32', 1)


def tag_final_updates(updates: PyTree) -> PyTree:
  """In a shape-only trace, tags updates that lead to a model, so that no factor may follow."""
  if not is_shape_only_trace.value:
    return updates
  with jax.named_scope(FINAL):
    return jax.tree.map(
      lambda x: x.copy() if isinstance(x, jax.Array) else x, updates
    )


def tag_bytes(
  kind: str, nbytes: float
) -> contextlib.AbstractContextManager[Any]:
  """Tags the bytes of one device, as their sum over all devices that count them."""
  mesh = jax.sharding.get_abstract_mesh()
  layout = shards.current.value
  axes = {*mesh.manual_axes, *(layout.axes if layout else ())}
  devices = math.prod(mesh.shape.get(name, 1) for name in axes)
  return jax.named_scope(f'{kind}_{math.ceil(nbytes) * devices}')


def tag_axes(axis_name: Any, inner: str | None = None) -> Any:
  """Returns a decorator that tags the axes of the counts inside; `inner` is a level of its own."""
  names = axis_name if isinstance(axis_name, tuple | list) else [axis_name]
  words = (str(x).encode().hex() for x in (inner or '', *names))
  scope = f'dsgd_over_{"_".join(words)}'

  # Ray must pickle the result, so it holds no context manager.
  def decorate(function):
    @functools.wraps(function)
    def tagged(*args, **kwargs):
      with jax.named_scope(scope):
        return function(*args, **kwargs)

    vars(tagged)['axis_name'] = axis_name
    return tagged

  return decorate


def read_axes(text: str) -> list[list[str]]:
  """Returns for each `tag_axes` in a text its inner axis or '', and then the others."""
  found = re.findall(r'\bdsgd_over_(\w+)', text)
  return [[bytes.fromhex(x).decode() for x in y.split('_')] for y in found]


def tag_dense_size(tree: PyTree) -> contextlib.AbstractContextManager[Any]:
  """Tags the size of a tree that is exchanged."""
  shapes = [shards.on_device(*x).shape for x in jax.tree.leaves_with_path(tree)]
  return tag_bytes(DENSE, 4 * sum(map(math.prod, shapes)))


def tag_unused(state: PyTree) -> contextlib.AbstractContextManager[Any]:
  """Tags the size of a state that a dense trace only passes on."""
  named = jax.tree.leaves_with_path(state)
  sizes = (shards.on_device(*x).size * x[1].dtype.itemsize for x in named)
  return tag_bytes(UNUSED, sum(sizes))


def read_bytes(kind: str, line: str) -> int | None:
  """Returns the bytes that an HLO instruction is tagged with; None without a tag."""
  operation = (
    '(?:all-reduce|all-gather|reduce-scatter)' if kind == STATISTIC else 'add'
  )
  found = re.search(rf' {operation}\(.*op_name="[^"]*\b{kind}_(\d+)', line)
  return int(found[1]) if found else None


def tag_counts(
  kind: str, by_name: dict[str, Any]
) -> contextlib.AbstractContextManager[Any]:
  """Tags operations with some numbers, each of which has a name of letters."""
  return jax.named_scope(kind + ''.join(f'_{k}{n}' for k, n in by_name.items()))


def read_counts(kind: str, text: str) -> list[dict[str, int]]:
  """Returns the distinct `tag_counts` in a program."""
  found = dict.fromkeys(re.findall(rf'\b{kind}((?:_[A-Za-z]+\d+)+)', text))
  return [
    {k: int(n) for k, n in re.findall(r'([A-Za-z]+)(\d+)', x)} for x in found
  ]

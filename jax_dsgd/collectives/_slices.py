"""The collectives of a cut, for a worker of several processes.

Each operand is flattened and sharded over the worker's devices. Process i then runs the
collective on its slice, with process i of the other workers.
"""

from __future__ import annotations

import math
import types
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd.collectives import _host_collectives

_REDUCTIONS = {'psum': jnp.sum, 'pmax': jnp.max, 'pmin': jnp.min}
# The parameters that name the axis which a collective splits, and that which it joins
_SPLIT = {'all_to_all': 'split_axis', 'reduce_scatter': 'scatter_dimension'}
_JOIN = {'all_to_all': 'concat_axis', 'all_gather': 'all_gather_dimension'}
_ON_ROWS = dict.fromkeys([*_SPLIT.values(), *_JOIN.values()], 0)


def swapper(
  eqns: Sequence[Any], count: int, mesh: jax.sharding.Mesh
) -> Callable[..., Sequence[jax.Array]]:
  """Returns `(port, *operands) -> results` for collectives that share their messages."""
  sliced = jax.NamedSharding(mesh, jax.P(None, mesh.axis_names))
  on_rows = [
    types.SimpleNamespace(
      primitive=eqn.primitive,
      params=eqn.params | _ON_ROWS | {'tiled': True, 'axes': ()},
    )
    for eqn in eqns
  ]

  def flatten(*operands):
    pairs = zip(eqns, operands, strict=True)
    rows = [
      _parts(eqn, x, count).reshape(_flat(eqn, count)) for eqn, x in pairs
    ]
    return [jnp.pad(x, [(0, 0), (0, _padding(x, mesh.size))]) for x in rows]

  def unflatten(*results):
    pairs = zip(eqns, results, strict=True)
    return [_result(eqn, rows, count) for eqn, rows in pairs]

  before = jax.jit(flatten, out_shardings=sliced)
  after = jax.jit(unflatten)

  def run(port, *operands):
    own = [_own_slice(x) for x in port.compute(before, *operands)]
    # All processes see an abort in the same exchange, so they agree on each commit.
    results = port.together(
      lambda: _host_collectives.run(
        on_rows, own, rank=port.rank, count=count, swap=port.swap
      )
    )
    results = [
      jax.make_array_from_process_local_data(sliced, x) for x in results
    ]
    return port.compute(after, *results)

  return run


def _parts(eqn: Any, x: jax.Array, count: int) -> jax.Array:
  """Returns an operand as [parts, ...]: one part per receiver, or one for all."""
  name = eqn.primitive.name
  if name in _SPLIT:
    return jnp.stack(jnp.split(x, count, eqn.params[_SPLIT[name]]))
  if name in _REDUCTIONS:  # The axes of a `vmap` inside the worker come first.
    axes = tuple(x for x in eqn.params['axes'] if isinstance(x, int))
    x = _REDUCTIONS[name](x, axes).astype(x.dtype)
  return x[None]


def _parts_shape(eqn: Any, count: int) -> tuple[int, ...]:
  aval = eqn.invars[0].aval
  like = jax.ShapeDtypeStruct(aval.shape, aval.dtype)
  return jax.eval_shape(lambda x: _parts(eqn, x, count), like).shape


def _flat(eqn: Any, count: int) -> tuple[int, int]:
  parts, *shape = _parts_shape(eqn, count)
  return parts, math.prod(shape)


def _padding(rows: jax.Array, devices: int) -> int:
  return -rows.shape[1] % devices if rows.size else devices


def _result(eqn: Any, rows: jax.Array, count: int) -> jax.Array:
  """Returns the result of a collective, from that on padded rows."""
  shape = _parts_shape(eqn, count)[1:]
  parts = rows[:, : math.prod(shape)].reshape(len(rows), *shape)
  if name := _JOIN.get(eqn.primitive.name):
    parts = jnp.moveaxis(parts, 0, eqn.params[name])
  return parts.reshape(eqn.outvars[0].aval.shape)


def _own_slice(rows: jax.Array) -> np.ndarray:
  shards = sorted(rows.addressable_shards, key=lambda x: x.index[1].start)
  return np.concatenate([np.asarray(x.data) for x in shards], axis=1)

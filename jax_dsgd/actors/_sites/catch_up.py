"""How a joiner catches up with the steps that the members took during its download.

The joiner has a *base*: the shared state of an earlier step, which each member has kept.
The donor sends how its state differs from that base:

* Parameters, anchors and outer momenta: the difference, in 4 bits per entry. See
  `membership.linear`.
* The moments of optax's optimizers: nothing. They return to the base with their count,
  since a rounded second moment may be zero or negative.
* All other leaves that have changed: themselves.

Every member then applies its own difference to its own base, so leaves that were equal on
all members are now equal on the joiner too. This is done in NumPy, which rounds alike on
all machines.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Collection, Iterator
from typing import Any

import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import membership
from jax_dsgd.actors._sites import rows
from jax_dsgd.actors._sites.learner import Row
from jax_dsgd.actors._sites.state_store import Arrays

_ROUNDED_FROM = 1024  # entries of a leaf
_BLOCK = 128  # entries that share a scale
_LEVELS = 7  # on each side of zero
_AT_ONCE = 2048  # blocks, which fit the cache


def difference(
  base: Arrays, now: Arrays, moments: Collection[str], linear: Collection[str]
) -> Arrays:
  """Returns what `applied` needs to get from the base to about these leaves."""
  encoded = {}  # The parameters may be the same object as the anchor.
  sent = {}
  for name, x in now.items():
    old = base[name]
    if name in moments:
      continue
    if not (name in linear and _is_large_float(x)):
      if not np.array_equal(x, old):
        sent[name] = x
      continue
    if (key := (id(old), id(x))) not in encoded:
      encoded[key] = _encode(old, x)
    sent[name] = encoded[key]
  return sent


def applied(base: Arrays, sent: Arrays) -> Arrays:
  """Returns the leaves that a `difference` leads to."""
  pairs = {(id(base[k]), id(x)): (base[k], x) for k, x in sent.items()}
  decode = functools.cache(lambda key: _decode(*pairs[key]))
  # A leaf that travels as it is keeps its dtype, and a rounded float is bytes.
  return {**base} | {
    name: x if x.dtype == base[name].dtype else decode((id(base[name]), id(x)))
    for name, x in sent.items()
  }


def leaf_by_leaf(
  row: Row,
  base: dict[str, np.ndarray],
  shared: dict[str, Any],
  sent: dict[str, np.ndarray] | None,
) -> Callable[[str, Any], np.ndarray | None]:
  """Returns a function from the name and the value of a member's leaf to its new part.

  It removes that leaf from the base and from the shared state, and adds its difference to `sent`.
  """
  moments, linear = membership.moments(row), membership.linear(row)

  def caught_up(name, own):
    if name not in base:
      return None
    old, leaf = {name: base.pop(name)}, {name: shared.pop(name)}
    now = {} if name in moments else rows.on_host(leaf)
    change = difference(old, now, moments, linear)
    if sent is not None:
      sent.update(change)
    new = applied(old, change)[name]
    if name.split('/')[0] != 'params' or own is leaf[name]:
      return new
    # The parameters keep their distance to the anchor.
    own = rows.on_host({name: own})[name]
    return new if np.array_equal(own, now[name]) else new + (own - now[name])

  return caught_up


def _is_large_float(x: np.ndarray) -> bool:
  return jnp.issubdtype(x.dtype, jnp.floating) and x.size >= _ROUNDED_FROM


def _ranges(size: int) -> Iterator[tuple[slice, slice]]:
  """Yields ranges of blocks, each with that of its entries."""
  for start in range(0, -(-size // _BLOCK), _AT_ONCE):
    stop = start + _AT_ONCE
    yield slice(start, stop), slice(start * _BLOCK, stop * _BLOCK)


def _encode(old: np.ndarray, new: np.ndarray) -> np.ndarray:
  """Returns [blocks, bytes]: each block's scale in float32, and two entries per byte."""
  old, new = np.ravel(old), np.ravel(new)
  payload = np.empty((-(-old.size // _BLOCK), 4 + _BLOCK // 2), np.uint8)
  for blocks, entries in _ranges(old.size):
    delta = np.subtract(new[entries], old[entries], dtype=np.float32)
    delta = np.pad(delta, (0, -delta.size % _BLOCK)).reshape(-1, _BLOCK)
    scale = np.abs(delta).max(1, keepdims=True) / np.float32(_LEVELS)
    delta /= np.maximum(scale, np.finfo(np.float32).tiny)
    codes = (np.rint(delta) + _LEVELS).astype(np.uint8)
    payload[blocks, :4] = scale.view(np.uint8)
    payload[blocks, 4:] = codes[:, : _BLOCK // 2] << 4 | codes[:, _BLOCK // 2 :]
  return payload


def _decode(old: np.ndarray, payload: np.ndarray) -> np.ndarray:
  new = np.array(old).reshape(-1)
  for blocks, entries in _ranges(old.size):
    scale = np.ascontiguousarray(payload[blocks, :4]).view(np.float32)
    packed = payload[blocks, 4:]
    codes = np.hstack([packed >> 4, packed & 15]).astype(np.float32)
    delta = ((codes - _LEVELS) * scale).reshape(-1)
    new[entries] = new[entries] + delta[: new[entries].size]
  return new.reshape(old.shape)

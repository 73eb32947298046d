"""Migrates the optimizer states of checkpoints of format 1.

A checkpoint is a flat dict of leaves. The tree to restore tells which transform
each one belongs to, so the migrations also serve users' own chains.
"""

from __future__ import annotations

import collections
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

# By name, with a slash at both ends, so that a subtree is a prefix
Arrays = dict[str, np.ndarray]

_RENAMED = {
  'ahead': 'ascended',
  'places': 'indices',
  'weight': 'push_sum_weight',
  'previous': 'correction',
}
_NEW_LEVELS = ('mix', 'state')


def is_format_1(descriptions: Mapping[str, str]) -> bool:
  """Whether byte counters have two words. States without a counter have not changed."""
  return any(
    'bytes_sent' in name.split('/')[-2:]
    and text.startswith('uint32')
    and text.endswith(('[2]', ' 2]'))
    for name, text in descriptions.items()
  )


def upgrade(
  saved: Mapping[str, np.ndarray], like: Any
) -> dict[str, np.ndarray]:
  """Returns the leaves with today's names and meanings. Those that fit nowhere stay.

  Args:
    saved: the leaves of the checkpoint by name, in the order of their tree.
    like: the tree to restore.

  Raises:
    ValueError: the checkpoint or the tree lacks what a migration needs.
  """
  nodes = dict(_nodes(like, '/'))
  wanted = [
    name
    for name, x in nodes.items()
    if hasattr(x, 'shape') and jax.tree_util.all_leaves([x])
  ]
  arrays = {f'/{name}/': x for name, x in saved.items()}
  _merge_layered_means(arrays, nodes)
  arrays = _renamed(arrays, wanted)
  for name, x in arrays.items():
    if name.endswith(('/bytes_sent/', '/bytes_sent/value/')):
      # Link bytes were not counted; they start at 0.
      arrays[name] = np.concatenate([x, np.zeros_like(x)], axis=-1)
      if isinstance(nodes.get(name.rpartition('bytes_sent/')[0]), Mapping):
        raise ValueError(
          f'{name.strip("/")!r} is of format 1: restore it into the state classes that `init` '
          'returns, not into dicts'
        )
  for prefix, node in nodes.items():
    migrate = _MIGRATIONS.get(type(node).__name__)
    if migrate is not None and _below(arrays, prefix):
      migrate(arrays, prefix, node)
  return {name[1:-1]: x for name, x in arrays.items()}


def _nodes(tree: Any, prefix: str) -> Iterator[tuple[str, Any]]:
  """Yields every subtree and leaf with its name."""
  yield prefix, tree
  for path, child in jax.tree.leaves_with_path(
    tree, is_leaf=lambda x: x is not tree
  ):
    if path:
      yield from _nodes(
        child, f'{prefix}{jax.tree_util.keystr(path, simple=True)}/'
      )


def _below(arrays: Arrays, prefix: str) -> Arrays:
  return {
    k.removeprefix(prefix): x for k, x in arrays.items() if k.startswith(prefix)
  }


def _renamed(arrays: Arrays, wanted: list[str]) -> Arrays:
  """Pairs leaves in order that differ only in renamed fields and in their place in a chain."""

  def role(name):
    parts = (
      x for x in name.split('/') if not x.isdigit() and x not in _NEW_LEVELS
    )
    return tuple(_RENAMED.get(part, part) for part in parts)

  old = collections.defaultdict(list)
  new = collections.defaultdict(list)
  for groups, names in ((old, arrays), (new, wanted)):
    for name in names:
      groups[role(name)].append(name)
  moved = {}
  for key, names in old.items():
    if len(names) == len(new[key]) and set(names) != set(new[key]):
      moved.update(zip(names, new[key], strict=True))
  return {moved.get(name, name): x for name, x in arrays.items()}


def _merge_layered_means(arrays: Arrays, nodes: Mapping[str, Any]) -> None:
  """`lsgd` chained two means, where it now has one."""
  for prefix in nodes:
    first, second = (f'{prefix}{i}/bytes_sent/' for i in (0, 1))
    if first not in nodes or first not in arrays or second in nodes:
      continue
    if _below(arrays, f'{prefix}1/').keys() == {'count/', 'bytes_sent/'}:
      del arrays[f'{prefix}1/count/']
      total = arrays[first].astype(np.uint64) + arrays.pop(second)
      total[..., 0] += total[..., 1] >> 32
      arrays[first] = total.astype(np.uint32)


def _gossip(arrays: Arrays, prefix: str, state: Any) -> None:
  """Compressed gossip kept the mix W h of the references, and now W h - h."""
  if type(state.channel).__name__ == 'RelativeMixing':
    for leaf, h in _below(arrays, f'{prefix}memory/reference/').items():
      arrays[f'{prefix}memory/received/{leaf}'] -= h


def _drift(arrays: Arrays, prefix: str, state: Any) -> None:
  """SCAFFOLD summed the corrected gradients of a round, and now the plain ones."""
  for leaf, own in _below(arrays, f'{prefix}own/').items():
    correction = own - arrays[f'{prefix}shared/{leaf}']
    steps = arrays[f'{prefix}steps/']
    arrays[f'{prefix}total/{leaf}'] += (correction.T * steps.T).T


def _quasi_global(arrays: Arrays, prefix: str, state: Any) -> None:
  """The momentum now includes the learning rate; the next step scales it down to its own."""
  rate = 1024
  arrays[f'{prefix}rate/'] = np.full(state.rate.shape, rate, state.rate.dtype)
  for momentum in _below(arrays, f'{prefix}momentum/').values():
    momentum *= rate


def _heavy_ball(arrays: Arrays, prefix: str, state: Any) -> None:
  """The largest learning rate so far is new; it counts from here on."""
  like = state.largest_rate
  arrays[f'{prefix}largest_rate/'] = np.zeros(like.shape, like.dtype)


def _diffusion(arrays: Arrays, prefix: str, state: Any) -> None:
  """Exact diffusion kept the parameters before mixing, and now what mixing added to them."""
  own = f'{prefix}correction/'
  previous = _below(arrays, own)
  if not previous:
    return

  def distance(root):
    """How far the mean over workers is from that of `previous`, in rounding errors."""
    largest = 0.0
    for leaf, y in previous.items():
      x = arrays.get(root + leaf)
      if x is None or x.shape != y.shape or x.dtype != y.dtype:
        return np.inf
      rounding = float(jnp.finfo(y.dtype).eps) * float(np.abs(y).max()) + 1e-30
      gap = np.abs(np.mean(x.astype(float) - y.astype(float), axis=0)).max()
      largest = max(largest, gap / rounding)
    return largest

  # Mixing preserves that mean, which identifies the parameters in the checkpoint.
  first = next(iter(previous))
  roots = {x.removesuffix(first) for x in arrays if x.endswith(f'/{first}')}
  root = min(sorted(roots - {own}), key=distance, default=None)
  if root is None or distance(root) > 1e4:
    raise ValueError(
      f'exact diffusion at {prefix.strip("/")!r} is of format 1, and needs the parameters in the '
      'same checkpoint'
    )
  for leaf, y in previous.items():
    dtype = jnp.promote_types(y.dtype, np.float32)
    arrays[own + leaf] = arrays[root + leaf].astype(dtype) - y.astype(dtype)


def _lazy(arrays: Arrays, prefix: str, state: Any) -> None:
  """If the kept payloads have an old layout, all workers send new ones in the next step."""
  channel = f'{prefix}exchange/channel/'
  old = {channel + k: x.shape for k, x in _below(arrays, channel).items()}
  new = {
    k: x
    for k, x in _nodes(state.exchange.channel, channel)
    if hasattr(x, 'shape')
  }
  if old == {name: x.shape for name, x in new.items()}:
    return
  for name in old:
    del arrays[name]
  arrays.update({name: np.zeros(x.shape, x.dtype) for name, x in new.items()})
  arrays[f'{prefix}staleness/'][...] = state.steps.shape[-1]  # the window


# By the name of the state's class
_MIGRATIONS = {
  'DiffusionState': _diffusion,
  'DriftState': _drift,
  'ExchangeState': _gossip,
  'LazyState': _lazy,
  'QuasiGlobalState': _quasi_global,
  '_HeavyBallState': _heavy_ball,
}

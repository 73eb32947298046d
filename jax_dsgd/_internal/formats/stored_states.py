"""Migrates the optimizer states of checkpoints of format 1.

A checkpoint is a flat dict of leaves. The tree to restore tells which transform
each one belongs to, so the migrations also serve users' own chains. States are known
by their fields, since `nnx.state` turns their classes into dicts.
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
# The subtrees and leaves of the tree to restore, by such names
Nodes = Mapping[str, Any]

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
  nodes = dict(walk(like))
  # An NNX variable counts as its array.
  names = {_bare(f'/{name}/'): name for name in saved}
  arrays = {bare: saved[name] for bare, name in names.items()}
  wanted = {_bare(name): name[1:-1] for name in _leaves(nodes)}
  nodes |= {_bare(name): x for name, x in _leaves(nodes).items()}

  _merge_layered_means(arrays, nodes)
  moved = _moved(arrays, list(wanted))
  arrays = {moved.get(name, name): x for name, x in arrays.items()}
  for name, x in arrays.items():
    if name.endswith('/bytes_sent/'):
      # Link bytes were not counted; they start at 0.
      arrays[name] = np.concatenate([x, np.zeros_like(x)], axis=-1)
  for prefix, node in nodes.items():
    for required, migrate in _MIGRATIONS:
      if required <= fields(node) and _below(arrays, prefix):
        migrate(arrays, prefix, nodes)

  # Gradient tracking has the same fields as exact diffusion, but always had them.
  renamed = [new for old, new in moved.items() if '/previous/' in old]
  for prefix, node in nodes.items():
    is_renamed = any(x.startswith(f'{prefix}correction/') for x in renamed)
    if is_renamed and 'mix' in fields(node):
      _diffusion(arrays, prefix)
  names |= wanted
  return {names.get(name, name[1:-1]): x for name, x in arrays.items()}


def walk(tree: Any, prefix: str = '/') -> Iterator[tuple[str, Any]]:
  """Yields every subtree and leaf with its name."""
  yield prefix, tree
  for path, child in jax.tree.leaves_with_path(
    tree, is_leaf=lambda x: x is not tree
  ):
    if path:
      yield from walk(
        child, f'{prefix}{jax.tree_util.keystr(path, simple=True)}/'
      )


def fields(node: Any) -> set[Any]:
  """Returns the fields of a state, or the keys of the dict that holds it."""
  if isinstance(node, Mapping):
    return set(node)
  return set(getattr(node, '_fields', ()) if isinstance(node, tuple) else ())


def _leaves(nodes: Nodes) -> dict[str, Any]:
  return {
    name: x
    for name, x in nodes.items()
    if jax.tree_util.all_leaves([x]) and hasattr(x, 'shape')
  }


def _bare(name: str) -> str:
  return name.removesuffix('value/') if name.endswith('/value/') else name


def _below(arrays: Mapping[str, Any], prefix: str) -> Arrays:
  return {
    k.removeprefix(prefix): x for k, x in arrays.items() if k.startswith(prefix)
  }


def _moved(arrays: Arrays, wanted: list[str]) -> dict[str, str]:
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
  return moved


def _merge_layered_means(arrays: Arrays, nodes: Nodes) -> None:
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


def _gossip(arrays: Arrays, prefix: str, nodes: Nodes) -> None:
  """Compressed gossip kept the mix W h of the references, and now W h - h."""
  references = _below(arrays, f'{prefix}memory/reference/')
  if not any(h.any() for h in references.values()):
    return
  state = nodes[prefix]
  if isinstance(state, Mapping):
    is_gossip = _has_mixed(arrays, prefix)
  else:
    is_gossip = type(state.channel).__name__ == 'RelativeMixing'
  if is_gossip:
    for leaf, h in references.items():
      arrays[f'{prefix}memory/received/{leaf}'] -= h


def _has_mixed(arrays: Arrays, prefix: str) -> bool:
  """Tells gossip from an all-reduce by the values, since both have the same fields."""
  rows = arrays[f'{prefix}count/'].size

  def distinct_rows(tree):
    columns = [x.reshape(rows, -1).astype(float) for x in tree.values()]
    return len(np.unique(np.hstack(columns), axis=0))

  # Workers of one all-reduce receive the same bits.
  received = _below(arrays, f'{prefix}memory/received/')
  if 1 < rows == distinct_rows(received):
    return True

  # So may neighbors in a complete graph, but their models differ.
  for root in _roots(arrays, received):
    tree = {leaf: arrays[root + leaf] for leaf in received}
    is_model = '/memory/' not in root and any(x.any() for x in tree.values())
    if is_model and rows > 1 and distinct_rows(tree) == 1:
      return False
  raise ValueError(
    f'{prefix.strip("/")!r} of format 1 may be the state of gossip or of an all-reduce: restore '
    'it into the nnx.Optimizer itself, or the classes that `init` returns, not into dicts'
  )


def _roots(arrays: Arrays, tree: Arrays) -> list[str]:
  """Returns the prefixes of all subtrees that have the leaves and shapes of this one."""
  first = next(iter(tree))
  roots = {x.removesuffix(first) for x in arrays if x.endswith(f'/{first}')}
  return [
    root
    for root in sorted(roots)
    if all(
      root + leaf in arrays and arrays[root + leaf].shape == x.shape
      for leaf, x in tree.items()
    )
  ]


def _drift(arrays: Arrays, prefix: str, nodes: Nodes) -> None:
  """SCAFFOLD summed the corrected gradients of a round, and now the plain ones."""
  for leaf, own in _below(arrays, f'{prefix}own/').items():
    correction = own - arrays[f'{prefix}shared/{leaf}']
    steps = arrays[f'{prefix}steps/']
    arrays[f'{prefix}total/{leaf}'] += (correction.T * steps.T).T


def _quasi_global(arrays: Arrays, prefix: str, nodes: Nodes) -> None:
  """The momentum now includes the learning rate; the next step scales it down to its own."""
  rate = 1024
  like = nodes[f'{prefix}rate/']
  arrays[f'{prefix}rate/'] = np.full(like.shape, rate, like.dtype)
  for momentum in _below(arrays, f'{prefix}momentum/').values():
    momentum *= rate


def _heavy_ball(arrays: Arrays, prefix: str, nodes: Nodes) -> None:
  """The largest learning rate so far is new; it counts from here on."""
  like = nodes[f'{prefix}largest_rate/']
  arrays[f'{prefix}largest_rate/'] = np.zeros(like.shape, like.dtype)


def _diffusion(arrays: Arrays, prefix: str) -> None:
  """Exact diffusion kept the parameters before mixing, and now what mixing added to them."""
  own = f'{prefix}correction/'
  previous = _below(arrays, own)

  def distance(root):
    """How far the mean over workers is from that of `previous`, in rounding errors."""
    largest = 0.0
    for leaf, y in previous.items():
      x = arrays[root + leaf]
      if x.dtype != y.dtype:
        return np.inf
      rounding = float(jnp.finfo(y.dtype).eps) * float(np.abs(y).max()) + 1e-30
      gap = np.abs(np.mean(x.astype(float) - y.astype(float), axis=0)).max()
      largest = max(largest, gap / rounding)
    return largest

  # Mixing preserves that mean, which identifies the parameters in the checkpoint.
  others = [root for root in _roots(arrays, previous) if root != own]
  root = min(others, key=distance, default=None)
  if root is None or distance(root) > 1e4:
    raise ValueError(
      f'exact diffusion at {prefix.strip("/")!r} is of format 1, and needs the parameters in the '
      'same checkpoint'
    )
  for leaf, y in previous.items():
    dtype = jnp.promote_types(y.dtype, np.float32)
    arrays[own + leaf] = arrays[root + leaf].astype(dtype) - y.astype(dtype)


def _lazy(arrays: Arrays, prefix: str, nodes: Nodes) -> None:
  """If the kept payloads have an old layout, all workers send new ones in the next step."""
  channel = f'{prefix}exchange/channel/'
  old = {channel + k: x.shape for k, x in _below(arrays, channel).items()}
  new = {
    _bare(k): x for k, x in _leaves(nodes).items() if k.startswith(channel)
  }
  if old == {name: x.shape for name, x in new.items()}:
    return
  for name in old:
    del arrays[name]
  arrays.update({name: np.zeros(x.shape, x.dtype) for name, x in new.items()})
  window = nodes[f'{prefix}steps/'].shape[-1]
  arrays[f'{prefix}staleness/'][...] = window


# With the fields that identify the state
_MIGRATIONS = (
  ({'own', 'shared', 'total', 'steps', 'active'}, _drift),
  ({'count', 'key', 'memory', 'bytes_sent'}, _gossip),
  ({'exchange', 'stale', 'staleness', 'steps'}, _lazy),
  ({'count', 'rate', 'momentum', 'mix'}, _quasi_global),
  ({'count', 'largest_rate', 'momentum'}, _heavy_ball),
)

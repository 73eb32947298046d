"""The rules by which the state of workers continues with other workers.

After a resize all workers get the mean row; see `checkpoint.resize_workers`. When
members of a running job change, survivors keep their rows. The class of a state may
have these attributes:

* `partitioned`: a text, if workers hold different parts of what it names. Such
  rows cannot be averaged.
* `coupled`: the fields that satisfy an equation over all workers, such as a sum
  of 0. The mean of all rows satisfies it too, but the rows of other members do
  not, so these fields restart at zero. If zero does not satisfy it, a text that
  says what to use instead.
* `of_model`: those `coupled` fields that follow the model. They restart at a model that
  all members share, since from zero their first messages would throw the models apart.
* `private`: the fields whose floats concern one worker alone. Across sites, a joiner
  starts these anew, and copies the others from a peer.
* `replicated`: the fields that are equal on all workers. Nothing in them is private.
* `linear`: the fields that hold a model or a step, so that any value near theirs is
  valid too. Across sites, a catch-up rounds these. A linear `anchor` is the shared model.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

# Keys by which a state with `coupled` fields shows after it has become a dict
_COUPLED_KEYS = (
  {'reference', 'received'},
  {'correction', 'mix'},
  {'price', 'ascended'},
  {'dual', 'row_owner'},
)
# Fields by which the state of an optimizer with moments shows
_MOMENTS = {'mu', 'nu', 'ema', 'v', 'exp_avg'}


def new_rows(
  rows: PyTree, is_old: np.ndarray, count: int, *, first_id: int = 0
) -> PyTree:
  """Returns the rows of the new members, from those of the old ones.

  Under `jit`, it needs only all-reduces of rows that are on different devices.

  Args:
    rows: a tree whose leaves have a leading axis of W rows.
    is_old: [W], which of these hold a state. Others are ignored.
    count: the new number of rows.
    first_id: new worker i derives its keys from `first_id + i`.

  >>> new_rows(jnp.array([1.0, jnp.nan, 3.0]), np.array([True, False, True]), 3).tolist()
  [2.0, 2.0, 2.0]
  """
  push_sum_weights = _named(rows, 'push_sum_weight')
  owners = _named(rows, 'row_owner')
  weights = jnp.asarray(is_old, jnp.float32)
  if push_sum_weights:
    per_worker = push_sum_weights[0].reshape(len(is_old), -1)[:, 0]
    weights = jnp.where(is_old, per_worker, 0)

  def renew(leaf, cut):
    if cut is not None:
      return leaves.cut_again(leaf, cut, count)
    if leaves.is_key(leaf):
      return _new_keys(leaf, is_old, count, first_id)
    if any(leaf is weight for weight in push_sum_weights):
      row = jnp.ones_like(leaf, shape=leaf.shape[1:])  # They sum to `count`.
    elif any(leaf is owner for owner in owners):
      # Any worker may take it.
      row = jnp.zeros_like(leaf, shape=leaf.shape[1:])
    elif jnp.issubdtype(leaf.dtype, jnp.inexact):
      row = _mean_row(leaf, weights)
    else:
      row = _largest_row(leaf, is_old)
    return jnp.broadcast_to(row, (count, *leaf.shape[1:]))

  arrays, structure = jax.tree.flatten(rows)
  return structure.unflatten(map(renew, arrays, leaves.cuts_of(rows)))


def with_joiners(rows: PyTree, is_old: np.ndarray, *, first_id: int) -> PyTree:
  """Returns rows in which survivors keep their own, and joiners get those of `new_rows`.

  >>> is_old = np.array([True, False, True])
  >>> with_joiners(jnp.array([1.0, jnp.nan, 3.0]), is_old, first_id=0).tolist()
  [1.0, 2.0, 3.0]
  """
  push_sum_weights = _named(rows, 'push_sum_weight')

  def merge(own, new):
    if leaves.is_key(own):
      return new  # Survivors have kept theirs.
    survives = _per_row(is_old, own)
    if any(own is weight for weight in push_sum_weights):
      # The mean weight divides the step size, so it must stay 1.
      own = own / _mean_row(own, jnp.asarray(is_old, jnp.float32))
    return jnp.where(survives, own, new)

  new = new_rows(rows, is_old, len(is_old), first_id=first_id)
  return jax.tree.map(merge, rows, new)


def restart_coupled(where: str, rows: PyTree) -> PyTree:
  """Restarts the fields that hold a share of each earlier member, at zero or at their mean."""

  def coupled_of(node):
    if isinstance(node, Mapping) and any(x <= set(node) for x in _COUPLED_KEYS):
      return (
        'pass the optimizer state as init returns it, not converted to dicts'
      )
    return getattr(type(node), 'coupled', None)

  def is_coupled(node):
    return isinstance(coupled_of(node), tuple | str)

  def common(x):
    return jnp.broadcast_to(_mean_row(x, jnp.ones(len(x))), x.shape)

  def restart(path, node):
    if not is_coupled(node):
      return node
    if isinstance(remedy := coupled_of(node), str):
      raise ValueError(
        f'{where}: {leaves.leaf_name(path)!r} cannot continue without a lost worker: '
        f'{remedy}'
      )
    fields = {k: restart_coupled(where, x) for k, x in node._asdict().items()}
    for name in node.coupled:
      follows_model = name in getattr(node, 'of_model', ())
      start = common if follows_model else jnp.zeros_like
      fields[name] = jax.tree.map(start, fields[name])
    return node._replace(**fields)

  return jax.tree_util.tree_map_with_path(restart, rows, is_leaf=is_coupled)


def undeclared(
  tree: PyTree, model: PyTree = None, is_users: bool = False
) -> list[bool]:
  """Returns for each leaf whether it is a float in a user's state that declares nothing.

  Args:
    tree: a state, with anything around it.
    model: the parameters, whose class is not that of a state.
    is_users: whether the leaves outside of all states count.
  """

  def is_state(node):
    is_named = isinstance(node, tuple) and hasattr(node, '_fields')
    return is_named and type(node) is not type(model)

  found = []
  for node in jax.tree.leaves(tree, is_state):
    if not is_state(node):
      found.append(is_users and leaves.is_communicated(node))
      continue
    kind = type(node)
    is_ours = kind.__module__.startswith(('jax_dsgd.', 'optax.'))
    declares = any(hasattr(kind, x) for x in ('coupled', 'private'))
    is_known = is_ours or declares or _has_moments(node)
    fields = jax.tree.leaves(node, lambda x, node=node: x is not node)
    found += undeclared(fields, model, not is_known)
  return found


def refuse_undeclared(tree: PyTree, is_doubtful: Sequence[bool]) -> None:
  """Raises for the first of some `undeclared` leaves, which differ between the members."""
  # Inside one of the methods, a user's state is that of an optimizer.
  named = [] if has_builtin_method(tree) else jax.tree.leaves_with_path(tree)
  for path, _ in list(itertools.compress(named, is_doubtful))[:1]:
    raise ValueError(
      f'the state {leaves.leaf_name(path)!r} differs between members, who may change: if it '
      'satisfies an equation over all workers, as a control variate does, name it in the attribute '
      '`coupled` of its NamedTuple, and otherwise set `coupled = ()`'
    )


def refuse_partitions(where: str, rows: PyTree) -> None:
  """Raises for a state whose class says that its rows are `partitioned`, and no replicas."""

  def is_partitioned(node):
    return isinstance(getattr(type(node), 'partitioned', None), str)

  for path, node in jax.tree_util.tree_leaves_with_path(rows, is_partitioned):
    if is_partitioned(node):
      raise ValueError(
        f'{where}: {leaves.leaf_name(path)!r} cannot be averaged, since workers hold '
        f'different parts of {node.partitioned}'
      )


def restarted(
  tree: PyTree, *, joins: bool, corrects_bias: bool = True
) -> set[str]:
  """Returns the leaves of one worker that start anew when sites change, by name.

  Args:
    tree: the worker's state, with anything around it.
    joins: whether this worker is new, and copies the other leaves from a peer.
    corrects_bias: whether private moments stay consistent with the count of their bias
      correction. Those of `moments` restart with it, and others are copied with it.
  """
  counted = _names_in(tree, _has_moments) if corrects_bias else set()
  with_count = moments(tree) if counted else set()
  names = set()
  if joins and any(map(has_anchor, jax.tree.leaves(tree, has_anchor))):
    # A joiner starts at the anchor, so it has no offset from a program's parameters.
    offsets = leaves.our_fields(tree, 'offsets')
    names = _names_in(tree, lambda x: any(x is y for y in offsets))
  for (path, x), cut, is_coupled, is_private, is_replica in zip(
    jax.tree.leaves_with_path(tree),
    leaves.cuts_of(tree),
    _in_fields(tree, 'coupled'),
    _in_fields(tree, 'private'),
    _in_fields(tree, 'replicated'),
    strict=True,
  ):
    name = leaves.path_text(path)
    may_restart = leaves.is_communicated(x)
    if name in counted:
      may_restart = name in with_count
    is_own = is_private and not is_replica and may_restart
    if cut or is_coupled or joins and is_own:
      names.add(name)
  return names


def moments(tree: PyTree) -> set[str]:
  """Returns the leaves of optax's moments, with the counts of their bias correction."""

  def is_plain(node):
    # The count of Prodigy and its relatives also drives their schedule.
    is_optax = type(node).__module__.startswith('optax')
    return _has_moments(node) and is_optax and 'exp_avg' not in node._fields

  return _names_in(tree, is_plain)


def linear(row: PyTree) -> set[str]:
  """Returns the leaves that may be rounded: parameters, `linear` fields and optax's momentum."""
  paths = [path for path, _ in jax.tree.leaves_with_path(row)]
  listed = itertools.compress(paths, _in_fields(row, 'linear'))
  return {
    *map(leaves.path_text, listed),
    *_names_in({'params': row['params']}, leaves.is_array),
    *_names_in(row, lambda node: isinstance(node, optax.TraceState)),
  }


def has_anchor(node: Any) -> bool:
  """Whether a state holds the shared model. A user's own `anchor` may be anything else."""
  linear = getattr(type(node), 'linear', None)
  return isinstance(linear, tuple) and 'anchor' in linear


def models(row: PyTree) -> PyTree:
  """Returns the parameters and the anchors of a row, or of any tree like it."""
  nodes = jax.tree.leaves(row['state'], has_anchor)
  anchors = [x.anchor for x in nodes if has_anchor(x)]
  return {'params': row['params'], 'anchors': anchors}


def has_builtin_method(state: PyTree) -> bool:
  """Whether a state contains that of one of the six methods."""
  return bool(leaves.our_fields(state, 'window_step'))


def model_references(row: PyTree, anchors: bool = False) -> dict[str, str]:
  """Returns, by name, the parameter that each leaf of an `of_model` field or an anchor follows."""

  def fields(node):
    if anchors:
      return ('anchor',) if has_anchor(node) else ()
    return node.of_model if hasattr(type(node), 'of_model') else ()

  params = {'params': row['params']}
  shapes = {name: x.shape for name, x in leaves.by_name(params).items()}
  found = {}
  for path, node in jax.tree.leaves_with_path(row, lambda x: bool(fields(x))):
    for field in fields(node):
      start = (*path, jax.tree_util.GetAttrKey(field))
      copy = {'params': getattr(node, field)}
      for inner, x in jax.tree.leaves_with_path(copy):
        if shapes.get(name := leaves.path_text(inner)) == x.shape:
          found[leaves.path_text((*start, *inner[1:]))] = name
  return found


def lost_with_a_worker(state: PyTree) -> str:
  """Returns the part of a state that cannot start anew without a worker; '' if none."""

  def is_special(node):
    texts = (getattr(type(node), x, None) for x in ('partitioned', 'coupled'))
    is_text = any(isinstance(text, str) for text in texts)
    return is_text or isinstance(node, leaves.Chunks)

  for path, node in jax.tree.leaves_with_path(state, is_special):
    if isinstance(node, leaves.Chunks):
      chunks = zip(node.cuts, _in_fields(node.state, 'private'), strict=True)
      if not any(cut and not is_private for cut, is_private in chunks):
        continue
    if is_special(node):
      return f'a part of the state {leaves.leaf_name(path)!r}'
  return ''


def _has_moments(node: Any) -> bool:
  """Whether a state holds moments and a count of steps."""
  fields = set(getattr(node, '_fields', ()))
  return bool(fields & _MOMENTS and fields & {'count', 't'})


def _names_in(tree: PyTree, is_node: Callable[[Any], bool]) -> set[str]:
  """Returns the names of the leaves inside some nodes."""
  return {
    leaves.path_text((*path, *inner))
    for path, node in jax.tree.leaves_with_path(tree, is_node)
    if is_node(node)
    for inner, _ in jax.tree.leaves_with_path(node)
  }


def _named(tree: PyTree, field: str) -> list[Any]:
  """Returns the fields with a name, which they keep when a state becomes a dict."""
  return [x for _, x in optax.tree.get_all_with_path(tree, field)]


def _in_fields(tree: PyTree, attribute: str) -> list[bool]:
  """Returns for each leaf whether it is in a field that its state lists under an attribute."""

  def has_list(node):
    return isinstance(getattr(type(node), attribute, None), tuple)

  found = []
  for node in jax.tree.leaves(tree, is_leaf=has_list):
    if not has_list(node):
      found.append(False)
      continue
    for name, x in node._asdict().items():
      is_listed = name in getattr(node, attribute)
      found += [is_listed or inside for inside in _in_fields(x, attribute)]
  return found


def _per_row(values: Any, x: jax.Array) -> jax.Array:
  """Returns one value per worker, in a shape that broadcasts against rows."""
  return jnp.reshape(values, (-1, *[1] * (x.ndim - 1)))


@jax.jit
def _mean_row(x: jax.Array, weights: jax.Array) -> jax.Array:
  """Returns the weighted mean of rows, without rounding where they are equal."""
  wide = leaves.at_least_float32(x)
  weights = _per_row(weights, x)
  counts = weights > 0
  mean = jnp.where(counts, weights * wide, 0).sum(0) / weights.sum()
  is_first = _per_row(jnp.arange(len(x)) == jnp.argmax(counts), x)
  first = jnp.where(is_first, wide, 0).sum(0)
  is_equal = (~counts | (wide == first[None])).all(0)
  return jnp.where(is_equal, first, mean).astype(x.dtype)


@jax.jit
def _largest_row(x: jax.Array, is_old: jax.Array) -> jax.Array:
  """Returns the largest of the old rows of integers, in lexicographic order."""
  if not x.size:
    return jnp.zeros(x.shape[1:], x.dtype)
  flat = x.reshape(len(x), -1)
  lowest = flat.min()

  def largest(candidates):
    return jnp.where(candidates[:, None], flat, lowest).max(0)

  def is_smaller(candidates):
    return candidates[:, None] & (flat < largest(candidates)[None])

  def narrow(candidates):
    """Drops the candidates that lose in the first entry in which any differ."""
    smaller = is_smaller(candidates)
    return candidates & ~smaller[:, jnp.argmax(smaller.any(0))]

  winners = jax.lax.while_loop(lambda x: is_smaller(x).any(), narrow, is_old)
  return largest(winners).reshape(x.shape[1:])


def _new_keys(
  keys: jax.Array, is_old: np.ndarray, count: int, first_id: int
) -> jax.Array:
  """Returns a shared key for all; else old workers keep theirs, and new ones derive one."""
  old = np.flatnonzero(is_old)
  members = np.arange(count)
  stays = np.isin(members, old)
  words = jax.random.key_data(keys)
  is_shared = (words[old] == words[old[:1]]).all()
  inherited = words[np.where(stays, members, old[members % len(old)])]

  impl = jax.random.key_impl(keys)
  fold_in = jax.random.fold_in
  for _ in keys.shape[1:]:
    fold_in = jax.vmap(fold_in, (0, None))
  derived = jax.vmap(fold_in)(
    jax.random.wrap_key_data(inherited, impl=impl), first_id + members
  )
  keeps = is_shared | _per_row(stays, inherited)
  words = jnp.where(keeps, inherited, jax.random.key_data(derived))
  return jax.random.wrap_key_data(words, impl=impl)

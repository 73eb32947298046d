"""Which axes of a leaf form a matrix. Private to the library.

Users say it in *rules*: pairs of a pattern of paths and the axes `(inputs,
outputs)`, as in `optax.contrib.MuonDimensionNumbers`. Without a rule, the axes
follow from names and shapes. docs/optimizers.md has the table.
"""

from __future__ import annotations

import collections
import fnmatch
import math
import operator
import re
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree

Shape = tuple[int, ...]
Axes = int | Sequence[int]
Rules = str | Sequence[str | tuple[str, tuple[Axes, Axes]]]

_VECTOR = re.compile(
  r'(^|[/_])(scale|bias)$|(norm|(^|[/_])ln)[_\d]*(/weight)?$', re.I
)
_STACK = re.compile(r'(layers|blocks|scan[^/]*)/$', re.I)
_BLOCK = re.compile(r'(block|layer|(^|/)h)s?[_/.]?\d+(/|$)', re.I)
_EMBEDDING = re.compile(r'embed|(^|/)w[tp]e(/|$)', re.I)
_OUTPUT = re.compile(
  r'(^|[/_])(head|logits|classifier|readout)(/kernel|/weight|)$', re.I
)
# Names that `hidden` does not know, of embeddings and output layers
_TABLE = re.compile(
  r'(^|[/_.])(emb|embs|tok|tokens?|vocab|lm|output|unembed)[_\d]*(/(kernel|weight|w))?$',
  re.I,
)
_ATTENTION = re.compile(r'(.*/|)(query|key|value|out)(/kernel|)')


class View(NamedTuple):
  """A leaf as a stack of matrices; without `inputs`, as a stack of vectors.

  Attributes:
    shape: of the leaf.
    inputs: the axes that form the rows.
    outputs: the axes that form the columns.
    is_guess: whether neither a rule nor the tree says so.
  """

  shape: Shape
  inputs: Shape
  outputs: Shape
  is_guess: bool = False

  @property
  def stack(self) -> Shape:
    """The other axes, such as that of scanned layers."""
    within = self.inputs + self.outputs
    return tuple(i for i in range(len(self.shape)) if i not in within)

  @property
  def folded(self) -> Shape:
    """The shape [*stack, rows, columns]. A vector is one row."""
    groups = [*((i,) for i in self.stack), self.inputs, self.outputs]
    return tuple(math.prod(self.shape[i] for i in axes) for axes in groups)

  def transposed(self) -> View:
    """Returns the view of the transposed matrices."""
    return self._replace(inputs=self.outputs, outputs=self.inputs)

  def fold(self, x: jax.Array) -> jax.Array:
    """Returns the leaf as [*stack, rows, columns]."""
    order = self.stack + self.inputs + self.outputs
    return jnp.transpose(x, order).reshape(self.folded)

  def unfold(self, x: jax.Array) -> jax.Array:
    """Undoes `fold`."""
    order = self.stack + self.inputs + self.outputs
    x = x.reshape([self.shape[i] for i in order])
    return x.transpose(np.argsort(order).tolist())

  def tile(self, side: int, *, pad: bool = False) -> Shape:
    """Returns the shape of tiles: `side` if `pad`, else mostly the largest divisors up to it."""
    if pad:
      return (side if self.inputs else 1, side)

    def length(n):
      # A prime vocabulary would make tiles of one row, and 64 times the traffic.
      divisor = max(d for d in range(1, side + 1) if n % d == 0)
      return divisor if divisor >= min(n, side / 4) else side

    return tuple(map(length, self.folded[-2:]))

  def to_tiles(self, x: jax.Array, tile: Shape) -> jax.Array:
    """Returns the leaf as [matrices, tiles, *tile], padded with zeros."""
    *_, n, m = self.folded
    height, width = tile
    x = self.fold(x).reshape(-1, n, m)
    x = jnp.pad(x, ((0, 0), (0, -n % height), (0, -m % width)))
    x = x.reshape(len(x), -1, height, x.shape[2] // width, width)
    return x.swapaxes(2, 3).reshape(len(x), -1, *tile)

  def from_tiles(self, x: jax.Array, tile: Shape) -> jax.Array:
    """Undoes `to_tiles`."""
    *_, n, m = self.folded
    height, width = tile
    x = x.reshape(-1, -(-n // height), -(-m // width), *tile).swapaxes(2, 3)
    return self.unfold(x.reshape(len(x), n + -n % height, -1)[:, :n, :m])


class Layout(dict[str, View]):
  """The views of a tree's leaves, by name."""

  def map(self, function: Callable[..., Any], *trees: PyTree) -> PyTree:
    """Maps `function(view, *leaves)` over trees; the view is None for other leaves."""
    return jax.tree.map_with_path(
      lambda path, *xs: function(self.get(leaves.leaf_name(path)), *xs), *trees
    )

  def muon_dimensions(self, tree: PyTree) -> PyTree:
    """Returns the axes for `optax.contrib.muon`; None for other and for ambiguous leaves."""

    def dimensions(view, x):
      if view is None or view.is_guess:
        return None
      return optax.contrib.MuonDimensionNumbers(view.inputs, view.outputs)

    return self.map(dimensions, tree)


def layout(tree: PyTree, rules: Rules | Layout = (), where: str = '') -> Layout:
  """Returns the view of every leaf: that of the first rule that matches, or an inferred one.

  >>> tree = {'blocks': {'scale': jnp.ones((3, 8)), 'wq': jnp.ones((3, 8, 2, 5))}}
  >>> [view.folded for view in layout(tree, [('*/wq', (1, (2, 3)))]).values()]
  [(3, 1, 8), (3, 8, 10)]
  """
  shapes = {
    leaves.leaf_name(path): jnp.shape(x)
    for path, x in jax.tree.leaves_with_path(tree)
    if leaves.is_array(x) or isinstance(x, float)
  }
  if isinstance(rules, Layout):  # The tree may hold shards of its leaves.
    return Layout((k, rules[k]._replace(shape=x)) for k, x in shapes.items())
  scanned = _scanned(shapes)
  with_axes = [rule for rule in check(rules, where) if rule[1]]
  views = Layout()
  for name, shape in shapes.items():
    for pattern, axes in with_axes:
      if fnmatch.fnmatchcase(name, pattern):
        views[name] = _declared(name, shape, axes, where)
        break
    else:
      views[name] = _inferred(name, shapes, int(name in scanned))
  return views


def is_embedding(name: str) -> bool:
  """Whether a leaf is named as a table of embeddings."""
  return bool(_EMBEDDING.search(name))


def hidden(views: Layout, rules: Rules | None) -> Layout:
  """Returns the views of the matrices that a pattern matches.

  Without rules, they are those in repeated blocks. If there are none, they are all
  but embeddings and the output layer.
  """
  if rules is None:
    inner = {
      name: view
      for name, view in hidden(views, '*').items()
      if not is_embedding(name) and not _OUTPUT.search(name)
    }
    in_blocks = {
      name: view
      for name, view in inner.items()
      if _BLOCK.search(name) or (view.stack and not view.is_guess)
    }
    return Layout(in_blocks or inner)
  patterns = [pattern for pattern, _ in check(rules, '')]
  return Layout(
    (name, view)
    for name, view in views.items()
    if view.inputs and any(fnmatch.fnmatchcase(name, x) for x in patterns)
  )


def check(rules: Any, where: str) -> list[tuple[str, tuple[Shape, ...]]]:
  """Returns rules as pairs; a bare pattern has no axes. Raises `ValueError` for other values."""

  def pair(rule):
    if isinstance(rule, str):
      return rule, ()
    pattern, (inputs, outputs) = rule
    if not isinstance(pattern, str) or not np.size(outputs):
      raise ValueError
    axes = (np.atleast_1d(inputs), np.atleast_1d(outputs))
    return pattern, tuple(tuple(map(operator.index, x)) for x in axes)

  try:
    # A dict of a config loses its order, so it is no sequence of rules.
    return [
      pair(x) for x in (rules if isinstance(rules, list | tuple) else [rules])
    ]
  except (TypeError, ValueError):
    raise ValueError(
      f'{where} must be patterns or pairs (pattern, (input axes, output axes)), such as '
      f"[('*/wq', (0, (1, 2)))], got {rules!r}"
    ) from None


def require_clear(
  views: Layout,
  rules: Rules | Layout | None,
  where: str,
  *,
  selects: bool = False,
) -> None:
  """Raises for patterns that match nothing, and for leaves whose axes are ambiguous.

  Args:
    views: of all leaves.
    rules: the user's.
    where: the function and its argument.
    selects: whether only the matrices that the rules match are used.
  """
  if isinstance(rules, Layout) or not views:
    return
  used = hidden(views, rules) if selects else views
  for pattern, axes in check(rules or (), where):
    if pattern != '*' and not fnmatch.filter(views if axes else used, pattern):
      raise ValueError(
        f'{where}: {pattern!r} matches no matrix; leaves have names such as {list(views)[:3]}'
      )
  if selects and rules is None:
    used = Layout(_in_blocks(views) | used)
    _require_clear_names(views, where)
  guesses = {
    name: view.shape
    for name, view in used.items()
    if view.is_guess and not _is_convolution(name, view.shape)
  }
  if guesses:
    name, shape = next(iter(guesses.items()))
    more = f' and {len(guesses) - 1} more' if len(guesses) > 1 else ''
    raise ValueError(
      f'{where}: the matrix axes of leaf {name!r} of shape {shape}{more} are ambiguous; add a '
      f'rule (pattern, (input axes, output axes)), such as [({name!r}, (-2, -1))] for a stack'
    )


def _in_blocks(views: Layout) -> dict[str, View]:
  """Returns the matrices of numbered and of scanned blocks, without their embeddings."""
  scanned = _scanned({name: view.shape for name, view in views.items()})
  return {
    name: view
    for name, view in hidden(views, '*').items()
    if (_BLOCK.search(name) or name in scanned) and not _is_table(name)
  }


def _is_table(name: str) -> bool:
  """Whether a leaf itself or its module is named as an embedding or an output layer."""
  own = re.sub('/(kernel|table|value|w|weight)$', '', name).rpartition('/')[2]
  return is_embedding(own) or bool(_OUTPUT.search(name))


def _require_clear_names(views: Layout, where: str) -> None:
  """Raises where names may mislead the default of `hidden`, which stored states depend on."""
  chosen = hidden(views, None)
  in_blocks = _in_blocks(views)
  candidates = in_blocks if in_blocks else hidden(views, '*')
  missed = [
    name
    for name, view in candidates.items()
    if name not in chosen
    and is_embedding(name)
    and not (view.is_guess or _is_table(name))
  ]
  tables = [x for x in chosen if x not in in_blocks and _TABLE.search(x)]
  for names, doubt in (
    (missed, 'left out as embeddings, by the name of an outer module'),
    (
      tables,
      'taken as hidden matrices, but may be embeddings or output layers',
    ),
  ):
    if names:
      raise ValueError(
        f'{where}: leaves such as {names[:3]} are {doubt}; name the hidden matrices by '
        'patterns, and check them with transforms.describe_muon'
      )


def with_layout(
  make: Callable[[Layout], optax.GradientTransformation],
  rules: Rules | None,
  where: str,
  *,
  selects: bool = False,
) -> optax.GradientTransformationExtraArgs:
  """Returns a transform that is made for the views of its tree, after `require_clear`."""
  axes: Any = () if selects and rules is None else rules
  check(axes, where)
  make(Layout())  # Checks the other arguments now.

  def made_for(views):
    used = hidden(views, rules) if selects else views
    return optax.with_extra_args_support(make(used))

  def init(params):
    views = layout(params, axes, where)
    require_clear(views, rules, where, selects=selects)
    return made_for(views).init(params)

  def update(updates, state, params=None, **extra):
    tx = made_for(layout(updates, axes, where))
    return tx.update(updates, state, params, **extra)

  return optax.GradientTransformationExtraArgs(init, update)


def _declared(
  name: str, shape: Shape, axes: Sequence[Shape], where: str
) -> View:
  ndim = len(shape)
  inputs, outputs = axes
  valid = {i % ndim for i in inputs + outputs if -ndim <= i < ndim}
  if len(valid) != len(inputs + outputs):
    raise ValueError(
      f'{where} must name different axes of leaf {name!r} of shape {shape}, got {axes}'
    )
  return View(
    shape, tuple(i % ndim for i in inputs), tuple(i % ndim for i in outputs)
  )


def _scanned(shapes: dict[str, Shape]) -> set[str]:
  """Returns the leaves whose first axis counts layers."""
  subtrees = collections.defaultdict(dict)
  for name, shape in shapes.items():
    for end in re.finditer('^|/', f'{name}/'):
      subtrees[f'{name}/'[: end.end()]][name] = shape

  scanned = set()
  for prefix, below in subtrees.items():
    ndims = [len(shape) for shape in below.values()]
    leading = {shape[:1] for shape in below.values()}
    if len(leading) > 1 or min(ndims) < 2 or max(ndims) < 3:
      continue
    # Equal leading sizes may be chance, so a name must confirm them.
    is_list = any(re.match(r'\d+(/|$)', name[len(prefix) :]) for name in below)
    is_named = _STACK.search(prefix) and not is_list
    if is_named or any(map(_VECTOR.search, below)):
      scanned.update(below)
  return scanned


def _inferred(name: str, shapes: dict[str, Shape], first: int) -> View:
  """Returns the view of a leaf whose axes from `first` on belong to one layer."""
  shape = shapes[name]
  axes = tuple(range(first, len(shape)))
  if len(axes) < 2 or _VECTOR.search(name):
    return View(shape, (), axes)

  # Flax's attention: [width, heads, head width], and the reverse for `out`.
  if len(axes) == 3 and (match := _ATTENTION.fullmatch(name)):
    query = shapes.get(f'{match[1]}query{match[3]}', ())[first:]
    if len(query) == 3 and query[0] > query[1]:
      if match[2] != 'out':
        return View(shape, axes[:1], axes[1:])
      if shape[first:-1] == query[1:]:
        return View(shape, axes[:2], axes[2:])

  # A third axis may count layers, experts or heads.
  return View(shape, axes[-2:-1], axes[-1:], is_guess=len(axes) > 2)


def _is_convolution(name: str, shape: Shape) -> bool:
  has_window = len(shape) > 3 and shape[0] == shape[1] <= 7
  return has_window or 'conv' in name.lower()

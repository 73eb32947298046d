"""Describes the traits of an optimizer, overrides its gain, and refuses unsupported ones."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import introspection, of_keras
from jax_dsgd._internal.optimizers.introspection import LeafTraits
from jax_dsgd.transforms._methods import recipe, step_gain

# 'auto', 'normalized' or a number; a prefix of the parameters' tree with these; or a
# function from the parameters to such a tree
Gain = PyTree | Callable[[PyTree], PyTree]

_STEPS = {True: 'normalized', False: 'linear', None: 'unknown'}
_DECAYS = {
  'none': 'none',
  'decoupled': 'decoupled',
  'own': "decoupled, at each worker's rate",
  'coupled': 'coupled',
  'sets': 'sets the parameters',
}


def describe_optimizer(
  optimizer: optax.GradientTransformation,
  params: PyTree,
  *,
  workers: int | None = None,
  **extra: Any,
) -> str:
  """Lists what the methods that compress updates find an optimizer to do with each leaf.

  A frozen leaf is not sent. A normalized step gets the gain, which `gain=` overrules.
  Decoupled decay is applied after the exchange. `local_steps` takes Muon's outer settings for
  optax's Muon, and asks for `outer='muon'` around any other. The optimizer is traced, and not run.

  Args:
    optimizer: what you would pass to a method, or a Keras optimizer.
    params: the parameters or their shapes; for Keras, `model.trainable_variables`.
    workers: their number. With it, a last column gives the range of each leaf's gain under
      `error_feedback`, `compression` and `gossip`.
    extra: further arguments that its `update` needs, such as `value=0.0`.

  Returns:
    A table with one line per leaf.

  >>> params = {'base': jnp.ones((4, 4)), 'head': jnp.ones((4, 2)), 'bias': jnp.ones(2)}
  >>> by_leaf = {'base': optax.set_to_zero(), 'head': optax.adamw(0.1), 'bias': optax.sgd(0.1)}
  >>> print(describe_optimizer(optax.partition(by_leaf, {x: x for x in params}), params))
  leaf  step        momentum  Muon  decay
  base  frozen      no        no    none
  bias  linear      no        no    none
  head  normalized  yes       no    decoupled
  """
  names = {}
  if hasattr(optimizer, 'stateless_apply'):
    optimizer = of_keras.Optimizer(optimizer, params).tx
    names = {str(i): v.path for i, v in enumerate(params)}
    params = [v.value for v in params]
  checks.transform('describe_optimizer: optimizer', optimizer)
  rows: list[tuple[str, ...]] = [('leaf', 'step', 'momentum', 'Muon', 'decay')]
  if workers is not None:
    checks.integer('describe_optimizer: workers', workers)

  def trace(arrays):
    model = leaves.merge(arrays, params)
    # A constant 0 could make a step vanish.
    named = jax.tree.map(
      lambda x: np.float32(x) if isinstance(x, float) else x, extra
    )
    traced = introspection.TracedOptimizer(
      optimizer, model, optimizer.init(model), model, named
    )
    for path, x in jax.tree.leaves_with_path(traced.traits):
      step = 'frozen' if x.is_frozen else _STEPS[x.is_normalized]
      flags = (
        'yes' if flag else 'no' for flag in (x.has_momentum, x.is_any_muon)
      )
      name = leaves.leaf_name(path)
      rows.append((names.get(name, name), step, *flags, _DECAYS[x.decay]))
    if workers is not None:
      for i, text in enumerate(
        ['gain', *_describe_gains(traced.traits, workers)]
      ):
        rows[i] += (text,)

  jax.eval_shape(trace, leaves.arrays(params))
  widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
  return '\n'.join('  '.join(map(str.ljust, x, widths)).rstrip() for x in rows)


def _describe_gains(traits: PyTree, workers: int) -> Iterator[str]:
  """Describes the gain of each leaf."""
  flat_traits, constants = jax.tree.leaves(traits), recipe.current.get()
  largest = step_gain.gain_from_disagreement(0.5, workers, constants, np)
  source = (
    'gradients'
    if any(map(step_gain.has_second_moment, flat_traits))
    else 'steps'
  )
  for leaf, power in zip(
    flat_traits, step_gain.gain_exponents(flat_traits, constants), strict=True
  ):
    yield (
      f'1 to {largest**power:.3g}, from the {source}'
      if leaf.is_normalized
      else '1'
    )


def trained_leaves(tree: PyTree, traits: PyTree) -> PyTree:
  """Returns the communicated leaves that are not frozen; None elsewhere."""
  moving = jax.tree.map(lambda x: None if x.is_frozen else x, traits)
  return leaves.pruned(tree, moving)


def is_known_linear(optimizer: optax.GradientTransformation) -> bool:
  """Whether an optimizer is plain SGD in all leaves, whatever the parameters.

  The result decides the tree of a state. So it depends neither on the parameters, for which optax
  may pass a placeholder, nor on whether the caller has bound an axis that the optimizer uses.
  """
  found = []

  def trace(x):
    state = optimizer.init(x)
    traced = introspection.TracedOptimizer(optimizer, x, state, x, {})
    if not (traced.has_effects() or leaves.nodes(state, optax.MaskedState)):
      found.append(traced.traits)

  # The optimizer may need its own parameters, extra arguments or an axis.
  with contextlib.suppress(Exception):
    jax.eval_shape(trace, jax.ShapeDtypeStruct((2, 2), 'float32'))
  return any(x.is_normalized is False and not x.is_limited for x in found)


def check_gain(name: str, gain: Gain) -> None:
  """Raises `ValueError` unless each gain is a positive number, 'auto' or 'normalized'."""
  where = f'{name}: gain'
  for x in () if callable(gain) else jax.tree.leaves(gain, lambda x: x is None):
    if isinstance(x, str):
      checks.choice(where, x, ('auto', 'normalized'))
    else:
      checks.number(where, x, above=0)


def override_gain(
  name: str, traits: PyTree, gain: Gain, like: PyTree
) -> PyTree:
  """Returns the traits with the user's `gain`, which is called on `like` if it is a function."""
  if callable(gain):
    gain = gain(like)
    check_gain(name, gain)

  def override(choice, leaf):
    if not isinstance(choice, str):
      return dataclasses.replace(leaf, is_normalized=False, gain=choice)
    if choice == 'normalized' and not leaf.is_frozen:
      return dataclasses.replace(leaf, is_normalized=True, is_linear=False)
    return leaf

  def override_all(choice, subtree):
    return jax.tree.map(lambda leaf: override(choice, leaf), subtree)

  try:
    return jax.tree.map(override_all, gain, traits)
  except ValueError as error:
    raise ValueError(
      f"{name}: gain must be a prefix of the parameters' tree, got {checks.brief(gain)}"
    ) from error


def warn_of_extra_bytes(
  name: str, traced: introspection.TracedOptimizer, axis_name: str
) -> None:
  """Warns of an optimizer that causes needless exchanges."""
  if traced.is_method_over(axis_name):
    checks.warn(
      f'{name}: its optimizer is itself a method over {axis_name!r}, so both exchange, and their '
      'bytes add up; use one, or run a method once per round with transforms.local_steps('
      'optimizer, method(optax.sgd(...), ...), period), as docs/compose.md shows'
    )
  elif traced.has_micro_steps():
    checks.warn(
      f'{name}: it takes each of the k micro-steps of optax.MultiSteps for a step; '
      'transforms.accumulate(method, k) in place of MultiSteps sends k times less'
    )


def refuse_unsupported(
  name: str,
  traits: PyTree,
  params: PyTree,
  limitation: Callable[[LeafTraits, jax.Array], str | None],
) -> None:
  """Raises `ValueError` if a method cannot follow the dense optimizer."""
  arrays = jax.tree.leaves(leaves.pruned(params, traits))
  named = jax.tree.leaves_with_path(traits)
  for (path, leaf), x in zip(named, arrays, strict=True):
    if not leaf.is_frozen and (reason := limitation(leaf, x)):
      place = f' in leaf {leaves.leaf_name(path)!r},' if path else ''
      raise checks.UnsupportedOptimizerError(
        f"{name}:{place} the optimizer's {reason}"
      )


def limitation(leaf: LeafTraits) -> str | None:
  """Returns the first reason why no exchange of steps can follow a leaf, if there is one."""
  if leaf.decay == 'sets':
    return (
      'update sets the parameters to a point of its own, which an exchange of steps does not '
      'keep; put a projection after the method, and schedule_free around error_feedback. Otherwise '
      'average the gradients before the optimizer, as quantized_all_reduce does'
    )
  if leaf.is_normalized is None:
    return (
      'step is a function of the gradient whose length is not understood; use '
      "quantized_all_reduce, or gain='normalized' if a preconditioner whitens the step, as in Kron"
    )
  if leaf.decay == 'coupled' and leaf.is_normalized and leaf.is_late:
    return (
      'penalty on the parameters stays in its normalized step, so the gain makes it stronger than '
      'in dense training; use quantized_all_reduce'
    )
  return None

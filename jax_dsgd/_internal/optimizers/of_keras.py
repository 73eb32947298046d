"""Presents a Keras optimizer as an optax transform, without importing Keras."""

from __future__ import annotations

import contextlib
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

# The attributes of Adam and its like, of Adamax and of Muon
_MOMENTS = (
  ('_momentums', '_velocities'),
  ('_m', '_u'),
  ('momentums', 'adam_velocities'),
)


class Variables(NamedTuple):
  """The optimizer's variables. Adam's have the fields by which the library finds optax's."""

  count: Any  # pyright: ignore[reportIncompatibleMethodOverride]
  mu: list[Any]
  nu: list[Any]
  others: list[Any]


def is_state(node: Any) -> bool:
  """Whether a node of a tree holds the variables."""
  return isinstance(node, Variables)


def parts(optimizer: Any) -> list[Any]:
  """Returns an optimizer, and those inside it."""
  return [optimizer, *getattr(optimizer, 'optimizers', ())]


class Optimizer:
  """Leaves constraints and gradient accumulation to the caller, so `count` counts updates."""

  def __init__(self, optimizer: Any, weights: list[Any]):
    if not optimizer.built:
      optimizer.build(weights)
    self.keras, self.weights = optimizer, list(weights)
    self.variables = optimizer.variables
    self.micro_steps = optimizer.gradient_accumulation_steps or 1
    self.sums = list(getattr(optimizer, '_accumulated_gradients', ()))
    self.tx = optax.GradientTransformation(self._init, self._update)
    pairs, self._copies = [], {}
    for x in parts(optimizer):
      if any(y.__name__ == 'ScheduleFreeAdamW' for y in type(x).__mro__):
        ids = map(id, getattr(x, '_momentums', ()))
        self._copies.update(zip(ids, x._trainable_variables, strict=True))
      elif not hasattr(x, 'rho'):  # RMSprop's momentum follows its division.
        for names in _MOMENTS:
          pairs += zip(*(getattr(x, y, ()) for y in names), strict=False)
    place = {id(v): i for i, v in enumerate(self.variables)}
    pairs = [x for x in pairs if all(id(v) in place for v in x)]
    mu, nu = ([place[id(x[i])] for x in pairs] for i in (0, 1))
    taken = {0, *mu, *nu, *(place[id(v)] for v in self.sums)}
    self._places = Variables(0, mu, nu, sorted({*place.values()} - taken))

  def grouped(self, values: list[Any]) -> Variables:
    """Returns the state, from values in the order of Keras."""
    return jax.tree.map(values.__getitem__, self._places)

  def listed(self, state: Variables) -> list[Any]:
    """Undoes `grouped`, with None for the accumulated gradients."""
    found = dict(zip(*map(jax.tree.leaves, (self._places, state)), strict=True))
    return list(map(found.get, range(len(self.variables))))

  def filled(self, values: list[Any]) -> list[Any]:
    """Replaces each None by zeros."""
    pairs = zip(self.variables, values, strict=True)
    return [jnp.zeros(v.shape, v.dtype) if x is None else x for v, x in pairs]

  def _init(self, params: Any) -> Variables:
    """Shows a method a second model, and Adagrad's initial value. Keras has the true values."""
    by_id = dict(zip(map(id, self.weights), params, strict=True))
    start = {k: by_id.get(id(v)) for k, v in self._copies.items()}
    for x in parts(self.keras):
      value = getattr(x, 'initial_accumulator_value', 0)
      for v in getattr(x, '_accumulators', ()):
        start[id(v)] = jnp.full(v.shape, value, v.dtype)
    return self.grouped(self.filled([start.get(id(v)) for v in self.variables]))

  def _update(self, updates: Any, state: Any, params: Any = None) -> Any:
    optimizer, steps = self.keras, self.micro_steps
    changes: list[Any] = [(v, '_constraint', None) for v in self.weights]
    changes.append((optimizer, 'gradient_accumulation_steps', None))
    if steps > 1 and hasattr(optimizer._learning_rate, 'get_config'):
      # The schedules of Keras count micro-steps.
      rate = optimizer._learning_rate((state.count + 1) * steps - 1)
      changes.append((optimizer, '_learning_rate', lambda: rate))
    with contextlib.ExitStack() as stack:
      for owner, name, value in changes:
        stack.callback(setattr, owner, name, getattr(owner, name))
        setattr(owner, name, value)
      new, values = type(optimizer).stateless_apply(
        optimizer, self.filled(self.listed(state)), updates, params
      )
    return optax.tree.sub(new, params), self.grouped(values)

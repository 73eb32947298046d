"""Clients that hold a part of the model, and learn which part suits their data."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import math
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import checks, leaves, policy_required
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.transforms._base.arguments import with_extra_args
from jax_dsgd.transforms._base.control import Control
from jax_dsgd.transforms._base.grad_fn import require_grad_fn
from jax_dsgd.transforms._local import subnet_rates
from jax_dsgd.transforms._local.steps import LocalStepsState

Units = Callable[[str, jax.ShapeDtypeStruct], Sequence[str | None]]

# The layers of the whole model, while the parameters are an extracted subnet.
# `init` has no argument that could say so.
_WHOLE: contextvars.ContextVar[_Layers | None] = contextvars.ContextVar(
  'whole', default=None
)


class SubnetState(NamedTuple):
  """The state of `sample_subnets`.

  Attributes:
    logits: the logits a of the units of each layer, float32, by its name. They
      stay with the client. With a `price`, each layer has one number: log p.
    start: the logits at the start of the round, from which its subnet is drawn.
    inner: the state of the wrapped transform.
  """

  logits: dict[str, jax.Array]
  start: dict[str, jax.Array]
  inner: Any


def sample_subnets(
  local: optax.GradientTransformation,
  units: Units,
  *,
  axis_name: str,
  budget: float | Sequence[float],
  learning_rate: float = 0.0,
  temperature: float = 0.5,
  seed: int = 0,
  price: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Lets each client train a subnet of the model, drawn anew in each round.

      start of a round   s = a + logistic noise;   m = 1 for the largest s within the budget
      local step         g = gradient at m x;   `local` takes m g
                         a <- a - lr d loss / d a,   with d m / d a = d sigmoid((s - tau) / T) / d a

  Here tau is the least s in the subnet. So units are relaxed Bernoulli
  variables, and their gradient goes straight through the rounding to 0 or 1.
  The logits begin at 0. With `learning_rate` 0 all subnets are equally likely.

  With a `price`, a client learns one sampling rate p = exp(a) per layer instead:

      start of a round   s = a - log(rank / n), for a random order of the n units
                         a <- a - tau, with the least tau >= 0 that meets the budget
                         m = clip((s - tau) / T, 0, 1);   q = the layer's mean of m^2
      local step         loss at m x / sqrt(q), on each axis;   `local` takes q d loss / d x
                         a <- min(0, a - lr / 100 * d (loss + price * size(p)) / d a)

  The size is a fraction of the parameters. Dividing by sqrt(q) before and after a
  ReLU is the rescaling of inverted dropout, so use a price for such hidden units.

  The mean inside `local` receives the masks as `control.mask`: `mean_over`
  averages each entry over the clients that hold it. After `control.steps` steps
  of a round, the logits do not change.

  One compiled program masks the whole model, and its bytes are modeled, see
  `ledger.is_modeled`. On `actors`, clients hold and send only their subnets.

  Args:
    local: a `local_steps` transform.
    units: from a leaf's path and shape to one name per axis: the layer whose
      units the axis counts, or None if all clients hold the whole axis. An entry
      belongs to a subnet if the units of all its axes do. Axes of one name have
      one length.
    axis_name: the clients' axis.
    budget: the fraction of the parameters that a client may hold, in (0, 1]; one
      number, or one per client. Each layer keeps one unit at least.
    learning_rate: lr of the logits.
    temperature: T > 0.
    seed: the seed of the noise.
    price: what the whole model costs, in units of the loss; None to fill the budget.

  Returns:
    A transform that needs `params` and `grad_fn`. It takes one more gradient per
    step, and sends what `local` does. State: that of `local`, and 8 bytes per
    unit.

  Raises:
    ValueError: a number outside its range, a budget that no subnet meets, a
      wrong number of names, a layer with axes of unequal length, or a `local`
      that is not `local_steps` (at init).

  >>> from jax_dsgd import algorithms, transforms
  >>> local = algorithms.fed_avg(1.0, 1, axis_name='workers')
  >>> tx = sample_subnets(
  ...   local, lambda path, x: ['layer'], axis_name='workers', budget=0.5, seed=1)
  >>> x = jnp.zeros((2, 4))
  >>> def step(x, state, target):
  ...   gradients, grad_fn = transforms.gradients_of(lambda x: x - target, x)
  ...   return tx.update(gradients, state, x, grad_fn=grad_fn)[0]
  >>> step = jax.vmap(step, axis_name='workers')
  >>> step(x, jax.vmap(tx.init)(x), jnp.array([1.0, 3.0])).tolist()[0]
  [0.0, 1.0, 2.0, 3.0]

  Reference: after Gong, Gao, Wu, Qin, "ADDS: Adaptive Differentiable Sampling
    for Robust Multi-Party Learning", arXiv 2110.15522. We did not find its
    equations: these are a reconstruction from the abstract.
  """
  budgets = _check_budget(budget)
  learning_rate = checks.number(
    'sample_subnets: learning_rate', learning_rate, at_least=0
  )
  temperature = checks.number(
    'sample_subnets: temperature', temperature, above=0
  )
  has_rates = price is not None
  if has_rates:
    price = checks.number('sample_subnets: price', price, at_least=0)
  if isinstance(price, float) and price > 0:
    where = 'sample_subnets: with a price, learning_rate (mask_rate of adds)'
    checks.number(where, learning_rate, above=0)
  local = with_extra_args('sample_subnets: local', local)

  def init(params):
    inner: Any = local.init(params)
    if not isinstance(inner, LocalStepsState):
      raise ValueError(
        'sample_subnets: local must be a local_steps transform, got one with '
        f'{type(inner).__name__}'
      )
    if leaves.is_placeholder(params):
      return SubnetState(
        logits=leaves.opaque(), start=leaves.opaque(), inner=inner
      )
    layers = _Layers(units, params)
    (layers.whole or layers).require_subnet(budgets.min())
    zeros = {name: jnp.zeros(n) for name, n in layers.lengths.items()}
    if has_rates:
      zeros = {name: jnp.zeros((), jnp.float32) for name in zeros}
    zeros = collectives.vary_like_any(zeros, params)
    return SubnetState(logits=zeros, start=zeros, inner=inner)

  def draw(layers, logits, round_, worker):
    """Returns the units of a round's subnet, their noise, and tau."""
    key = jax.random.fold_in(jax.random.key(seed), round_)
    key = jax.random.fold_in(key, worker)
    own_budget = float(budgets.min())
    if np.ptp(budgets):
      own_budget = jnp.asarray(budgets, jnp.float32)[worker]
    if has_rates:
      return subnet_rates.draw(layers, logits, key, own_budget)
    noise = _logistic(key, logits)
    scores = jax.tree.map(jnp.add, logits, noise)
    held, threshold = layers.largest(scores, own_budget)
    return held, noise, threshold

  settings = {'draw': draw, 'budgets': budgets, 'learning_rate': learning_rate}
  make_rates = functools.partial(subnet_rates.Rates, temperature=temperature)
  settings['make_rates'] = make_rates if has_rates else None

  def update(updates, state, params=None, *, grad_fn=None, **extra):
    collectives.require_varying(updates, axis_name, params)
    grad_fn = require_grad_fn('sample_subnets', updates, params, grad_fn)
    if budgets.ndim:  # Raises unless there is one per client.
      collectives.worker_entry(budgets, axis_name)
    policy_required.declare_policy(
      'sample_subnets sends subnets only through a server'
    )
    cut = extra.get('cut')
    layers = _Layers(units, params)

    # The subnet of this round.
    held, noise, threshold = (cut and cut.subnet) or draw(
      layers,
      state.start,
      state.inner.round,
      collectives.worker_index(axis_name),
    )
    if cut:
      cut.record('sample_subnets', layers=layers, state=SubnetState, **settings)
    rates = make_rates(layers.whole or layers, held, noise, threshold)

    def subnet(x, logits):
      """Returns the parameters of the subnet, as a function that has gradients."""

      def unit(held, logits, noise):
        relaxed = jax.nn.sigmoid((logits + noise - threshold) / temperature)
        return held + (relaxed - jax.lax.stop_gradient(relaxed))

      if has_rates:
        return layers.scale(x, rates.gates(logits)[0])
      return layers.scale(x, jax.tree.map(unit, held, logits, noise))

    # The gradients of its parameters, and of the logits.
    x = leaves.communicated(params)
    logits = state.start if has_rates else state.logits
    masked, pull_back = jax.vjp(subnet, x, logits)
    gradients = grad_fn(leaves.merge(masked, params))
    gradients = optax.tree.cast_like(leaves.communicated(gradients, params), x)
    gradients, of_logits = pull_back(gradients)
    if price is None:
      logits = jax.tree.map(
        lambda a, g: a - learning_rate * g, logits, of_logits
      )
    else:
      # Without q, the rescaling would raise the learning rate of small subnets.
      gradients = layers.scale(gradients, rates.gates(logits)[1])
      logits = rates.step(state, of_logits, price, learning_rate)

    # The local step, and at its end the mean over holders.
    control = (extra.pop('control', None) or Control())._replace(
      mask=jax.tree.map(lambda m: m > 0, layers.mask(held))
    )
    if control.steps is not None:
      is_step = state.inner.step < control.steps
      logits = leaves.select(is_step, logits, state.logits)
    inner: Any
    updates, inner = local.update(
      leaves.merge(gradients, updates),
      state.inner,
      params,
      control=control,
      **extra,
    )
    round_ends = inner.round > state.inner.round
    start = leaves.select(round_ends, logits, state.start)
    return updates, SubnetState(logits=logits, start=start, inner=inner)

  return optax.GradientTransformationExtraArgs(init, update)


class _Layers:
  """The layers whose units may be left out, and the axes of the parameters that count them.

  Args:
    units: see `sample_subnets`.
    params: the parameters of one client.
  """

  def __init__(self, units: Units, params: PyTree):
    self.lengths: dict[str, int] = {}
    # For each leaf, the layer of each axis
    self.axes: list[tuple[str | None, ...]] = []
    self.shapes: list[tuple[int, ...]] = []
    x, self.treedef = jax.tree_util.tree_flatten_with_path(
      leaves.communicated(params)
    )
    self.whole = whole = _WHOLE.get()
    for i, (path, leaf) in enumerate(x):
      name = leaves.leaf_name(path)
      layers = tuple(
        whole.axes[i] if whole else units(name, leaves.shape_of(leaf))
      )
      if len(layers) != leaf.ndim:
        raise ValueError(
          f'sample_subnets: units must return one name per axis of {name!r} of shape '
          f'{leaf.shape}, got {layers}'
        )
      for layer, length in zip(layers, leaf.shape, strict=True):
        if layer and self.lengths.setdefault(layer, length) != length:
          raise ValueError(
            f'sample_subnets: layer {layer!r} must have {self.lengths[layer]} units on all axes, '
            f'got {length} in {name!r}'
          )
      self.axes.append(layers)
      self.shapes.append(leaf.shape)

  @contextlib.contextmanager
  def extracted(self) -> Iterator[None]:
    """Lets the transform take subnets of these layers as its parameters."""
    token = _WHOLE.set(self)
    try:
      yield
    finally:
      _WHOLE.reset(token)

  def entries(self, counts: dict[str, Any]) -> Any:
    """Returns how many parameters a subnet has that holds this many units of each layer."""
    return sum(
      math.prod(
        counts[layer] if layer else length
        for layer, length in zip(layers, shape, strict=True)
      )
      for layers, shape in zip(self.axes, self.shapes, strict=True)
    )

  def widest(self, layer: str, budget: float) -> int:
    """Returns the most units of a layer that a subnet within the budget can have."""
    widths = np.arange(1, self.lengths[layer] + 1)
    entries = self.entries(dict.fromkeys(self.lengths, 1) | {layer: widths})
    return int(np.sum(entries <= budget * self.entries(self.lengths)))

  def require_subnet(self, budget: float) -> None:
    """Refuses parameters without subnets, and a budget below the smallest one."""
    if not self.lengths:
      raise ValueError(
        'sample_subnets: units must name a layer of at least one leaf, got None for all'
      )
    least = self.entries(dict.fromkeys(self.lengths, 1))
    fraction = least / self.entries(self.lengths)
    if budget < fraction:
      raise ValueError(
        f'sample_subnets: budget must be at least {fraction:.3g}, the fraction of the smallest '
        f'subnet, got {budget:g}'
      )

  def largest(
    self, scores: dict[str, jax.Array], budget: jax.Array | float
  ) -> tuple[dict[str, jax.Array], jax.Array]:
    """Returns the units with the largest scores within the budget, and the least of these scores.

    Each layer keeps its best unit.
    """
    flat = jnp.concatenate([scores[layer] for layer in self.lengths])
    is_best = jnp.concatenate(
      [
        jnp.arange(n) == jnp.argmax(scores[layer])
        for layer, n in self.lengths.items()
      ]
    )
    order = jnp.argsort(-jnp.where(is_best, jnp.inf, flat))

    # How many parameters the first units in this order have.
    layer_of = np.repeat(np.arange(len(self.lengths)), [*self.lengths.values()])
    is_of = layer_of[:, None] == np.arange(len(self.lengths))
    counts = jnp.cumsum(jnp.asarray(is_of, jnp.float32)[order], axis=0)
    entries = self.entries(dict(zip(self.lengths, counts.T, strict=True)))
    # Sums of float32 are not exact.
    most = budget * self.entries(self.lengths) * (1 + 1e-6)
    count = jnp.sum(entries <= most)

    held = jnp.zeros(flat.size).at[order].set(jnp.arange(flat.size) < count)
    cuts = np.cumsum([*self.lengths.values()])[:-1]
    by_layer = dict(zip(self.lengths, jnp.split(held, cuts), strict=True))
    return by_layer, flat[order[count - 1]]

  def scale(self, tree: PyTree, units: dict[str, jax.Array]) -> PyTree:
    """Multiplies each parameter by the factors of its units."""
    mask = self.mask(units)
    return jax.tree.map(lambda x, m: x * m.astype(x.dtype), tree, mask)

  def mask(self, units: dict[str, jax.Array]) -> PyTree:
    """Returns the mask of the parameters, from that of the units."""
    masks = []
    for layers, shape in zip(self.axes, self.shapes, strict=True):
      mask = jnp.ones([1 if layers[i] else n for i, n in enumerate(shape)])
      for axis, layer in enumerate(layers):
        if layer:
          column = [1] * len(shape)
          column[axis] = -1
          mask = mask * units[layer].reshape(column)
      masks.append(mask)
    return jax.tree.unflatten(self.treedef, masks)


def _logistic(
  key: jax.Array, like: dict[str, jax.Array]
) -> dict[str, jax.Array]:
  """Returns logistic noise for each layer."""
  keys = jax.random.split(key, len(like))
  return {
    layer: jax.random.logistic(key, x.shape)
    for key, (layer, x) in zip(keys, sorted(like.items()), strict=True)
  }


def _check_budget(budget: float | Sequence[float]) -> np.ndarray:
  """Returns the budgets as an array, [clients] or []."""
  budgets = checks.array('sample_subnets: budget', budget, np.shape(budget))
  checks.entries('sample_subnets: budget', budgets, budgets > 1, 'be at most 1')
  return budgets

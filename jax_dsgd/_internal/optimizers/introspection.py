"""Traces a user's optimizer once, and finds out what it does with each leaf."""

from __future__ import annotations

import copy
import dataclasses
import functools
import itertools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import (
  buffers,
  custom_rules,
  jaxprs,
  leaves,
  membership,
  shards,
)
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import (
  divisors,
  facts,
  moments,
  norms,
  separate_decay,
)
from jax_dsgd._internal.optimizers.facts import Fact

# Fields of known states that start at zero. An accumulator does not count as a momentum.
_ACCUMULATORS = ('acc_grads', 'grad_acc', 'total')
_AVERAGES = ('trace', 'ema')
_MOMENTS = (*_ACCUMULATORS, *_AVERAGES, 'mu', 'nu')
_LARGE_MOMENT = 1e4  # It outweighs any epsilon, and fits in float16.


@dataclasses.dataclass(frozen=True)
class LeafTraits:
  """What an optimizer does with one leaf.

  Attributes:
    is_frozen: whether no gradient reaches the updates.
    is_normalized: whether the step's length is independent of the gradient's, as in Adam; None if
      unknown.
    is_linear: whether the step is not known to be normalized. Unlike `is_normalized`, a constant
      gain does not change this.
    decay: how the parameters enter the update. 'none'; 'decoupled': as an added term that is
      equal on all workers; 'own': as one with a factor that may differ; 'coupled': through a
      momentum or a normalization; 'sets': the optimizer computes new parameters itself.
    is_plain: whether the decay is the parameters times a scalar.
    is_late: whether a penalty is added after the normalization, and not only to the gradient.
    is_averaged: whether the decay then enters a moving average. What lags stays in the step.
    is_adaptive: whether the decay's factor follows the size of the gradients, as in LAMB.
    is_scheduled: whether the decay depends on the state, such as a step count.
    has_momentum: whether earlier gradients are terms of the step.
    is_muon: whether a `MuonState` holds the momentum.
    is_matrix: whether the step is multiplied by itself as a matrix, as in any Muon.
    is_any_muon: whether such a product normalizes the step, without a stored preconditioner.
    is_difference: whether the parameters themselves are a term, as in new minus old ones.
    rates: the shape of the learning rate, such as (12, 1, 1) for one per layer.
    factors: what the learning rate and the momentum are computed from.
    is_divided: whether the step is divided by a second moment of the gradients, as in Adam.
    is_limited: whether a guard or a clipping may reject a gradient for its size.
    gain: the constant gain that the user has chosen; None otherwise.
  """

  is_frozen: bool
  is_normalized: bool | None
  is_linear: bool
  decay: str
  is_plain: bool
  is_late: bool
  is_averaged: bool
  is_adaptive: bool
  is_scheduled: bool
  has_momentum: bool
  is_muon: bool
  is_matrix: bool
  is_any_muon: bool
  is_difference: bool
  rates: tuple[int, ...]
  factors: frozenset[Any]
  is_divided: bool
  is_limited: bool
  gain: Any = None

  @property
  def is_linear_momentum(self) -> bool:
    """Whether the step is like that of SGD with momentum, which oscillates if it arrives late."""
    return self.is_linear and self.has_momentum


class Step(NamedTuple):
  """The result of an optimizer, in which `updates = steps + decay`.

  Attributes:
    updates: all leaves, also those that are not communicated.
    steps: the communicated leaves.
    decay: like `steps`, with None where there is none, or where it cannot be separated.
    state: the optimizer's new state.
    memory: see `TracedOptimizer.step`.
  """

  updates: PyTree
  steps: PyTree
  decay: PyTree
  state: Any
  memory: Any


class SecondMoment(NamedTuple):
  """An array of an optimizer's state by which a step is divided.

  Attributes:
    index: its place among the leaves of the state.
    shape: its shape.
    power: the power that makes it a square of gradients, which is 2 for Adamax.
    unit: the squared divisor per unit of that square, which includes any bias correction.
    center: the place of the mean whose square is subtracted from it, if any.
  """

  index: int
  shape: tuple[int, ...]
  power: int
  unit: jax.Array
  center: int | None


class TracedOptimizer:
  """One call of an optimizer's `update`, which has not run yet.

  Each `with_` method returns another call, and leaves this one as it is.

  Attributes:
    traits: the `LeafTraits` of each communicated leaf of the updates.

  >>> def kind(tx, x=jnp.ones(2)):
  ...   traits = TracedOptimizer(tx, x, tx.init(x), x, {}).traits
  ...   return traits.is_normalized, traits.decay
  >>> kind(optax.sgd(0.1)), kind(optax.adamw(0.1)), kind(optax.lamb(0.1, weight_decay=0.1))
  ((False, 'none'), (True, 'decoupled'), (True, 'own'))
  """

  def __init__(
    self,
    optimizer: optax.GradientTransformation,
    grads: PyTree,
    state: Any,
    params: PyTree,
    extra: dict[str, Any],
  ):
    inputs = (
      leaves.communicated(grads, params),
      leaves.communicated(params),
      leaves.arrays(extra),
      _numeric_leaves(state),
    )

    self._static: Any = None
    # The divisor of each leaf's penalty, which `with_divided_gradients` sets
    self._units: dict[int, jax.Array] = {}
    accumulates = custom_rules.prefers_branches.value or bool(
      leaves.our_fields(state, 'total')
    )

    def update(*args):
      *positional, named, own_state = map(
        leaves.merge, args, (grads, params, extra, state)
      )
      # The analysis follows the branch of `accumulate`, but not its loop.
      with custom_rules.prefers_branches(accumulates):
        results = optax.with_extra_args_support(optimizer).update(
          positional[0], own_state, positional[1], **named
        )
      arrays = jax.tree.map(_array_or_none, results[0])
      traced = arrays, _numeric_leaves(results[1])
      # Keep the leaves that are no arrays, such as functions. No tracer may outlive this trace.
      self._static = leaves.merge(jax.tree.map(lambda _: 0, traced), results)
      return traced

    self._trace = jax.make_jaxpr(update, return_shape=True)
    self._closed, shapes = self._trace(*inputs)
    self._args, self._arguments = jax.tree.flatten(inputs)
    self._structure = jax.tree.structure(shapes)
    self._params = params
    self._gradients = jax.tree.structure(inputs[0])
    self._state = state
    self._known = _facts_of_any_step(self._closed.jaxpr, *inputs, shapes[1])
    self._inputs = self._known.read(self._closed.jaxpr.invars)
    found = self._known.read(self._closed.jaxpr.outvars)
    self._norm_factor = self._move_bound = None  # `with_norm` sets them.
    # The place of each traced leaf among all leaves of the state
    numeric = map(_numeric_leaves, jax.tree.leaves(state))
    self._places = [i for i, x in enumerate(numeric) if x is not None]
    if (
      leaves.nodes(state, optax.MultiStepsState) and not self.has_micro_steps()
    ):
      found = [x._replace(terms=x.terms & ~facts.ACCUMULATED) for x in found]

    floats = leaves.communicated(shapes[0], params)
    new_state = found[len(jax.tree.leaves(shapes[0])) :]
    fits = len(new_state) == len(jax.tree.leaves(inputs[3]))
    self._new_state = new_state if fits else []
    found = leaves.pruned(self._structure.unflatten(found)[0], floats)
    muon = {
      path
      for node in leaves.nodes(state, optax.contrib.MuonState)
      for path, _ in jax.tree.leaves_with_path(node.mu)
    }
    traits = jax.tree.map_with_path(
      lambda path, _, fact: _traits_from_fact(fact, path in muon), floats, found
    )
    self.traits = _with_second_model(traits, optimizer, params)

  def couples_leaves(self) -> bool:
    """Whether the last leaf's update needs the first one's gradient, as after a global clipping."""
    jaxpr = self._closed.jaxpr
    updates = self._trained(self._structure.unflatten(jaxpr.outvars)[0])
    used = jaxprs.used_inputs(jaxprs.with_results(jaxpr, updates[-1:]))
    return any(self._trained(self._arguments.unflatten(used)[0])[:1])

  def is_method_over(self, axis_name: str) -> bool:
    """Whether the optimizer is itself one of the six methods, over this axis."""
    is_method = membership.has_builtin_method(self._state)
    return is_method and self.communicates(axis_name)

  def communicates(self, axis_name: str) -> bool:
    """Whether the optimizer, or a function that it calls, has a collective over this axis."""
    return collectives.communicates(self._closed.jaxpr, axis_name)

  def has_effects(self) -> bool:
    """Whether the optimizer has a collective over any axis, or another effect."""
    return bool(self._closed.effects)

  def has_micro_steps(self) -> bool:
    """Whether the optimizer has an `optax.MultiSteps`, other than one that counts modulo 1."""
    return bool(leaves.nodes(self._state, optax.MultiStepsState)) and any(
      x.params.get('name') == 'remainder'
      and getattr(x.invars[1], 'val', 0) != 1
      for x in jaxprs.equations(self._closed.jaxpr)
    )

  def needed_gradients(self) -> PyTree:
    """Returns for each gradient whether a trained leaf's update depends on it, now or later."""
    jaxpr = self._closed.jaxpr
    updates, state = self._structure.unflatten(jaxpr.outvars)
    updates = self._trained(updates)
    state = jax.tree.leaves(state)
    needed = [] if self._new_state else state
    while True:
      used = jaxprs.used_inputs(jaxprs.with_results(jaxpr, updates + needed))
      carried = list(itertools.compress(state[::-1], used[::-1]))
      if len(carried) <= len(needed):
        return self._arguments.unflatten(used)[0]
      needed = carried

  def _trained(self, tree: PyTree) -> list[Any]:
    trained = jax.tree.map(lambda x: None if x.is_frozen else x, self.traits)
    return jax.tree.leaves(leaves.pruned(tree, trained))

  def entry_divisors(self, state: Any = None) -> PyTree:
    """Returns what each entry of the steps will be divided by; None for a leaf without that.

    Another `state` of the optimizer may take the place of the traced one.
    """
    args = self._args
    stored = jax.tree.leaves(_numeric_leaves(state))
    if stored and len(stored) == len(self._new_state):
      args = args[: -len(stored)] + collectives.vary_like(
        stored, args[-len(stored) :]
      )
    return jax.tree.map(lambda x: x.value(), self._divisors(args))

  def gradient_units(self) -> PyTree:
    """Returns functions that compute the divisors which measure the given gradient; else None."""
    found = self._divisors(self._args)
    return jax.tree.map(lambda x: x.value if x.is_of_gradient else None, found)

  def _divisors(self, args: list[Any]) -> PyTree:
    found = divisors.result_divisors(self._closed, self._known, args)
    return leaves.pruned(self._structure.unflatten(found)[0], self.traits)

  def second_moments(self) -> list[SecondMoment]:
    """Returns the stored moments by which the steps of the trained leaves are divided."""
    first = len(self._args) - len(self._new_state)
    powers = {
      i: round(2 / x.degree)
      for i, x in enumerate(self._new_state, first)
      if x.degree in (1, 2)
      and not x.terms & (facts.STEP | facts.MATRIX)
      and leaves.is_communicated(self._args[i])
    }
    if not powers:
      return []

    # The divisor of a large constant moment shows the bias correction.
    probe = [
      jnp.full_like(x, _LARGE_MOMENT ** (1 / powers[i])) if i in powers else x
      for i, x in enumerate(self._args)
    ]
    found = {}
    for divisor in jax.tree.leaves(self._divisors(probe)):
      value = divisor.value()
      if not value.size or len(divisor.centers) > 1:
        continue
      unit = shards.replicated(value)[(0,) * value.ndim] ** 2 / _LARGE_MOMENT
      unit = jax.lax.stop_gradient(jnp.where(unit > 0, unit, 1))
      center = next((self._places[i - first] for i in divisor.centers), None)
      for i in divisor.moments & powers.keys():
        index = self._places[i - first]
        shape = jnp.shape(self._args[i])
        found[index] = SecondMoment(index, shape, powers[i], unit, center)
    return [found[i] for i in sorted(found)]

  @functools.cached_property
  def clipping(self) -> norms.Clipping:
    """The variables of the trace with which the optimizer clips the gradient."""
    jaxpr = self._closed.jaxpr
    updates, _ = self._structure.unflatten(jaxpr.outvars)
    size = sum(v.aval.size for v in jax.tree.leaves(updates))
    if optax.tree.size(self.gradients()) > size:  # DP-SGD clips each example.
      return norms.Clipping()
    return norms.find_clipping(jaxpr, self._known)

  def gradients(self) -> PyTree:
    """Returns the communicated gradients that the optimizer will get."""
    return self._gradients.unflatten(self._args[: self._gradients.num_leaves])

  def clips(self) -> bool:
    """Whether the optimizer clips the gradient, by any norm or by value."""
    return any(self.clipping)

  def with_norm(
    self, norm: jax.Array, own_square: jax.Array
  ) -> TracedOptimizer:
    """Lets the optimizer clip as if its gradients had this norm.

    `own_square` is their squared norm before `with_divided_gradients`.
    """
    grads = self._trained(self.gradients())
    square = leaves.squared_norm(grads)
    is_known = (square > 0) & (square < jnp.inf)
    factor = jnp.where(is_known, norm * jax.lax.rsqrt(square), 1)

    def move_bound(bound):
      # The mean of entries within a bound is within it too. So a bound shrinks only as far as the
      # typical entry of the mean exceeds it.
      excess = norm / (optax.tree.size(grads) ** 0.5 * jnp.abs(bound))
      most = jnp.sqrt(own_square / square) * jnp.maximum(excess, 1)
      limited = jnp.where(is_known & (factor > 0), jnp.minimum(factor, most), 1)
      return bound / jax.lax.stop_gradient(limited)

    return self._with(
      _norm_factor=jax.lax.stop_gradient(factor), _move_bound=move_bound
    )

  def has_lagged_decay(self) -> bool:
    """Whether the decay differs between workers only by a stored scalar, as in D-Adaptation."""
    traits = jax.tree.leaves(self.traits)
    # The result decides the tree of a stored state, so it must stay False for these traits.
    is_excluded = any(x.is_difference or x.is_averaged for x in traits)
    if is_excluded or not any(x.decay == 'own' for x in traits):
      return False
    inputs = [
      Fact(sources=facts.STATE)
      if x.sources & facts.STATE and not jnp.ndim(arg)
      else x
      for x, arg in zip(self._inputs, self._args, strict=True)
    ]
    updates, _ = self._structure.unflatten(
      facts.Facts().run(self._closed.jaxpr, inputs)
    )
    found = jax.tree.leaves(updates, lambda x: isinstance(x, Fact))
    kinds = {_traits_from_fact(x, False).decay for x in found}
    return kinds <= {'none', 'decoupled'}

  def momenta(self, state: Any = None) -> PyTree:
    """Returns each leaf's momentum, in the traced state or in another; None without one."""
    like, found = self._gradients.flatten_up_to(self.gradients()), {}
    stored = _numeric_leaves(self._state if state is None else state)
    for x, fact in zip(jax.tree.leaves(stored), self._new_state, strict=False):
      leaf = fact.leaves.bit_length() - 1
      if _is_momentum(fact) and jnp.shape(x) == like[leaf].shape:
        found.setdefault(leaf, x)
    return self._gradients.unflatten(map(found.get, range(len(like))))

  def with_divided_gradients(
    self, units: PyTree, with_momenta: jax.Array
  ) -> TracedOptimizer:
    """Divides each gradient whose unit is not None, and its momenta too if `with_momenta` holds.

    A penalty that the optimizer adds to a gradient is divided too, so the objective stays the same.
    """
    by_leaf = dict(enumerate(self._gradients.flatten_up_to(units)))
    divisors = {i: x for i, x in by_leaf.items() if x is not None}
    traits = self._gradients.flatten_up_to(self.traits)
    of_penalties = {
      i: x for i, x in divisors.items() if traits[i].decay == 'coupled'
    }
    # The state comes last among the arguments.
    for i, fact in enumerate(self._new_state, -len(self._new_state)):
      unit = by_leaf.get(fact.leaves.bit_length() - 1)
      if _is_momentum(fact) and unit is not None:
        divisors[i] = jnp.where(with_momenta, unit, 1)
    return self._divided(divisors)._with(_units=of_penalties)

  def with_larger_moments(self, factor: jax.Array) -> TracedOptimizer:
    """Changes Adam's second moments as if all gradients so far had been so much larger."""
    if not self._new_state:
      return self
    positions = self._arguments.unflatten(range(-len(self._args), 0))[-1]
    divisors = {}
    for _, node in moments.adam_states(positions):
      has_run = self._args[jax.tree.leaves(node.count)[0]] > 0
      inverse = jnp.where(has_run, 1 / factor, 1)
      by_degree: dict[Any, Any] = {1: inverse, 2: inverse**2}
      for i in jax.tree.leaves(node.nu):
        if (degree := self._new_state[i].degree) in by_degree:
          divisors[i] = by_degree[degree]
    return self._divided(divisors)

  def with_gradients(self, grads: PyTree) -> TracedOptimizer:
    """Gives the optimizer other communicated gradients."""
    arrays = self._gradients.flatten_up_to(grads)
    return self._with_args(arrays + self._args[len(arrays) :])

  def with_traits(self, traits: PyTree) -> TracedOptimizer:
    """Overrules what the analysis has found."""
    return self._with(traits=traits)

  def _divided(self, divisors: dict[int, jax.Array]) -> TracedOptimizer:
    args = list(self._args)
    for i, x in divisors.items():
      args[i] = (args[i] * (1 / x)).astype(jnp.result_type(args[i]))
    return self._with_args(args)

  def _with_args(self, args: list[Any]) -> TracedOptimizer:
    new = self._with(_args=args)
    # In a `shard_map`, a new argument may vary along more axes.
    if list(map(jax.typeof, args)) != list(map(jax.typeof, self._args)):
      new._closed, _ = self._trace(*self._arguments.unflatten(args))
      new._known = facts.analyze(new._closed.jaxpr, self._inputs)
      vars(new).pop('clipping', None)
    return new

  def _with(self, **fields: Any) -> TracedOptimizer:
    new = copy.copy(self)
    vars(new).update(fields)
    return new

  def step(
    self, correct: separate_decay.Correct | None = None, memory: Any = None
  ) -> Step:
    """Runs the optimizer, and separates its weight decay.

    Args:
      correct: changes a gradient where it enters a momentum, after any clipping or guard.
      memory: what `correct` keeps of each communicated leaf of the gradients.
    """
    found = norms.Clipping() if self._norm_factor is None else self.clipping
    counts = [x.count for x in leaves.nodes(self._state, optax.EmaState)]
    _, new_state = self._structure.unflatten(self._closed.jaxpr.outvars)
    run = separate_decay.Evaluator(
      correct=correct,
      units=self._units,
      clipping=found,
      norm_factor=self._norm_factor,
      move_bound=self._move_bound,
      counts=counts,
      state=set(jaxprs.variables(jax.tree.leaves(new_state))),
    )
    stored = [
      jnp.ones_like(x) if fact.decay else None
      for x, fact in zip(self._args, self._inputs, strict=True)
    ]
    by_leaf = correct and self._gradients.flatten_up_to(memory)
    results, penalties, by_leaf = run.program(
      self._closed, self._known, self._args, stored, by_leaf
    )
    memory = correct and self._gradients.unflatten(by_leaf)
    results = self._structure.unflatten(map(jnp.asarray, results))
    updates, state = leaves.merge(results, self._static)
    floats = leaves.communicated(updates, self._params)
    penalties = leaves.pruned(self._structure.unflatten(penalties)[0], floats)

    def decay_of(update, penalty, leaf):
      if leaf.decay not in ('decoupled', 'own'):
        return None
      return update if leaf.is_frozen else penalty

    weights = dict(jax.tree.leaves_with_path(self._params))

    def step_of(path, update, decay, leaf):
      if leaf.is_frozen:
        return jnp.zeros_like(update)
      if decay is None:
        return update
      # New parameters are rounded to half of their last place.
      size = weights[path] / 4 if leaf.is_difference else decay
      return _subtract_decay(update, decay, size)

    decay = jax.tree.map(decay_of, floats, penalties, self.traits)
    steps = jax.tree.map_with_path(step_of, floats, decay, self.traits)
    return Step(updates, steps, decay, state, memory)


def _facts_of_any_step(
  jaxpr: Any,
  grads: PyTree,
  params: PyTree,
  extra: PyTree,
  state: Any,
  new_state: Any,
) -> facts.Facts:
  """Returns the facts of an optimizer's values after any number of steps."""
  count = len(jax.tree.leaves(grads))
  fixed = [facts.OF_GRADIENT._replace(leaves=1 << i) for i in range(count)]
  fixed += [facts.OF_WEIGHTS] * len(jax.tree.leaves(params))
  for x in jax.tree.leaves(extra):  # An array may be a mask.
    fixed += [Fact(sources=facts.PER_WORKER | facts.RESCALED * (x.size > 1))]
  fields = _optax_fields(state)
  if len(fields) != len(jax.tree.leaves(new_state)):
    # A state that changes its tree has no fixed point, so its first step stands for all.
    stored = [Fact(sources=facts.STATE)] * len(fields)
    return facts.analyze(jaxpr, fixed + stored)

  def step(carry):
    results = known.run(jaxpr, fixed + carry)
    new_carry = results[len(results) - len(carry) :]
    return list(map(_fact_in_next_step, new_carry, fields))

  def first(i, x):
    # A stored scalar may be a learning rate, but all counters are alike.
    is_float = jnp.issubdtype(jnp.result_type(x), jnp.floating)
    is_rate = is_float and not jnp.ndim(x)
    stored = Fact(sources=facts.STATE, factors=frozenset([i] * is_rate))
    return Fact(value=0.0) if fields[i] in _MOMENTS else stored

  # The last step starts from the fixed point, and leaves its facts in `known`.
  known = facts.Facts()
  start = list(itertools.starmap(first, enumerate(jax.tree.leaves(state))))
  known.fixed_point(step, start)
  return known


def add_decay(steps: PyTree, decay: PyTree) -> PyTree:
  """Adds a weight decay, which is None in the leaves without one."""
  return jax.tree.map(lambda u, d: u if d is None else u + d, steps, decay)


def _with_second_model(
  traits: PyTree, optimizer: optax.GradientTransformation, params: PyTree
) -> PyTree:
  """Marks new minus old parameters as 'sets' if `init` copies them, as for master weights."""
  if not any(x.is_difference for x in jax.tree.leaves(traits)):
    return traits
  init = jax.make_jaxpr(
    lambda x: _numeric_leaves(optimizer.init(leaves.merge(x, params)))
  )
  jaxpr = init(leaves.communicated(params)).jaxpr
  state = facts.Facts().run(jaxpr, [facts.OF_WEIGHTS] * len(jaxpr.invars))
  if not any(x.terms & (facts.WEIGHTS | facts.SCALED) for x in state):
    return traits
  return jax.tree.map(
    lambda x: dataclasses.replace(x, decay='sets') if x.is_difference else x,
    traits,
  )


def _traits_from_fact(fact: Fact, is_muon: bool) -> LeafTraits:
  is_frozen = not fact.sources & facts.PER_WORKER
  decay = 'own' if fact.decay & facts.PER_WORKER else 'decoupled'
  if is_frozen:
    decay = 'none' if fact.value == 0 else 'decoupled'
  elif fact.terms & (facts.SETS_PARAMS | facts.MODEL):
    decay = 'sets'
  elif fact.terms & facts.COUPLED or fact.decay & facts.STORED:
    decay = 'coupled'
  elif not fact.decay & facts.SCALED:
    decay = 'none'
  is_normalized = fact.degree is not None and fact.degree < 0.5
  # A preconditioner that is fitted over time may normalize a step that looks linear, as in Kron.
  if fact.sources & (facts.OPAQUE | facts.FACTOR) or (
    fact.terms & facts.STORED_MATRIX and not is_normalized
  ):
    is_normalized = None
  is_orthogonal = (
    fact.terms & (facts.MATRIX | facts.STORED_MATRIX) == facts.MATRIX
  )
  division = fact.terms & (facts.DIVIDED | facts.MATRIX | facts.ACCUMULATED)
  is_late = bool(fact.terms & facts.LATE_PENALTY)
  # A penalty that enters a second moment together with the gradient belongs to the objective.
  if division == facts.DIVIDED and decay == 'own' and not is_late:
    decay = 'coupled'
  return LeafTraits(
    is_frozen=is_frozen,
    is_normalized=is_normalized,
    is_linear=not is_normalized,
    decay=decay,
    is_plain=not fact.decay & facts.UNEVEN,
    is_late=is_late,
    is_averaged=bool(fact.decay & facts.AVERAGED),
    is_adaptive=bool(fact.decay & facts.ADAPTIVE),
    is_scheduled=bool(
      (fact.sources if is_frozen else fact.decay) & facts.STATE
    ),
    has_momentum=bool(fact.terms & facts.MOMENTUM),
    is_muon=is_muon,
    is_matrix=bool(fact.terms & facts.MATRIX),
    is_any_muon=is_muon or bool(is_orthogonal and is_normalized),
    is_difference=bool(fact.terms & facts.DIFFERENCE),
    rates=fact.rates,
    factors=fact.factors,
    is_divided=division == facts.DIVIDED,
    is_limited=bool(fact.sources & facts.SIZE_TEST),
  )


def _is_momentum(fact: Fact) -> bool:
  return bool(fact.terms & facts.GRADIENT and (fact.degree or 0) <= 1)


def _fact_in_next_step(fact: Fact, field: str) -> Fact:
  """Returns the fact that a leaf of the new state has in the next step."""
  if fact.value == 0:
    return fact
  is_late = (
    fact.terms & (facts.LATE_PENALTY | facts.DIFFERENCE) == facts.LATE_PENALTY
  )
  if field in _AVERAGES and is_late and fact.decay:
    stored = facts.STATE | facts.AVERAGED | facts.STORED
    fact = fact._replace(decay=fact.decay | stored)
  else:
    fact = facts.with_coupled_penalty(fact)
  fact = fact._replace(sources=fact.sources | facts.STATE)
  if fact.terms & facts.MATRIX:
    fact = fact._replace(terms=fact.terms | facts.STORED_MATRIX)
  if field in _ACCUMULATORS:
    return fact._replace(terms=fact.terms | facts.ACCUMULATED)
  if fact.degree is not None:
    fact = fact._replace(sources=fact.sources | facts.HISTORY)
  if fact.terms & facts.GRADIENT:
    terms = fact.terms & ~facts.GRADIENT | facts.MOMENTUM
    return fact._replace(terms=terms, leaves=0)
  return fact


def _optax_fields(state: Any) -> list[str]:
  """Returns for each leaf the field of `_MOMENTS` that holds it; '' if none does."""

  def is_of_optax(node):
    module = type(node).__module__
    is_known = module.startswith('optax') or module.endswith('.accumulate')
    return is_known and hasattr(node, '_fields')

  def fields(node):
    if not is_of_optax(node):
      return ['']
    return [
      name if name in _MOMENTS else inner
      for name, x in node._asdict().items()
      for inner in _optax_fields(x)
    ]

  nodes = jax.tree.leaves(state, is_leaf=is_of_optax)
  return list(itertools.chain.from_iterable(map(fields, nodes)))


def _array_or_none(update: Any) -> Any:
  """Returns an array, unless it is the empty gradient of an integer."""
  return (
    update if leaves.is_array(update) and update.dtype != jax.float0 else None
  )


def _numeric_leaves(state: Any) -> Any:
  """Returns the arrays and Python's numbers of a state; None elsewhere."""
  return jax.tree.map(
    lambda x: x if leaves.is_array(x) or isinstance(x, int | float) else None,
    state,
  )


def _subtract_decay(
  update: jax.Array, decay: jax.Array, size: jax.Array
) -> jax.Array:
  """Returns update - decay, and exactly 0 where that is only a rounding error of `size`."""
  step = update - decay
  rounding = 2 * jnp.finfo(step.dtype).eps * jnp.abs(size)
  return jnp.where(jnp.abs(step) <= rounding, buffers.ZERO, step)

"""Follows the axis of examples through a step, and finds what its workers must do together."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Sequence
from typing import Any

import jax
import jax.ref

from jax_dsgd._internal import dataflow, jaxprs
from jax_dsgd.runtime._global_jit import (
  axes,
  facts,
  loops,
  match_equations,
  mixing,
  norms,
  optimizer,
  parts,
  positions,
  ranks,
  sharing,
  sqrt_rules,
)
from jax_dsgd.runtime._global_jit.constants import Constants
from jax_dsgd.runtime._global_jit.facts import Fact, Reason, Span
from jax_dsgd.runtime._global_jit.guards import Guards
from jax_dsgd.runtime._global_jit.rules import Context, Rule

ENTERED = (
  *jaxprs.CALLS,
  *jaxprs.CONTROL_FLOW,
  'custom_partitioning',
  'xla_metadata_call',
)
GATHERS = (
  'all_gather',
  'reduce_scatter',
)  # The second is the transpose of the first.

_DRAWS = ('random_bits', 'random_gamma')
_OWN = facts.BATCH | facts.ROWS


class Examples(dataflow.Analysis[Fact]):
  """The facts of a program on one worker's examples, from a comparison with its twin.

  Attributes:
    twins: by equation, that on the global batch.
    rules: by equation.
    gradients: the facts of the gradients, by the marker that takes them.
    guards: the scalars on which the workers agree.
    constants: those of both programs.
    outputs: the results of the program, with the literals of the global batch.
  """

  def __init__(self, part: Any, whole: Any, context: Context):
    super().__init__()
    self.twins = match_equations.pair(
      part.jaxpr.eqns, whole.jaxpr.eqns, context.count
    )
    self.rules: dict[Any, Rule] = {}
    self.gradients: dict[Any, list[Fact]] = {}
    self.outputs = match_equations.atoms(
      part.jaxpr.outvars, whole.jaxpr.outvars
    )
    self.guards = Guards(part.jaxpr, context)
    self._made_by = {id(v): x for x in part.jaxpr.eqns for v in x.outvars}
    self.constants = Constants(part, whole, context, self._made_by)
    self._context = context
    self._is_backward, self._cause = context.runs_backward, context.cause
    self._coupled = context.coupled
    sums = (x for x in part.jaxpr.eqns if x.primitive.name == 'psum')
    self._summed = {
      id(x.invars[0]) for x in sums if {*x.params['axes']} & {*context.axes}
    }

    # JAX leaves out a cut that takes all of a worker's examples.
    paired = {*self.twins, *self.twins.values()}
    needs_twin = (*axes.CUTS, *_DRAWS, *jaxprs.CONTROL_FLOW, 'rev', 'sort')
    for eqn in (*part.jaxpr.eqns, *whole.jaxpr.eqns):
      if eqn not in paired and (
        eqn.primitive.name in needs_twin or jaxprs.is_call(eqn)
      ):
        context.found.add(self._cause(Reason.SIZE, eqn))

  def operands(self, eqn: Any) -> Sequence[Any]:
    """Returns the twins of an equation's operands, as far as they are known."""
    twin = self.twins.get(eqn, eqn)
    is_call = eqn.primitive.name in ENTERED or jaxprs.is_call(eqn)
    return (
      match_equations.atoms(eqn.invars, twin.invars) if is_call else twin.invars
    )

  def constant(self, atom: Any) -> Fact:
    """Returns the fact of a constant that is equal in both traces."""
    return self.constants.compared(None, Fact(), atom, atom)

  def join(self, facts_: Sequence[Fact]) -> Fact:
    """See `facts.join`."""
    return facts.join(facts_)

  def run(self, jaxpr: Any, inputs: Sequence[Fact]) -> list[Fact]:
    """Returns the facts of the results, also of those that are constants."""
    results = super().run(jaxpr, inputs)
    atoms = zip(results, jaxpr.outvars, self.outputs, strict=True)
    return [self.constants.compared(None, *x) for x in atoms]

  def inside(self, eqn: Any, jaxpr: Any, operands: list[Fact]) -> list[Fact]:
    """Analyzes an inner program on its own, since several calls may share it."""
    rule, outer, name = self.rules[eqn], self._context, eqn.primitive.name
    if jaxpr not in rule.programs:
      both = zip(
        *map(jaxprs.inner, (eqn, self.twins.get(eqn, eqn))), strict=True
      )
      part, whole = next(x for x in both if x[0].jaxpr is jaxpr)
      context = dataclasses.replace(
        outer,
        line=facts.line_of(eqn) or outer.line,
        place=outer.place + facts.place_of(eqn),
        is_backward=self._is_backward(eqn),
        iterations=eqn.params['length'] if name == 'scan' else outer.iterations,
        is_vouched=outer.vouches_for(eqn),
        is_alone=outer.is_alone or rule.is_alone,
        unknown=outer.unknown if name in (*ENTERED, 'shard_map') else name,
      )
      inner = rule.programs[jaxpr] = Examples(part, whole, context)
      inner.constants.shapes |= self.constants.passed_on(eqn, jaxpr)
    if rule.is_alone:
      operands = [x.local() for x in operands]
    return rule.programs[jaxpr].run(jaxpr, operands)

  def choice(self, eqn: Any, condition: Fact, cases: Sequence[Fact]) -> Fact:
    """Notes whether workers may choose differently."""
    context, bits = self._context, condition.bits
    is_loop = eqn.primitive.name == 'while' and not context.vouches_for(eqn)
    is_statistic = (
      condition.has_global and bits & (facts.SUM | facts.UNEQUAL) == facts.SUM
    )
    if is_loop and is_statistic and context.synchronizes:
      # All workers go on until the global batch is done.
      condition = Fact(bits & (_OWN | facts.PARAMS)).wrong(condition.error)
    elif bits & (_OWN | facts.UNEQUAL | facts.GLOBAL | facts.LOST):
      self.rules[eqn].is_alone = True
    fact = facts.join([*cases, condition._replace(degrees=frozenset())])
    # A branch fills the residuals of the others with a constant.
    spans = {
      x.span
      for x in cases
      if x.cause or x.bits & ~(facts.EXAMPLES | facts.AXIS)
    }
    fact = fact._replace(span=spans.pop() if len(spans) == 1 else None)
    return fact.local() if self.rules[eqn].is_alone else fact

  def equation(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of an equation's results, and notes its rule."""
    name, twin = eqn.primitive.name, self.twins.get(eqn, eqn)
    operands = self._compared(eqn, operands)
    is_call = name in ENTERED or jaxprs.is_call(eqn)
    if not is_call and any(x.cause or x.error or x.doubt for x in operands):
      is_inside = self._context.vouches_for(eqn)
      operands = [x.vouched() if is_inside else x.trusted() for x in operands]
    if size := self.constants.folded(eqn, twin):
      fact, self.rules[eqn] = size
      return [fact]
    decided = self.guards.decide(eqn, self.twins.get(eqn), operands)
    operands = [Fact() if i in decided else x for i, x in enumerate(operands)]
    if not is_call:
      operands = ranks.with_own_sizes(eqn, operands, self._context)

    # Whether the programs of a branch or a loop may communicate shows only afterward.
    is_alone = is_call and name not in ENTERED
    meets = self._meets_examples(eqn, operands)
    while True:
      rule = self.rules[eqn] = Rule(
        shares=dict(decided), is_call=name in ENTERED, is_alone=is_alone
      )
      shared = sharing.shared(eqn, operands, meets, rule, self._context)
      if name == 'scan':
        iterate = functools.partial(self._iterated, eqn)
        total = functools.partial(self._total, eqn)
        loop = loops.Loop(eqn, twin, self._context, iterate, total)
        results = loop.results(shared, self._made_by)
      else:
        results = super().equation(eqn, shared)
        rule.results = tuple(results)
      if rule.is_alone == is_alone:
        break
      is_alone = True

    if facts.finds_faults(eqn):
      results = [x.changed(facts.FAULTS) for x in results]
    return self.guards.agree(eqn, results, rule)

  def _compared(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Completes the facts of an equation's operands by what their twins show."""
    if eqn not in self.twins:
      return operands
    atoms = zip(operands, eqn.invars, self.operands(eqn), strict=True)
    return [self.constants.compared(eqn, *x) for x in atoms]

  def primitive(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of an operation's results, from the axes that it keeps."""
    if eqn.primitive is optimizer.marker:
      return self._of_update(eqn, operands)
    name, twin = eqn.primitive.name, self.twins.get(eqn, eqn)
    if name in ('device_put', 'optimization_barrier', *facts.MARKS):
      return operands
    if name in facts.FLAGS:
      return [operands[0].changed(drop=facts.EXAMPLES | facts.AXIS).local()]
    if stacked := positions.unstacked(eqn, self._made_by):
      return self.read(stacked)
    before = list(map(self._axis, eqn.invars, twin.invars))
    after = list(map(self._axis, eqn.outvars, twin.outvars))
    if self._context.axes and self._is_over_workers(eqn):
      rule = self._gathered if name in GATHERS else self._over_workers
      return [rule(eqn, operands[0], before[0], after[0])]
    if sliced := parts.of_slice(eqn, operands, before, after, self._context):
      return [sliced]
    operands = self._with_estimate(
      eqn, self._with_own_positions(eqn, operands, before, after)
    )
    fact, reason = self._of_operation(eqn, operands, before, after)

    is_opaque = bool(eqn.effects) or (
      name != 'scatter-add' and any(jaxprs.inner(eqn))
    )
    results = []
    for i, axis in enumerate(after):
      result = fact
      if axis is not None:
        result = self._with_axis(eqn, fact, before, i, axis)
      elif any(x is not None for x in before):
        result = self._reduced(eqn, fact, operands, i)
      result = ranks.of_result(eqn, i, result, operands, before, self._context)
      if result.bits & facts.EXAMPLES and result.bits & facts.SUM:
        kind = facts.of_sum(result, self._is_backward(eqn))
        result = result.noting(self._cause(kind, eqn))
        result = result.changed(
          drop=facts.SUM | facts.GRADIENT | facts.FINISHED | facts.LARGE
        )
      # A size that looks wrong after a position is only a consequence.
      follows = reason == Reason.SIZE and result.error.reason == Reason.POSITION
      if reason != Reason.NONE and not follows:
        result = result.noting(self._cause(reason, eqn))
      if result.blocks.denominator > 1:
        result = parts.of_result(
          eqn, result, operands, self._made_by, self._context
        )
      result = sqrt_rules.of_result(eqn, operands, result, (self, eqn))
      is_costly = axis is not None and name in jaxprs.PRODUCTS
      results.append(self._kept(eqn, result, is_costly or is_opaque))
    return results

  def _of_operation(
    self, eqn: Any, operands: list[Fact], before: list[Any], after: list[Any]
  ) -> tuple[Fact, Reason]:
    """Returns what all results of an operation have in common; see `facts.of_operation`."""
    name, is_backward = eqn.primitive.name, self._is_backward(eqn)
    fact, reason = facts.of_operation(eqn, operands, is_backward)
    fact = fact._replace(span=positions.span_of(eqn, operands, self._made_by))
    if fact.bits & facts.GRADIENT and not (is_backward or name == 'add_any'):
      fact = fact.changed(facts.FINISHED)
    orders = () if is_backward else mixing.orders(eqn, operands, before)
    if len(orders) > 1:
      self._context.parts.add((max(orders) / min(orders)).numerator)
      fact = self._context.out_of_order(eqn, fact)
    if mixing.is_unlisted(eqn, self.twins.get(eqn, eqn), before):
      if not name.endswith(('callback', 'pallas_call')):
        fact = self._coupled(eqn, fact)
      elif (
        not self._context.is_alone
      ):  # A `shard_map` gives a kernel only one device's examples.
        fact = fact.wrong(self._cause(Reason.UNKNOWN, eqn))

    # Another library's primitive is taken to treat each example alone, and to be linear in its
    # cotangents.
    is_plain = any(x is not None for x in before) == (None not in after)
    is_plain &= reason == Reason.NONE and all(x.degrees for x in operands)
    is_known = is_plain or facts.is_known(eqn.params.get('prim', eqn.primitive))
    # What looks like clipping in a branch or a loop may be the step size control of a solver.
    may_be_solver = reason == Reason.CLIPPED and self._context.is_alone
    if not fact.cause and (may_be_solver or not is_known):
      fact = fact._replace(doubt=self._cause(Reason.UNKNOWN, eqn))
    if self.rules[eqn].draw is not None:
      fact = fact.changed(facts.BATCH | facts.UNEQUAL | facts.DRAWN)
    inner = jaxprs.inner_equations(eqn)
    if any(x.primitive.name.endswith('random_bits') for x in inner):
      fact = fact.wrong(self._cause(Reason.OPAQUE, eqn))
    if any(isinstance(v.aval, jax.ref.AbstractRef) for v in eqn.outvars):
      fact = Fact(facts.BATCH | facts.UNEQUAL).wrong(
        self._cause(Reason.OPAQUE, eqn)
      )
    return fact, reason

  def _meets_examples(self, eqn: Any, operands: list[Fact]) -> bool:
    """Whether an equation reads examples, or gives its results an axis for them."""
    twin = eqn if any(jaxprs.inner(eqn)) else self.twins.get(eqn, eqn)
    if not self._summed.isdisjoint(map(id, eqn.outvars)):
      return False  # The step's own `psum` follows.
    # A running total is no statistic.
    is_total = (
      eqn.primitive.name == 'scatter-add' and not operands[0].bits & facts.AXIS
    )
    found = set(map(self._axis, eqn.outvars, twin.outvars)) - {None}
    return bool(found) or (
      not is_total and any(x.bits & facts.EXAMPLES for x in operands)
    )

  def _with_estimate(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Lets a root of the gradients' squares be the norm of their mean."""
    can_send = not self._context.is_alone and self._context.count > 1
    if can_send and operands and operands[0].bits & facts.GRADIENT:
      readers = norms.gradients_of(eqn, self._made_by)
      found = [self._compared(x, self.read(x.invars))[0] for x in readers]
      if square := norms.of_estimate(found):
        self.rules[eqn].gradients = jaxprs.variables(
          [x.invars[0] for x in readers]
        )
        self._context.estimates.add(eqn)
        return [square._replace(degrees=operands[0].degrees), *operands[1:]]
    return operands

  def _with_own_positions(
    self, eqn: Any, operands: list[Fact], before: list[Any], after: list[Any]
  ) -> list[Fact]:
    """Accepts positions that count one worker's examples in keys, and as indices of those."""
    name, rule = eqn.primitive.name, self.rules[eqn]
    indexed = axes.indexed(self.twins.get(eqn, eqn))
    i = 1 if indexed else 0
    reason = operands[i].cause.reason if operands else Reason.NONE
    # Each part of the batch may have its own key.
    is_key = name in _DRAWS and not operands[0].bits & facts.BATCH
    if is_key and reason == Reason.REGROUPED:
      operands = [Fact(operands[0].bits), *operands[1:]]
    is_position = reason == Reason.POSITION
    if name in _DRAWS and is_position:
      rule.draw = axes.IRREGULAR
    elif name in (*_DRAWS, 'random_split') and before[0] is None:
      rule.draw = after[-1]
    if rule.draw is not None and self._context.unknown:
      raise ValueError(
        f'wrap_step: the step draws random numbers inside {self._context.unknown}, where they '
        f'cannot differ between workers: draw them outside, at {self._context.line}'
      )
    is_along = bool(indexed) and before[0] in indexed
    is_own = is_along and positions.are_own(eqn, operands[i], before[0])
    operands = list(operands)
    if is_position and (is_own or name in _DRAWS):
      dropped = facts.GLOBAL | facts.LOST | facts.RANK | facts.UNSCALED
      operands[i] = Fact(operands[i].bits & ~dropped, blocks=operands[i].blocks)
    elif is_along and operands[i].error.reason != Reason.COUPLED:
      operands[i] = operands[i].wrong(self._cause(Reason.COUPLED, eqn))
    return operands

  def _with_axis(
    self, eqn: Any, fact: Fact, before: list[Any], i: int, axis: int
  ) -> Fact:
    """Returns the fact of a result that has an axis of examples."""
    name, shape = eqn.primitive.name, eqn.outvars[i].aval.shape
    is_filled = name.startswith(('broadcast_in_dim', 'empty'))
    if is_filled and not fact.bits and all(_size(x) == 1 for x in eqn.invars):
      return fact  # It may stand in for another branch's residual, and have the wrong twin.
    fact = fact.changed(facts.EXAMPLES | facts.AXIS)
    is_forward = not self._is_backward(eqn)
    if axis == axes.IRREGULAR:
      ratio = _size(self.twins[eqn].outvars[i]) / max(math.prod(shape), 1)
      is_square = ratio == self._context.count**2
      is_relative = axes.is_relative_slice(eqn, self.twins[eqn])
      reason = Reason.COUPLED if is_square or is_relative else Reason.SIZE
      return self._coupled(eqn, fact.changed(facts.UNSCALED), reason)
    # A product may leave out the axis of a single example.
    if mixing.mixes(self.twins[eqn] if name == 'dot_general' else eqn, before):
      return self._coupled(eqn, fact)
    if name.startswith('scatter') and before[2] is None and not is_forward:
      fact = fact.changed(
        facts.UNSCALED
      )  # The cotangent of some examples that were picked
    if all(x is None for x in before):
      is_even = name == 'broadcast_in_dim' or self.rules[eqn].draw is not None
      is_even |= name == 'tile' and eqn.invars[0].aval.shape[axis] == 1
      if is_even or (name == 'iota' and eqn.params['dimension'] != axis):
        return fact
      fact = (
        fact._replace(span=Span(shape[axis]))
        if name == 'iota'
        else fact.changed(facts.UNSCALED)
      )
      return fact.changed(facts.RANK).wrong(self._cause(Reason.POSITION, eqn))

    return self._in_order(eqn, fact, before, i, axis)

  def _in_order(
    self, eqn: Any, fact: Fact, before: list[Any], i: int, axis: int
  ) -> Fact:
    """Follows the order of the examples from an operand to this axis of result i."""
    name, is_forward = eqn.primitive.name, not self._is_backward(eqn)
    at = next(k for k, x in enumerate(before) if x is not None)
    old = axes.leading(eqn, eqn.invars[at].aval.shape, before[at])
    new = eqn.outvars[i].aval.shape[: axis + 1]
    if 0 in (*old, *new):
      return fact
    factor = (
      axes.blocks(eqn, old, new) if name == 'reshape' or is_forward else 1
    )
    # Random numbers are alike for all examples, and so are constants until they are joined.
    if not fact.bits & (facts.ORDERED | facts.RANK):
      is_drawn = name == 'reshape' and fact.bits & facts.DRAWN
      if is_drawn or (factor < 1 and name != 'pad'):
        return fact
      fact = fact.changed(facts.ORDERED * (is_forward and factor > 1))
    result = fact._replace(blocks=fact.blocks * factor)
    count = result.blocks.denominator
    if name == 'reshape' and count != fact.blocks.denominator:
      is_grouped = count > fact.blocks.denominator
      result = result.changed(facts.GROUPED * is_grouped, facts.GROUPED)
    if not is_forward:
      return result
    self._context.parts.add(count)
    eqns = eqn, self.twins.get(eqn, eqn)
    if mixing.keeps_order(eqns, fact, result, before, i, axis):
      return result
    reason = Reason.REGROUPED if count > 1 else Reason.COUPLED
    return self._context.out_of_order(eqn, fact, reason)

  def _reduced(
    self, eqn: Any, fact: Fact, operands: list[Fact], i: int
  ) -> Fact:
    """Returns the fact of a result that has lost the axis of examples."""
    name = eqn.primitive.name
    reduction = axes.reduction_of(eqn, self._is_backward(eqn))
    if reduction is None:
      is_relative = axes.is_relative_slice(eqn, self.twins.get(eqn, eqn))
      reason = (
        Reason.SIZE if name in axes.CUTS and not is_relative else Reason.COUPLED
      )
      return self._coupled(
        eqn, fact.summed().changed(facts.UNSCALED), reason
      ).local()
    if self._is_backward(eqn):
      fact = fact.changed(facts.GRADIENT)
    if name == 'scatter-add':
      increment = fact._replace(degrees=operands[2].degrees)
      return self._total(eqn, i, increment, (0, operands[0]))
    if reduction == 'sum':
      return self._total(eqn, i, fact)
    total = self._total(eqn, i, fact, reduction=reduction)
    cause = self._cause(facts.of_sum(fact), eqn)
    return total._replace(degrees=fact.degrees).noting(cause)

  def _total(
    self,
    eqn: Any,
    i: int,
    fact: Fact,
    start: tuple[int, Fact] | None = None,
    reduction: str = 'sum',
  ) -> Fact:
    """Returns the fact of a reduction over the examples, and gives it a global value."""
    rule = self.rules[eqn]
    large = facts.LARGE if _size(eqn.outvars[i]) > sharing.LARGEST_SUM else 0
    total = fact.summed().changed(facts.GLOBAL | large, facts.UNEQUAL)
    if start is not None:
      total, rule.starts[i] = facts.join([total, start[1]]), start[0]
    rule.reductions[i] = reduction
    return self._kept(eqn, total)

  def _is_over_workers(self, eqn: Any) -> bool:
    """Whether an equation sums or gathers over the workers. Refuses any other use of their axis."""
    names = jax.tree.leaves([eqn.params.get(x) for x in ('axes', 'axis_name')])
    used = [x in names for x in self._context.axes]
    is_known = eqn.primitive.name == 'psum' and all(used)
    if eqn.primitive.name in GATHERS:
      is_known = tuple(names) == self._context.axes and eqn.params['tiled']
    is_known &= not (
      self._context.is_alone or eqn.params.get('axis_index_groups')
    )
    if any(used) and not is_known:
      raise ValueError(
        "wrap_step: the step may use the workers' axis only in a psum, pmean or tiled all_gather "
        'over all workers, outside of a shard_map, and of branches and loops that depend on the '
        f'batch, got the {eqn.primitive.name} at {facts.line_of(eqn) or self._context.line}'
      )
    return is_known

  def _gathered(self, eqn: Any, fact: Fact, old: Any, new: Any) -> Fact:
    """Returns the fact of an `all_gather` of the examples, or of its transpose."""
    each = facts.EXAMPLES | facts.AXIS | facts.UNEQUAL
    if (
      eqn.primitive.name == 'reduce_scatter'
    ):  # It adds what would have to be averaged.
      degrees = frozenset(x - 1 for x in fact.degrees)
      fact = fact.changed(each, facts.SUM | facts.GRADIENT | facts.LARGE)
      return fact._replace(degrees=degrees).local()
    is_in_order = old == eqn.params['all_gather_dimension'] and fact.blocks == 1
    if self._context.count > 1 and (new is not None or not is_in_order):
      return self._coupled(eqn, fact)
    return fact.changed(drop=each | facts.ORDERED).local()

  def _over_workers(self, eqn: Any, fact: Fact, old: Any, new: Any) -> Fact:
    """Returns the fact of a `psum` over the workers, from its axis of examples on both sides."""
    rule, source = self.rules[eqn], self._made_by.get(id(eqn.invars[0]), eqn)
    if new is None and old is not None:
      fact = fact.summed()
    elif new is not None:
      # If a `psum` also covers a `vmap`, its transpose first repeats the cotangent per example.
      found = set(map(self._axis, source.invars, self.operands(source)))
      if source.primitive.name != 'broadcast_in_dim' or found != {None}:
        return self._coupled(eqn, fact).local()
      (repeated,) = self.read(source.invars)
      fact, rule.repeats = repeated.changed(facts.EXAMPLES | facts.AXIS), new

    # The global batch has one worker, so the degree falls. The divisor of a `pmean` restores it.
    degrees = frozenset(max(x - 1, -4) for x in fact.degrees)
    fact = fact.changed(
      drop=facts.SUM | facts.LOST | facts.UNEQUAL | facts.GRADIENT
    )
    fact = fact._replace(degrees=degrees, error=fact.cause)
    rule.summed = fact.degree
    is_lost = len(degrees) > 1 or new is not None
    return self._kept(eqn, fact.changed(facts.GLOBAL), is_lost)

  def _iterated(
    self, eqn: Any, constants: list[Fact], start: list[Fact], xs: list[Fact]
  ) -> list[Fact]:
    """Returns the facts of a `scan` from those that its body gets. A counter keeps its fact."""
    body, results = next(jaxprs.inner(eqn)).jaxpr, []
    counts = [x.span and not x.bits & facts.AXIS for x in start]

    def step(carry):
      results[:] = self.inside(eqn, body, constants + carry + xs)
      return [x if counts[i] else results[i] for i, x in enumerate(carry)]

    for i, x in enumerate(self.fixed_point(step, start)):
      results[i] = x._replace(span=None) if counts[i] else x
    self.rules[eqn].results = tuple(results)
    return results

  def _of_update(self, eqn: Any, operands: list[Fact]) -> list[Fact]:
    """Returns the facts of the updates and the new state, and keeps those of the gradients."""
    _, state, *_ = eqn.params['structure'].unflatten(range(len(operands)))
    unequal = facts.UNEQUAL if self._context.has_own_models else 0
    update = Fact(facts.UPDATES | facts.PARAMS | unequal)
    self.gradients[eqn] = [operands[i] for i in optimizer.gradient_places(eqn)]
    rows = [
      Fact(operands[i].bits | facts.NEW_STATE) for i in jax.tree.leaves(state)
    ]
    return [update] * len(self.gradients[eqn]) + rows

  def _kept(self, eqn: Any, fact: Fact, is_costly: bool = False) -> Fact:
    """Drops the global value of a gradient, and any that cannot be had cheaply."""
    is_gradient = fact.bits & (
      facts.PARAMS | facts.GRADIENT
    ) and self._is_backward(eqn)
    is_dropped = is_gradient or is_costly or self._context.is_alone
    return fact.local() if is_dropped or not fact.has_global else fact

  def _axis(self, atom: Any, twin: Any) -> int | None:
    return axes.axis_of(atom, twin, self._context.count)


def _size(atom: Any) -> int:
  return getattr(atom.aval, 'size', 0)

"""A site whose steps are the calls of a user's loop, and what the head knows of that loop."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import rows, site, stepper
from jax_dsgd.actors._sites.learner import Members, Row
from jax_dsgd.actors._sites.links import Quorum


@dataclasses.dataclass(eq=False)
class Described(learner_lib.Learner):
  """The shapes and the method of a loop. The head gets these, and never the step."""

  tx: optax.GradientTransformationExtraArgs
  shapes: Row
  axis_name: str
  workers: int
  steps: int
  has_own_data: bool
  batch_size: int = 1

  def __post_init__(self):
    self.takes_over = not self.has_own_data

  def method(self, members: Members) -> optax.GradientTransformationExtraArgs:
    return self.tx

  # `_LoopStepper` takes their place.
  init = read = gradient = update = None  # pyright: ignore


class LoopSite(site.Site):
  """Takes turns with a `Loop`: before each step, it hands out its row and waits for the next call.

  The driver calls a site again only after it has committed the last exchange, so the loop sees no
  step that an abort undoes.

  Attributes:
    lines: the name of each member's line.
    partners: those of the members that have computed the row's step together.
  """

  def __init__(self, loop: Any):
    super().__init__(
      loop.site, new_stepper=functools.partial(_LoopStepper, loop)
    )
    self.lines: dict[int, str] = {}
    self.partners: set[str] = set()
    self._loop = loop
    self._adopted: int | None = None  # the step whose arguments the row has
    self._inputs: dict[tuple[int, str], float] = {}

  def start(self, quorum: Quorum) -> bool:
    self._adopted, self.partners = None, set()
    return super().start(quorum)

  def advance(self, *args: Any) -> Any:  # pyright: ignore
    """Also returns the checksums of the arguments, and the step before these have travelled."""
    report = super().advance(*args)
    inputs, self._inputs = self._inputs, {}
    return report, inputs, min([report.committable, *self._uncommitted])

  def finish(self) -> None:
    """Keeps the last row and the members' mean model, which outlive the head."""
    self._roll_back(self._step)
    self.partners = set(self.lines.values())
    self._loop.end_with(self._row)

  def _enter(self, quorum: Quorum) -> bool:
    self.lines = {index: str(x[0]) for index, x in quorum.peers.items()}
    self.partners &= set(self.lines.values())
    peers = {
      index: [functools.partial(self._loop.send, name, 'mail', 'deliver')]
      for index, name in self.lines.items()
    }
    return super()._enter(quorum._replace(peers=peers))

  def _take_step(self, shares: Any) -> float:
    if self._adopted != self._step:
      self._row = self._port.compute(rows.placed, self._row, self._mesh)
      changed, inputs = self._loop.next_call(self._row, self._step)
      self._row = self._port.compute(
        _adopted, self._row, changed, not self._step
      )
      self._inputs |= {(self._step, name): x for name, x in inputs.items()}
      self._adopted = self._step
    loss = super()._take_step(shares)
    self.partners = set(self.lines.values())
    return loss


class _LoopStepper(stepper.Stepper):
  """Runs the programs of the call that is waiting."""

  def __init__(self, loop: Any, *args: Any):
    super().__init__(*args)
    self._loop = loop

  def initial(self) -> Row:
    zeros = leaves.blank(self._learner.shapes['batch_stats'])
    params = self._loop.first_params
    return rows.placed({'params': params, 'batch_stats': zeros}, self.mesh)

  def prepare(self, row: Row) -> None:
    """Compiles the gradient, so that the members need not wait for a joiner to do so."""
    shapes = learner_lib.row_shapes(self._learner, self._everyone)['state']
    self._members = self._everyone
    self._own = row | {'state': rows.placed(leaves.blank(shapes), self.mesh)}
    rehearsal = collectives.Port(self._index, stepper.echo, self.mesh)
    self._run_gradient(rehearsal, [self._index])
    self._own = {}
    self.find_guards()

  def step(self, port: collectives.Port, row: Row, *args: Any) -> Any:  # pyright: ignore
    self._own, self._exchanges = row, port
    return super().step(port, row, *args)

  def _gradient_of(self, model: Row, step: int, shares: Any) -> Any:
    parts = [index for index, _ in self._batches(step, None)[0]]
    data, gradient = self._run_gradient(self._exchanges, parts)
    norm = float(self._port.compute(rows.magnitude, gradient[0]))
    self.batches += len(parts)
    self.norms += norm * len(parts)
    return data, gradient, bool(np.isfinite(norm))

  def _run_gradient(self, port: collectives.Port, parts: Sequence[int]) -> Any:
    call = self._loop.call
    found = self._programs_of(len(self._members), self._own)
    gradient = found.gradient(port, call.with_row(self._own), parts)
    return (call, found, parts), gradient

  def _programs_of(self, members: int, row: Row) -> Any:
    with self._port.on_mesh():
      return self._loop.call.programs(members, row, self._loop.run)

  def _update_of(self, tx: Any, members: Members, row: Row) -> Any:
    # Tracing raises if the method does not fit these members.
    self._programs_of(len(members), row)
    return _update, lambda: False


def _update(
  port: collectives.Port,
  frozen: None,
  row: Row,
  data: Any,
  gradient: list[Any],
  release: Callable[[], None] = lambda: None,
) -> tuple[Row, float]:
  """Returns the next row once all of it has arrived. A loop names no loss."""
  call, programs, parts = data
  results = programs.update(port, call.with_row(row), parts, gradient, release)
  if port.newest is not None:
    port.wait(port.newest)
  return call.row_of(results), 0.0


def _adopted(row: Row, changed: PyTree, is_first: bool) -> Row:
  """Returns a row with copies of the leaves that the loop has changed since it got them."""
  named = leaves.by_name(changed)

  def adopt(path, old):
    new = named.get(leaves.path_text(path))
    if new is None or new.shape != old.shape:
      return old
    # The first state has zeros in place of what `init` computes.
    is_blank = is_first and leaves.is_bulk(new) and path[0].key == 'state'
    return old if is_blank and not new.any() else jnp.array(new, old.dtype)

  return jax.tree.map_with_path(adopt, row)

"""One site's step: its gradient, the test that it is finite, and the update that is cut."""

from __future__ import annotations

import collections
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives
from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import rows
from jax_dsgd.actors._sites.learner import Data, Learner, Members, Row
from jax_dsgd.actors._sites.shares import Shares

# Fields of the states of `skip_nonfinite`, `optax.apply_if_finite` and `optax.zero_nans`
_GUARDS = ('skipped', 'notfinite_count', 'found_nan')


class _Cut(NamedTuple):
  """The programs of a method for some number of members."""

  init: Callable[..., PyTree]
  update: Callable[..., tuple[Row, Any]]
  reads_batch: Callable[[], bool]  # whether `update` takes gradients of its own


class Stepper:
  """Holds the programs and the frozen leaves of a site.

  Attributes:
    mesh: the site's devices; None for one.
    frozen: the frozen leaves.
    batches: the number of batches or micro-batches so far.
    seconds: the time for reading them and for their gradients.
    norms: the sum of these gradients' magnitudes.
    weight: that of its last loss among the members'.
    nonfinite: how many gradients in a row were not finite, and were left to the method.
    is_guarded: whether the method is known to handle values that are not finite.
    notes: warnings for the driver, which removes them.
  """

  def __init__(
    self,
    index: int,
    learner: Learner,
    devices: Sequence[Any],
    programs: dict[Any, Any],
  ):
    """Compiles nothing. Sites may share the dict `programs`."""
    self.mesh = mesh = rows.mesh_of(devices)
    self.frozen: PyTree = None
    self.batches = 0
    self.seconds = self.norms = 0.0
    self.weight = 1.0
    self.nonfinite = 0
    self.is_guarded = False
    self.notes: list[str] = []
    self._index = index
    self._learner = learner
    self._programs = programs
    self._everyone = tuple(range(learner.workers))
    self._absent: Members = ()  # the sites whose batches the members take over
    self._port = collectives.Port(0, lambda *_: {}, mesh)

    def gradient(frozen, row, data):
      gradients, others = learner.gradient(frozen, row, data)
      norm = rows.magnitude(gradients)
      return (rows.constrained(gradients, mesh), others), norm

    self._gradient = programs.setdefault(mesh, jax.jit(gradient))
    self._point = learner.gradient_point and jax.jit(learner.gradient_point)

  def initial(self) -> Row:
    """Returns the first row, without 'state'."""

    def with_sharding(x):
      return x.update(sharding=rows.sharding_of(x, self.mesh))

    row, self.frozen = self._port.compute(
      self._learner.init, lambda x: jax.tree.map(with_sharding, x)
    )
    return row

  def prepare(self, row: Row) -> None:
    """Compiles the gradient, and traces the method for all sites."""
    self._data = self._read(self._index, 0, self._everyone)
    gradient, _ = self._gradient_at(row, self._data)
    self._like = jax.eval_shape(lambda x: x, gradient)
    cut = self.cut(self._everyone)
    for name in ('balance', 'site_weights'):
      value = getattr(self._learner, name)
      if value is not None and cut.reads_batch():
        raise ValueError(
          f'{name} must be None with a method that takes gradients of its own, or sparse ones, '
          f'since it would not apply to these; got {value}'
        )
    self.find_guards()

  def find_guards(self) -> None:
    """Notes whether the method is one that handles values that are not finite."""
    state = learner_lib.row_shapes(self._learner, self._everyone)['state']
    # A user's own guard may have one of these fields too.
    self._skips = any(leaves.fields(state, x) for x in _GUARDS)
    self.is_guarded = self._skips

  def enter(self, members: Members, *, takes_over: bool) -> bool:
    """Sets the members of the next steps; returns whether they keep the global batch."""
    self._members = members
    absent = tuple(x for x in self._everyone if x not in members)
    # A second gradient inside the method would see only the site's own batch.
    takes_over = takes_over and bool(absent)
    is_possible = takes_over and not self.cut(members).reads_batch()
    self._absent = absent if is_possible else ()
    return is_possible or not absent

  def step(
    self, port: collectives.Port, row: Row, step: int, shares: Shares | None
  ) -> tuple[Row, float]:
    """Returns the next row, whose exchanges may still be in flight, and the loss.

    It empties the dict `row`. After `port.before_exchange` it may overwrite its arrays.

    Raises:
      FloatingPointError: a gradient or a loss that is not finite.
    """
    model = {name: row[name] for name in self._learner.shapes}
    if self._point:
      model['params'] = port.compute(self._point, row['params'], row['state'])
    model = port.arrived(model)
    start = time.perf_counter()
    data, gradient, is_finite = self._gradient_of(model, step, shares)
    self.seconds += time.perf_counter() - start
    del model
    update = self.cut(self._members).update

    def release():  # So the update frees each leaf after its last use.
      row.clear()
      gradient.clear()

    # Nothing has been sent yet, so a bad gradient harms no other site.
    self.nonfinite = 0 if is_finite else self.nonfinite + 1
    if not (is_finite or self.is_guarded):
      port.before_exchange()
      kept = rows.off_device(port.arrived((row, gradient)))
      release()
      self.is_guarded = self._stays_finite(port, update, data, kept)
      if not self.is_guarded:
        raise FloatingPointError(
          f'the gradient is not finite at step {step + 1}'
        )
      row, gradient = port.compute(rows.placed, kept, self.mesh)

    new, loss = update(port, self.frozen, row, data, gradient, release=release)
    loss = float(port.arrived(loss))
    if not (np.isfinite(loss) or self._skips):
      raise FloatingPointError(f'the loss is not finite at step {step + 1}')
    return new, loss

  def require_finite(self, old: Row, new: Row, step: int) -> None:
    """Raises `FloatingPointError` if a step has made an entry of the row infinite or NaN.

    Args:
      old: the row before the step.
      new: the row after it, with None in place of leaves that are tested at another time.
      step: the step.
    """

    def tested(row):
      if not self._skips:
        return row['params'], _without_scalars(row['state'])
      # A guard may leave the state, and the models inside a round, to a later step.
      return [x.anchor for x in rows.rounds_of(row['state'])] or row['params']

    after = tested(new)
    if self._port.compute(_is_finite, after):
      return
    before = leaves.by_name(tested(self._port.arrived(old)))
    for name, x in leaves.by_name(after).items():
      old_leaf = self._port.compute(rows.placed, before[name], self.mesh)
      if self._port.compute(_is_spoiled, old_leaf, x):
        raise FloatingPointError(f'the update is not finite at step {step + 1}')

  def mean(self, port: collectives.Port, tree: PyTree) -> PyTree:
    """Returns the members' mean of the floats of a tree."""
    axis_name, count = self._learner.axis_name, len(self._members)
    mean = functools.partial(collectives.mean, axis_name=axis_name)
    cut = functools.partial(
      collectives.cut_at_collectives, mean, axis_name=axis_name, count=count
    )
    return port.arrived(port.compute(cut, tree)(port, tree))

  def cut(self, members: Members) -> _Cut:
    """Returns the programs of the method of these members."""
    tx = self._learner.method(members)
    key = tx, len(members), self.mesh

    def trace():
      if key not in self._programs:  # Another site may have been first.
        self._programs[key] = self._traced(tx, members)

    if key not in self._programs:
      self._port.compute(trace)
    return self._programs[key]

  def _traced(self, tx: Any, members: Members) -> _Cut:
    row = learner_lib.row_shapes(self._learner, members)
    init = collectives.cut_at_collectives(
      lambda x: rows.constrained(tx.init(x), self.mesh),
      row['params'],
      axis_name=self._learner.axis_name,
      count=len(members),
    )
    return _Cut(init, *self._update_of(tx, members, row))

  def _update_of(self, tx: Any, members: Members, row: Row) -> tuple[Any, Any]:
    learner = self._learner
    axis = learner.axis_name, len(members)
    cut = functools.partial(
      collectives.cut_at_collectives, axis_name=axis[0], count=axis[1]
    )
    update = functools.partial(learner.update, tx)
    frozen = jax.eval_shape(lambda x: x, self.frozen)
    like = frozen, row, self._data, self._like

    def reads_batch():
      with collectives.cut_axis(axis[0]):
        jaxpr = jax.make_jaxpr(update, axis_env=[axis])(*like).jaxpr
      used = jax.tree.structure(like).unflatten(jaxprs.used_inputs(jaxpr))
      _, _, (batch, _), _ = used
      return any(jax.tree.leaves(batch))

    return (
      cut(update, *like, lend_argnums=[1], donate_argnums=[3]),
      functools.cache(lambda: self._port.compute(reads_batch)),
    )

  def _read(self, site: int, step: int, members: Members) -> Data:
    batch, others = self._port.together(
      lambda: self._learner.read(site, step, members)
    )
    return rows.spread(batch, self.mesh), others

  def _gradient_at(self, model: Row, data: Data) -> tuple[Any, bool]:
    compute = self._port.compute
    gradient, norm = compute(self._gradient, self.frozen, model, data)
    self.batches += 1
    self.norms += float(norm)
    return gradient, bool(np.isfinite(norm))

  def _batches(
    self, step: int, shares: Shares | None
  ) -> tuple[list[tuple[int, int]], float]:
    """Returns what this site reads, its own first, and the factor of the gradients' sum.

    With that factor, the members' mean is the mean over all examples. An optimizer that
    normalizes its step ignores it, so its steps and votes weigh equally.
    """
    members = self._members
    if shares:
      own = shares.of(self._index, step, self._learner.balance or 1)
      by_speed = shares.by_speed and self._learner.site_weights is None
      if not (shares.is_pooled or by_speed):
        return own, 1 / len(own)
      return own, len(members) / sum(shares.counts)
    turns = enumerate(self._absent, step * len(self._absent))
    others = [x for i, x in turns if members[i % len(members)] == self._index]
    factor = len(members) / (len(members) + len(self._absent))
    return [(x, step) for x in (self._index, *others)], factor

  def _weights(self, shares: Shares | None) -> list[float]:
    """Returns the weight of each site's data, with a mean of 1 over those in this step."""
    given = self._learner.site_weights
    weights = np.full(len(self._everyone), 1 if given is None else given)
    reads_all = shares.is_pooled if shares else self._absent
    present = self._everyone if reads_all else self._members
    return (weights / weights[list(present)].mean()).tolist()

  def _gradient_of(
    self, model: Row, step: int, shares: Shares | None
  ) -> tuple[Data, list[Any], bool]:
    """Returns the first batch, the gradient, and whether it is finite.

    If this site cannot use another's data, it stops trying until the members change.
    """
    compute = self._port.compute
    (first, *others), factor = self._batches(step, shares)
    weights = self._weights(shares)
    own = weights[self._index]
    readers = self._everyone if self._absent or shares else self._members
    data = self._read(*first, readers)
    total, is_finite = self._gradient_at(model, data)
    total, count = list(total), 1
    # Micro-batches also have their mean loss and batch statistics.
    summed = slice(None if shares else 1)
    for site, index in others:
      try:
        more, is_good = self._gradient_at(
          model, self._read(site, index, readers)
        )
        if not is_good and site != self._index:
          raise FloatingPointError('the gradient is not finite')
      except Exception as error:  # Whatever the user's reader has raised
        if site == self._index or isinstance(error, jax.errors.JaxRuntimeError):
          raise
        self.notes.append(
          f'cannot take over the data of site {site} at step {step + 1}: {described(error)}'
        )
        self._absent, factor = (), 1 / count
        break
      weight = weights[site] / own
      total[summed] = compute(_added, total[summed], list(more)[summed], weight)
      is_finite, count = is_finite and is_good, count + weight
      del more
    factor *= own
    if factor != 1:
      total[0] = compute(_scaled, total[0], factor)
    if shares:
      total[1] = compute(_scaled, total[1], 1 / count)
    self.weight = factor * count if shares else own
    return data, total, is_finite

  def _stays_finite(
    self, port: collectives.Port, update: Any, data: Data, kept: Any
  ) -> bool:
    """Rehearses an update without messages."""
    rehearsal = collectives.Port(port.rank, echo, self.mesh)
    row, gradient = port.compute(rows.placed, kept, self.mesh)
    row, _ = update(rehearsal, self.frozen, row, data, gradient)
    state = _without_scalars(rehearsal.arrived(row['state']))
    return bool(rehearsal.compute(_is_finite, (row['params'], state)))


def echo(parcels: Any, senders: Any) -> Any:
  """Swaps without messages, as if all peers sent what this site sends."""
  return dict.fromkeys(senders, dict(collections.ChainMap(*parcels.values())))


def described(error: BaseException) -> str:
  """Returns the type and the message of an error in one short line."""
  text = ' '.join(str(error).split())[:300]
  return f'{type(error).__name__}: {text}' if text else type(error).__name__


@jax.jit
def _is_finite(tree: PyTree) -> jax.Array:
  """Whether the squared norm is finite, as second moments and scales need it."""
  return jnp.isfinite(rows.magnitude(tree))


@jax.jit
def _is_spoiled(old: jax.Array, new: jax.Array) -> jax.Array | bool:
  """Whether an entry is no longer finite. A mask of -inf, for example, never was."""
  is_float = leaves.is_communicated(new)
  return is_float and (jnp.isfinite(old) & ~jnp.isfinite(new)).any()


def _without_scalars(state: PyTree) -> PyTree:
  """Drops what may be diagnostics, such as the norm of the gradient."""
  return jax.tree.map(lambda x: x if x.ndim else None, state)


@functools.partial(jax.jit, donate_argnums=0)
def _added(total: PyTree, more: PyTree, weight: float) -> PyTree:
  return jax.tree.map(
    lambda x, y: x + weight * y if leaves.is_communicated(x) else x, total, more
  )


@functools.partial(jax.jit, donate_argnums=0)
def _scaled(gradients: PyTree, factor: float) -> PyTree:
  return jax.tree.map(
    lambda x: x * factor if leaves.is_communicated(x) else x, gradients
  )

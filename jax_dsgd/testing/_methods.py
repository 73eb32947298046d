"""The laws of methods. Each returns what it has measured, or raises `AssertionError`."""

from __future__ import annotations

import dataclasses
import functools
import tempfile
import warnings
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import checkpoint, ledger, runtime
from jax_dsgd._internal import jaxprs, leaves, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.testing import _traffic
from jax_dsgd.testing._problem import Quadratics, flat, on_mesh

_ROUNDING = 1e-4  # of a run, relative to the distance that it has covered
_SCALARS = 16  # bytes of weights and flags per round, which need not be counted
_SHORTEST = 12  # steps of a comparison
_ROUNDS = 8  # in which bytes are measured


class LawError(AssertionError):
  """A law is broken. More steps may help if that is due to the `distance` to the optimum."""

  distance = np.inf


def require(condition: Any, failure: str, distance: float = np.inf) -> None:
  """Raises `LawError` unless the condition holds, also under `python -O`."""
  if not condition:
    error = LawError(failure)
    error.distance = distance
    raise error


class PropertyError(LawError):
  """A method lacks a property, as many correct methods do. Only `strict` requires it."""


def expect(condition: Any, note: str) -> None:
  """Raises `PropertyError` unless the condition holds."""
  if not condition:
    raise PropertyError(note)


@dataclasses.dataclass(frozen=True, eq=False)
class Subject:
  """A method, and the problem on which it is checked.

  Attributes:
    make: builds the method for a number of workers.
    optimizer: what it should equal with one worker.
    problem: the quadratics.
    steps: those in which it should reach their optimum.
    tolerance: the relative distance to the optimum that may remain.
  """

  make: Callable[[int], optax.GradientTransformation]
  optimizer: optax.GradientTransformation
  problem: Quadratics
  steps: int
  tolerance: float = 0.05

  @functools.cached_property
  def tx(self) -> optax.GradientTransformation:
    """The method of all workers."""
    return self.make(self.problem.count)

  @functools.cached_property
  def train(self) -> Callable[..., Any]:
    """The `Quadratics.trainer`, which several laws share."""
    return self.problem.trainer(self.tx, self.steps)

  @functools.cached_property
  def emulated(self) -> tuple[PyTree, Any, PyTree]:
    """The `Quadratics.trajectory` with which other runs are compared."""
    return self.train(*self.problem.data)

  def error(self, weights: Any = None) -> float:
    """Returns the `Quadratics.error` of the last mean model."""
    return self.problem.error(_mean(self.params_after(self.steps)), weights)

  def params_after(self, steps: int) -> PyTree:
    """Returns the rows of parameters of the emulated run."""
    return jax.tree.map(lambda x: np.asarray(x)[steps - 1], self.emulated[0])

  def short(self, rounds: int = 2) -> int:
    """Returns the steps of a short run that includes some exchanges."""
    sends = [
      np.reshape(x, (self.steps, -1)).any(1).argmax() for x in self.emulated[1]
    ]
    period = 1 + int(max(sends, default=0))
    return min(rounds * max(period, _SHORTEST // 2), self.steps)

  def distance(self, found: PyTree, expected: PyTree) -> float:
    """Returns the distance of two results, relative to that which the second has covered."""
    covered = jax.tree.map(np.subtract, expected, self.problem.start)
    difference = np.linalg.norm(flat(found) - flat(expected))
    return float(difference / (np.linalg.norm(flat(covered)) or 1))


def state(subject: Subject) -> str:
  """A step keeps the tree, the shapes and the dtypes of the state."""
  problem, tx = subject.problem, subject.tx
  workers = runtime.emulate(problem.count)
  rows = jax.eval_shape(lambda: problem.first_rows(tx, workers))
  after = jax.eval_shape(workers.spmd(problem.step(tx)), *rows, *problem.data)
  old, new = (
    {
      leaves.path_text(path): f'{x.dtype}{list(x.shape[1:])}'
      for path, x in jax.tree.leaves_with_path({'state': tree[1]})
    }
    for tree in (rows, after)
  )
  for name in old | new:
    require(
      old.get(name) == new.get(name),
      f'{name} is {old.get(name, "missing")} after init, and {new.get(name, "missing")} after '
      'update; let init return what update returns, or the step cannot be scanned',
    )
  return f'{len(old)} leaves keep their shapes and dtypes'


def one_worker(subject: Subject) -> str:
  """With one worker, the method is its optimizer."""
  alone = Quadratics(1, subject.problem.start)
  found, expected = (
    jax.tree.map(lambda x: x[-1], alone.trajectory(tx, subject.short())[0])
    for tx in (subject.make(1), subject.optimizer)
  )
  distance = subject.distance(found, expected)
  expect(
    distance <= _ROUNDING,
    f'ends {distance:.2g} away from the `optimizer` alone; if they should be equal, '
    'check the signs and the factors of the update, do not compress where '
    'collectives.worker_count is 1, or pass the `optimizer` that it equals',
  )
  return f'equals the optimizer within {distance:.0e}'


def mesh(subject: Subject) -> str:
  """Workers on a mesh get the numbers of emulated ones."""
  problem, steps = subject.problem, subject.short()
  workers = on_mesh(problem.count)
  rows = problem.first_rows(subject.tx, workers)
  step = workers.spmd(problem.step(subject.tx))
  for _ in range(steps):
    rows = jax.block_until_ready(step(*rows, *workers.place(problem.data)))
  return _equals_emulated(subject, rows[0], subject.params_after(steps))


def sites(subject: Subject) -> str:
  """Sites get the numbers and the counts of emulated workers."""
  steps = subject.short()
  run = subject.problem.across_sites(subject.tx, steps)
  expected = _mean(subject.params_after(steps))
  return _equals_emulated(subject, run.params, expected)


def counted_bytes(subject: Subject) -> str:
  """The ledger has the bytes that the compiled program sends."""
  problem, steps = subject.problem, subject.short(_ROUNDS)
  workers = on_mesh(problem.count)
  rows = problem.first_rows(subject.tx, workers)
  step = problem.step(subject.tx)
  *sent, (_, last) = _traffic.measure(step, workers, rows, problem.data, steps)
  counts = np.mean(ledger.bytes_sent(last)), np.mean(ledger.bytes_on_link(last))
  remedies = {
    'payload': 'count each message with ledger.add, in a field bytes_sent, in the step that sends '
    'it; send narrow floats through `collectives`, or XLA may widen them',
    'link': 'pass on_link=planning.link_bytes(kind, nbytes, workers) to ledger.add',
  }
  for name, nbytes, counted in zip(remedies, sent, counts, strict=True):
    require(
      abs(nbytes - counted) <= 0.01 * nbytes + _SCALARS * _ROUNDS,
      f'the program sends {nbytes:,.0f} {name} bytes in {steps} steps, but the ledger counts '
      f'{counted:,.0f}; {remedies[name]}',
    )
  return f'{sent[1] / steps:,.1f} link bytes per step, as in the ledger'


def resume(subject: Subject) -> str:
  """A method that is built anew resumes from a checkpoint bit for bit."""
  problem, steps = subject.problem, subject.short() // 2 + 1
  workers = runtime.emulate(problem.count)

  def train(step, rows):
    for _ in range(steps):
      rows = step(*rows, *problem.data)
    return rows

  step = workers.spmd(problem.step(subject.tx))
  saved = train(step, problem.first_rows(subject.tx, workers))
  tx = subject.make(problem.count)
  with tempfile.TemporaryDirectory() as folder:
    with checkpoint.Checkpoints(folder) as checkpoints:
      checkpoints.save(steps, saved)
      restored = checkpoints.restore(problem.first_rows(tx, workers))
  found = train(workers.spmd(problem.step(tx)), restored)[0]
  distance = subject.distance(found, train(step, saved)[0])
  require(
    distance == 0,
    f'the resumed run ends {distance:.2g} away from the uninterrupted one; keep counters and '
    'random keys in the state, and not in Python',
  )
  return f'resumes exactly after step {steps}'


def optimum(subject: Subject, weights: Any = None, limit: float = 10) -> str:
  """The mean model reaches the optimum of heterogeneous quadratics. It fails beyond `limit`."""
  error = subject.error(weights)
  found = f'the mean model ends {error:.2g} away from the optimum after {subject.steps} steps'
  require(
    error <= limit,
    f'{found}; check the signs of the update, or give a biased exchange a memory, a slow method '
    'more `steps` and an unstable one a lower learning rate',
    error,
  )
  expect(
    error <= subject.tolerance,
    f'{found}; if it should get there, check the weights of the mean, or give a biased exchange '
    'a memory or a correction, and a slow method more `steps`',
  )
  return f'ends {error:.0e} away'


def members(subject: Subject) -> str:
  """It also reaches the optimum if a site leaves and returns."""
  problem, steps = subject.problem, subject.steps
  if part := membership.lost_with_a_worker(subject.emulated[2]):
    return f'waits for all sites, since a lost one takes {part}'
  outage = problem.count - 1, steps // 20 | 1, steps // 5
  with warnings.catch_warnings():
    warnings.filterwarnings('ignore', 'the members have changed')
    run = problem.across_sites(subject.make, steps, [outage])
  error = problem.error(run.params)
  undisturbed = subject.error()
  require(
    error <= max(2 * undisturbed, subject.tolerance / 5),
    f'after a site has left and returned, the run ends {error:.2g} away from the optimum instead '
    f'of {undisturbed:.0e}; name the fields that must sum to 0 over the workers in the attribute '
    '`coupled` of their NamedTuple, or if there are none, give the method more `steps`',
    error,
  )
  return f'ends {error:.0e} away after an absence'


def derivatives(subject: Subject) -> str:
  """Derivatives through training equal finite differences, in both modes."""
  problem, steps = subject.problem, subject.short()
  workers = runtime.emulate(problem.count)
  step = workers.spmd(problem.step(subject.tx))
  A, c = problem.data

  @jax.jit
  def result(scale):
    rows = problem.first_rows(subject.tx, workers)
    params, _ = jax.lax.fori_loop(
      0, steps, lambda _, rows: step(*rows, A, scale * c), rows
    )
    return sum(jnp.sum(x**2) for x in jax.tree.leaves(params))

  program = jaxprs.equations(result.trace(1.0).jaxpr.jaxpr)
  if any(map(_is_packed, program)):
    return 'has packed payloads, which jax.grad refuses'
  slopes = np.array([jax.grad(result)(1.0), jax.jvp(result, [1.0], [1.0])[1]])
  # One of the intervals should have no jump, such as that of a selection.
  differences = [
    (result(1 + h) - result(1 - h)) / (2 * h) for h in (1e-2, 1e-3)
  ]
  error = min(np.abs(slopes / float(x) - 1).max() for x in differences)
  require(
    error <= 0.02,
    f'jax.grad gives {slopes[0]:.4g} and jax.jvp {slopes[1]:.4g}, but finite differences '
    f'{differences[0]:.4g}; signs, rounding, bitcasts and stop_gradient have no derivative',
  )
  return f'equal finite differences within {error:.0e}'


LAWS = {
  'state': state,
  'one_worker': one_worker,
  'mesh': mesh,
  'sites': sites,
  'bytes': counted_bytes,
  'resume': resume,
  'derivatives': derivatives,
  'optimum': optimum,
  'members': members,
}


def _equals_emulated(subject: Subject, found: PyTree, expected: PyTree) -> str:
  distance = subject.distance(found, expected)
  require(
    distance <= _ROUNDING,
    f'the result is {distance:.2g} away from that of emulated workers; communicate only through '
    '`collectives`, and draw random numbers from a key in the state',
  )
  return f'equals emulated workers within {distance:.0e}'


def _mean(rows: PyTree) -> PyTree:
  return jax.tree.map(lambda x: np.mean(x, 0, np.float64), rows)


def _is_packed(eqn: Any) -> bool:
  names = (x.jaxpr.debug_info.func_name for x in jaxprs.inner(eqn))
  return 'to_be_packed' in names

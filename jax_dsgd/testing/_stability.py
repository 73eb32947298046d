"""How large a learning rate a method bears, and whether it rests at a learning rate of 0."""

from __future__ import annotations

import contextlib
import functools
import warnings
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import checks
from jax_dsgd.testing._methods import require
from jax_dsgd.testing._problem import AXIS, flat

Optimizer = Callable[[optax.Schedule], optax.GradientTransformation]
# From an optimizer and its learning rate to the transform of all workers
Make = Callable[[Any, optax.Schedule], optax.GradientTransformation]

OPTIMIZERS: dict[str, Optimizer] = {
  'no momentum': optax.sgd,
  'heavy ball': functools.partial(optax.sgd, momentum=0.9),
  'Nesterov': functools.partial(optax.sgd, momentum=0.9, nesterov=True),
}
STEPS = 400
_FEATURES, _OUTPUTS, _BATCH = 128, 32, 8
_SCALES = 1 / np.arange(1, _FEATURES + 1, dtype=np.float32)
_LARGEST_RATE = 8.0  # Dense SGD diverges there with any momentum.


class LeastSquares:
  """Fits a linear map without noise. Feature i has the size 1 / i, and each worker 8 examples.

  The steps of the entries thus differ a hundredfold, and the bias has the largest curvature.
  """

  def __init__(
    self, make: Make, optimizer: Optimizer, workers: runtime.Workers
  ):
    rng = np.random.default_rng(0)
    self._start = {
      'kernel': rng.standard_normal((_FEATURES, _OUTPUTS), np.float32),
      'bias': rng.standard_normal(_OUTPUTS, np.float32),
    }
    shape = workers.count, STEPS, _BATCH, _FEATURES
    inputs = _SCALES * rng.standard_normal(shape, np.float32)

    def build(rate, stop):
      def schedule(step):
        return jnp.where(step < stop, rate, 0)

      with jax.ensure_compile_time_eval():
        return make(optimizer(schedule), schedule)

    def train(inputs, rate, stop, marks):
      """Returns the workers' parameters after each number of steps in `marks`."""
      tx = optax.with_extra_args_support(build(rate, stop))

      @workers.spmd
      def update(params, state, x):
        def gradient(params):
          errors = x @ params['kernel'] + params['bias'][None]
          return {'kernel': x.T @ errors / _BATCH, 'bias': errors.mean(0)}

        gradients, grad_fn = transforms.gradients_of(gradient, params)
        updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
        return optax.apply_updates(params, updates), state

      def step(i, rows):
        return update(*rows, inputs[:, i % STEPS])

      def advance(carry, end):
        rows = jax.lax.fori_loop(carry[0], end, step, carry[1])
        return (end, rows), rows[0]

      params = workers.replicate(self._start)
      rows = params, workers.spmd(tx.init)(params)
      return jax.lax.scan(advance, (0 * marks[0], rows), marks)[1]

    # Thousands of steps repay the optimization, also where a test has turned it off.
    options = {'xla_backend_optimization_level': 2}
    static = () if _takes_tracers(build) else (1, 2)
    program = jax.jit(train, static_argnums=static, compiler_options=options)
    self._train = functools.partial(program, workers.place(inputs))

  def is_stable(self, rate: float) -> bool:
    """Whether the workers' loss falls to a quarter at a constant learning rate."""

    def loss(params):
      kernel, bias = (np.asarray(params[x], float) for x in ('kernel', 'bias'))
      return np.mean((kernel.swapaxes(-1, -2) * _SCALES) ** 2) + np.mean(
        bias**2 / _FEATURES
      )

    with np.errstate(all='ignore'):
      final = loss(self._train(float(rate), STEPS, np.full(4, STEPS)))
    return bool(final < loss(self._start) / 4)

  def largest_rate(self, rate: float = _LARGEST_RATE) -> float:
    """Halves a rate until it and its half are stable, and then bisects upward to within 9 %."""
    is_stable, lowest = functools.cache(self.is_stable), rate / 256
    while not (is_stable(rate) and is_stable(rate / 2)):
      rate /= 2
      if rate < lowest:
        return 0.0
    for factor in 2 ** np.array([1 / 2, 1 / 4, 1 / 8]):
      rate *= factor if is_stable(rate * factor) else 1
    return float(rate)

  def motion_at_rest(self, rate: float, wait: int = 800) -> float:
    """Returns how far the workers move in 49 steps, after `wait` at a learning rate of 0.

    The unit is the distance that they have covered in the 48 steps before the rest.
    """
    marks = np.cumsum([0, 48, wait, 49])
    found = jax.device_get(self._train(float(rate), 48, marks))
    start, stopped, late, last = (
      flat({name: x[i] for name, x in found.items()}) for i in range(4)
    )
    with np.errstate(all='ignore'):
      covered = np.linalg.norm(stopped - start) or 1
      return float(np.linalg.norm(last - late) / covered)


def _takes_tracers(build: Callable[[Any, Any], Any]) -> bool:
  """Whether all learning rates can share a program: a method may read its schedule when built."""
  try:
    with _without_warnings():
      jax.eval_shape(lambda *args: build(*args) and None, 0.01, STEPS)
  except Exception:  # The laws report an error that a constant has too.
    return False
  return True


def margins(
  method: Callable[..., optax.GradientTransformation], *, workers: int = 8
) -> dict[str, float]:
  """Measures a method's largest stable learning rate, over that of dense training.

  The problem is least squares with 4,128 parameters, whose steps differ a hundredfold in size.
  Each worker draws 8 examples per step. A run is stable if 400 steps at a constant learning rate
  lower the loss to a quarter. The margins are found to within 9 %, in about half a minute.

  Args:
    method: a function `(optimizer, *, axis_name)` that returns a transform.
    workers: the number of emulated workers.

  Returns:
    The margin around SGD with 'no momentum', and with a momentum of 0.9 as 'heavy ball' and as
    'Nesterov'. One below 0.004 is 0, and that around an optimizer which the method refuses is NaN.

  >>> def doubled(optimizer, *, axis_name):
  ...   return optax.chain(transforms.mean_over(axis_name), optimizer, optax.scale(2))
  >>> round(margins(doubled, workers=2)['heavy ball'], 2)
  0.5
  """
  workers = checks.integer('margins: workers', workers)
  laws = Laws(lambda x, _: method(x, axis_name=AXIS), OPTIMIZERS, workers)
  return laws.margins()


@functools.cache
def dense_rate(optimizer: Optimizer, count: int) -> float:
  """Returns the largest stable learning rate of dense training."""

  def dense(optimizer, _):
    return optax.chain(transforms.mean_over(AXIS), optimizer)

  return LeastSquares(dense, optimizer, runtime.emulate(count)).largest_rate()


class Laws:
  """The margin and the law of rest of a method, around each of some optimizers."""

  def __init__(
    self, make: Make, optimizers: Mapping[str, Optimizer], count: int
  ):
    workers = runtime.emulate(count)
    self._rates = lambda name: dense_rate(optimizers[name], count)
    self._problems = {
      name: LeastSquares(make, x, workers) for name, x in optimizers.items()
    }

  def margins(self) -> dict[str, float]:
    """Returns the margin around each optimizer."""
    found, refusals = dict.fromkeys(self._problems, np.nan), []
    with _without_warnings():
      for name, problem in self._problems.items():
        dense = self._rates(name)
        try:
          found[name] = problem.largest_rate(dense) / (dense or np.nan)
        except checks.UnsupportedOptimizerError as error:
          refusals.append(error)
    if len(refusals) == len(found):
      raise refusals[0]
    return found

  def margin(self) -> str:
    """Reports the margins. Many published methods have small ones, so none fails."""
    found = self.margins().items()
    shares = ', '.join(f'{x:.2f} ({name})' for name, x in found)
    return f"stable up to {shares} of dense training's learning rate"

  def rest(self) -> str:
    """At a learning rate of 0, nothing grows and the model comes to rest."""
    with _without_warnings():
      problems = self._problems.values()
      motion = np.max([x.motion_at_rest(0.01) for x in problems])
      if motion > 0.01:  # An outer momentum decays only once per round.
        motion = np.max([x.motion_at_rest(0.01, 8000) for x in problems])
    require(
      motion <= 0.01,
      f'after 8,000 steps at a learning rate of 0, the workers still move by {motion:.2g} of the '
      'distance of their training; let the errors of a compressor contract, or mix more slowly',
    )
    return f'moves by {motion:.0e} at a learning rate of 0'


@contextlib.contextmanager
def _without_warnings() -> Iterator[None]:
  """The optimizers are not the user's, and some runs are meant to diverge."""
  with warnings.catch_warnings(), jax.debug_nans(False), jax.debug_infs(False):
    warnings.simplefilter('ignore')
    yield

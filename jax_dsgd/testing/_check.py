"""`check`: builds the method that it is given, and runs the laws."""

from __future__ import annotations

import functools
import inspect
import logging
import warnings
from collections.abc import Callable, Collection
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd import algorithms, compressors, memories, topologies, transforms
from jax_dsgd._internal import checks
from jax_dsgd.testing import _general, _methods, _parts, _stability
from jax_dsgd.testing._problem import AXIS, Quadratics

_WORKERS = 4
_RATE = 0.05
_START = {
  'kernel': np.linspace(-1, 1, 128, dtype=np.float32).reshape(8, 16),
  'bias': np.zeros(16, np.float32),
}
Laws = dict[str, Callable[[], str] | None]  # None cannot be run.


def check(
  method: Any,
  *,
  skip: str | Collection[str] = (),
  optimizer: Any = None,
  steps: int = 600,
  strict: bool = False,
) -> dict[str, str]:
  """Tests a method, a compressor or a topology, and prints one line per law.

  A law is a condition that a correct method meets. To test the laws, four workers train on
  heterogeneous quadratics. This takes about a minute, and one device is enough.

      state         a step keeps the tree, the shapes and the dtypes of the state
      one_worker    (a property) with one worker, the method equals its optimizer
      mesh, sites   these runtimes give the numbers of emulated workers
      bytes         the ledger equals what the compiled program sends, within 1 %
      resume        a run resumes from a checkpoint bit for bit
      derivatives   gradients through training equal finite differences, or `jax.grad` raises
      optimum       (a property) the mean model ends within 5 % of the optimum
      members       it ends as close after a site has left and returned
      equal_data    with equal data, every worker ends within 5 % of the optimum
      influence     one worker's data moves every other worker
      aliasing      no leaf of the initial state is a parameter itself
      extra_args    the optimizer receives the extra arguments of `update`
      rest          at a learning rate of 0, nothing grows and the model comes to rest
      margin        only reports the largest stable learning rate, see `margins`

  `rest` and `margin` train on least squares. They are skipped if another law has failed, or if the
  learning rate cannot be varied, as when `method` or `optimizer` is a transform and not a function.

  Many correct methods lack the properties `one_worker` and `optimum`. A missing property is
  therefore reported as `noted`, and fails only if the run diverges. An inconclusive result is also
  `noted`, such as slow progress on equal data when `optimum` is skipped. A method that breaks
  `aliasing` or `extra_args` still trains correctly in most programs, so these laws only warn.

  A compressor has the laws `round_trip`, `constants`, `sums` and `keys`, and a topology has
  `mixing`. Both then train in the simplest method that takes them, which must obey `mesh`,
  `sites`, `bytes` and `optimum`.

  Args:
    method: a function `(optimizer, *, axis_name)` or `(learning_rate, *, axis_name)` that returns
      a transform. If it has a parameter `workers`, it also receives the number of workers.
      You can instead pass a transform over the axis 'workers', a `Compressor`, or a `Topology`.
    skip: the laws that the method does not claim.
    optimizer: the optimizer that the method wraps, or that it should equal with one worker. It can
      also be a function of the learning rate, such as `optax.adam`. The default is SGD with a
      learning rate of 0.05, which decays to 0 if the method accepts a schedule. If the method wraps
      an optimizer, `state`, `one_worker`, `bytes` and `resume` use AdamW by default. If `method`
      is a transform, `one_worker` is tested only when you pass this argument.
    steps: the number of steps within which the method should reach the optimum. Before a law
      fails for the distance, they are doubled up to three times, as long as that helps.
    strict: whether notes and warnings are failures too. Set it in your tests, and `skip` what
      your method does not claim.

  Returns:
    A dict from each law that passed to what was measured.

  Raises:
    AssertionError: with each law that is broken, and what to change.
    ValueError: a method of another form, or an unknown law in `skip`.

  >>> def averaged(optimizer, *, axis_name):
  ...   return optax.chain(transforms.mean_over(axis_name), optimizer)
  >>> _ = check(averaged, skip='members')  # doctest: +ELLIPSIS
  passed   state        7 leaves keep their shapes and dtypes
  passed   one_worker   equals the optimizer within ...
  passed   bytes        864.0 link bytes per step, as in the ledger
  ...
  skipped  members
  ...
  passed   rest         moves by 0e+00 at a learning rate of 0
  passed   margin       stable up to 1.00 (no momentum), 1.00 (heavy ball), 1.00 (Nesterov) of ...
  """
  steps = checks.integer('check: steps', steps, at_least=20)
  skip = [skip] if isinstance(skip, str) else list(skip)

  @functools.cache
  def stretched(factor: int) -> Laws:
    return _laws(method, optimizer, factor * steps, 'optimum' not in skip)

  laws = stretched(1)
  for name in skip:
    checks.choice('check: skip', name, list(laws))

  if isinstance(method, optax.GradientTransformation) and optimizer is None:
    skip.append('one_worker')

  passed, failures, cause = {}, [], None
  log = logging.getLogger('jax_dsgd.actors')
  was_disabled, log.disabled = log.disabled, True  # The outage is intended.
  try:
    for name, law in laws.items():
      is_moot = failures and name in ('rest', 'margin')  # They are slow.
      if name in skip or law is None or is_moot:
        print(f'skipped  {name}')
        continue
      try:
        passed[name] = _run(name, stretched)
        print(f'passed   {name:<13}{passed[name]}')
      except Exception as error:  # The user's code may raise anything.
        if isinstance(error, _methods.PropertyError) and not strict:
          print(f'noted    {name:<13}{error}')
          continue
        text = str(error).strip().partition('\n')[0]
        if not isinstance(error, _methods.LawError):
          text, cause = f'raises {type(error).__name__}: {text}', cause or error
        if name in ('aliasing', 'extra_args') and not strict:
          print(f'warned   {name:<13}{text}')
          warnings.warn(f'check: {name}: {text}', stacklevel=2)
          continue
        print(f'FAILED   {name:<13}{text}')
        failures.append(f'{name}: {text}')
        if name in ('state', 'round_trip'):  # No other law can run.
          break
  finally:
    log.disabled = was_disabled
  if failures:
    advice = 'Pass a law as `skip` only if your method breaks it by design.'
    raise AssertionError('\n'.join([*failures, advice])) from cause
  return passed


def _run(name: str, stretched: Callable[[int], Any]) -> str:
  """Runs a law, and doubles its steps while that brings a failing run closer to the optimum."""
  limit = 2.0  # A run starts at a distance of about 1.
  for factor in 1, 2, 4:
    try:
      return stretched(factor)[name]()
    except _methods.LawError as error:
      if not error.distance < limit:
        raise
      limit = 0.9 * error.distance
  return stretched(8)[name]()


def _laws(method: Any, optimizer: Any, steps: int, must_arrive: bool) -> Laws:
  """Returns the laws of a method or of a part, by name."""
  count, own = _WORKERS, {}
  if isinstance(method, compressors.Compressor):
    own = _parts.OF_COMPRESSORS
  elif isinstance(method, topologies.Topology):
    count, own = method.size, _parts.OF_TOPOLOGIES
  problem = Quadratics(count, _START)
  build = _simplest_method(method) if own else method

  rate = _learning_rate(build, problem, steps)
  stability = {} if own else _stability_laws(method, optimizer, rate)
  optimizer = optimizer(rate) if callable(optimizer) else optimizer

  def subject(default):
    inner = optimizer or default
    make = functools.partial(_build, build, inner, rate)
    return _methods.Subject(make, inner, problem, steps)

  sgd = adamw = subject(optax.sgd(rate))
  takes_optimizer = not own and _first_parameter(method) == 'optimizer'
  if takes_optimizer and not optimizer:
    adamw = subject(optax.adamw(0.05, weight_decay=0.1))
  laws: Laws = {x: functools.partial(law, method) for x, law in own.items()}
  for name, law in _methods.LAWS.items():
    if not own or name in ('mesh', 'sites', 'bytes', 'optimum'):
      is_of_state = name in ('state', 'one_worker', 'bytes', 'resume')
      laws[name] = functools.partial(law, adamw if is_of_state else sgd)
  if isinstance(method, topologies.Topology):
    laws['bytes'] = functools.partial(_bytes_of_gossip, method, sgd)
  if own:
    laws['optimum'] = functools.partial(
      _methods.optimum, sgd, limit=sgd.tolerance
    )
  else:
    around = functools.partial(_build, method, rate=rate, workers=count)
    extra_args = functools.partial(_general.extra_args, adamw, around)
    laws |= {
      'equal_data': functools.partial(_general.equal_data, sgd, must_arrive),
      'influence': functools.partial(_general.influence, sgd),
      'aliasing': functools.partial(_general.aliasing, adamw),
      'extra_args': extra_args if takes_optimizer else None,
    }
  return laws | stability


def _stability_laws(method: Any, optimizer: Any, rate: Any) -> Laws:
  """Returns the laws that choose the learning rate themselves."""
  first = _first_parameter(method)
  is_fixed = optimizer is not None and not callable(optimizer)
  if is_fixed or not first or not callable(rate):
    return {'rest': None, 'margin': None}
  optimizers: dict[str, Any] = _stability.OPTIMIZERS
  if optimizer is not None:
    optimizers = {'your optimizer': optimizer}
  elif first == 'learning_rate':
    optimizers = {'no momentum': optax.sgd}
  make = functools.partial(_build, method, workers=_WORKERS)
  laws = _stability.Laws(make, optimizers, _WORKERS)
  return {'rest': laws.rest, 'margin': laws.margin}


def _learning_rate(
  method: Any, problem: Quadratics, steps: int
) -> optax.ScalarOrSchedule:
  """Returns a schedule that falls to 0, or a constant if the method cannot take one."""
  schedule = optax.linear_schedule(_RATE, 0.0, steps)
  if _first_parameter(method) == 'learning_rate':
    try:
      tx = _build(method, None, schedule, problem.count)
      jax.eval_shape(lambda: problem.trajectory(tx, 1))
    except Exception:  # The laws report an error that a constant has too.
      return _RATE
  return schedule


def _bytes_of_gossip(
  topology: topologies.Topology, subject: _methods.Subject
) -> str:
  _parts.require_useful_messages(topology)
  return _methods.counted_bytes(subject)


def _first_parameter(method: Any) -> str:
  """Returns 'optimizer' or 'learning_rate' for a function, and '' for a transform."""
  if isinstance(method, optax.GradientTransformation):
    return ''
  names = list(inspect.signature(method).parameters) if callable(method) else []
  if 'axis_name' not in names[1:]:
    raise ValueError(
      'check: method must be a function (optimizer, *, axis_name) or (learning_rate, *, '
      f'axis_name), a transform, a compressor or a topology, got {method!r}'
    )
  is_rate = names[0] == 'lr' or names[0].endswith(('rate', 'step_size'))
  return 'learning_rate' if is_rate else 'optimizer'


def _build(
  method: Any, optimizer: Any, rate: optax.ScalarOrSchedule, workers: int
) -> optax.GradientTransformation:
  """Returns the transform of a number of workers."""
  if not (first := _first_parameter(method)):
    return method
  keywords: dict[str, Any] = {'axis_name': AXIS}
  if 'workers' in inspect.signature(method).parameters:
    keywords['workers'] = workers
  return method(optimizer if first == 'optimizer' else rate, **keywords)


def _simplest_method(part: Any) -> Callable[..., optax.GradientTransformation]:
  """Returns gossip over a topology, or a compressed mean with the memory that fits."""
  if isinstance(part, topologies.Topology):
    is_mean = part.doubly_stochastic
    gossip = algorithms.dsgd if is_mean else algorithms.stochastic_gradient_push
    return functools.partial(gossip, topology=part)

  mean = functools.partial(transforms.compressed_mean, part)

  def compressed(optimizer, *, axis_name):
    if part.delta is None and part.omega is not None:  # It is unbiased.
      memory = memories.reference(step=1 / (1 + part.omega(128)))
      return optax.chain(mean(axis_name=axis_name, memory=memory), optimizer)
    memory = memories.residual()
    return optax.chain(optimizer, mean(axis_name=axis_name, memory=memory))

  return compressed

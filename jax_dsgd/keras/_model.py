"""Keeps a method's state beside a Keras model, which stays an ordinary one between steps."""

from __future__ import annotations

import contextlib
import functools
import math
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import checks, diagnostics, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import of_keras
from jax_dsgd.keras import _messages
from jax_dsgd.keras._state import State
from jax_dsgd.keras._step import Step

# The parts of the state that Keras passes from step to step
_PARTS = tuple(
  f'{x}_variables'
  for x in ('trainable', 'non_trainable', 'optimizer', 'metrics')
)


def distribute(
  model: Any,
  method: Callable[..., optax.GradientTransformation],
  workers: runtime.Workers | None = None,
  *,
  clip_mean_norm: float | None = None,
  exact: bool = True,
  local_statistics: bool = False,
  **options: Any,
) -> Distributed:
  """Makes `model.fit` train with a method around the model's own optimizer.

  The variables of the model and its optimizer show the means over the workers, and what you assign
  to them holds for all workers. A saved model also holds the method's state, and plain Keras can
  still load it. The logs of each epoch include the method's `diagnostics`.

  Args:
    model: a compiled Keras model, on the JAX backend. It is changed in place.
    method: a method such as `dsgd.quantized_all_reduce`, or any other function from an
      optimizer and `axis_name` to a transform.
    workers: by default, the devices of the current `keras.distribution.DataParallel`.
    clip_mean_norm: the threshold of `transforms.clip_by_mean_norm`, for a method of your own. The
      six methods apply the optimizer's `global_clipnorm` to the mean gradient without it.
    exact: see `Workers.wrap_step`.
    local_statistics: whether batch normalization sees only each worker's own examples.
    options: further arguments of the method, such as `period=4`.

  Returns:
    The method's state, with `audit` and `verify` for this model.

  Raises:
    ValueError: if a setting of Keras cannot work with a method. The message names it.
  """
  import keras

  if (backend := keras.backend.backend()) != 'jax':
    raise ValueError(
      f"keras.distribute: the backend must be 'jax', got {backend!r}: set KERAS_BACKEND=jax before "
      'you import Keras'
    )
  if not callable(method):
    raise ValueError(
      'keras.distribute: method must be a function, such as dsgd.error_feedback without a call, '
      f'got {checks.brief(method)}'
    )
  if workers is None and (distribution := keras.distribution.distribution()):
    workers = runtime.on_mesh(
      distribution.device_mesh.backend_mesh, distribution.batch_dim_name
    )
  if workers is None or workers.inner_axes:
    raise ValueError(
      'keras.distribute: there must be workers of one device each: set '
      'keras.distribution.DataParallel before you build the model, or pass dsgd.runtime.emulate(8)'
    )
  _messages.check_keras(keras, model)
  _messages.check(model, workers.count)

  def build(optimizer, *, axis_name):
    tx = method(optimizer, **options | {'axis_name': axis_name})
    if clip_mean_norm is None:
      return tx
    limit = model.optimizer.scale_loss(clip_mean_norm)
    clip = transforms.clip_by_mean_norm(limit, axis_name=axis_name)
    return optax.chain(clip, tx)

  build(optax.identity(), axis_name=workers.axis_name)  # Checks the options.
  wrap = workers.wrap_step(exact=exact, local_statistics=local_statistics)
  step = functools.partial(Step, model, build, workers, wrap)
  return Distributed(model, step, workers, keras.optimizers.Optimizer(0.0))


class Distributed:
  """A method in a Keras model; see `distribute`."""

  def __init__(
    self,
    model: Any,
    new_step: Callable[[], Step],
    workers: runtime.Workers,
    saver: Any,
  ):
    self._model, self._new_step, self._workers = model, new_step, workers
    self._state: Any = None
    self._monitor = diagnostics.Monitor()
    self._logs: Any = None  # of the last step
    self._loading: Any = None
    self._in_keras = functools.partial(_messages.translating, model, set())
    # How many more steps may pass before the workers can divide a batch, and the size of the last
    self._patience, self._size = 0.0, 0
    # A step count at which the method is meant to start anew
    has_trained = model.train_function or hasattr(model, 'history')
    self._start = int(model.optimizer._iterations) if has_trained else 0

    # Keras saves and loads each optimizer among a model's attributes, in the order of their names.
    last = type(saver)(0.0)
    saver.save_own_variables, saver.load_own_variables = self._save, self._read
    last.save_own_variables, last.load_own_variables = id, self._load
    model.dsgd, model._zz_dsgd, model.train_function = saver, last, None
    model.fit = functools.wraps(model.fit)(functools.partial(self._fit))
    model.make_train_function = self._make_train_function
    model.state_sync = model.jax_state_sync = self._sync
    model._get_jax_state = self._get_jax_state
    model._get_metrics_result_or_logs = self._logs_of_epoch

  @property
  def state(self) -> Any:
    """That of `Workers.wrap_optimizer`, as for `ledger.bytes_sent`; None starts it anew."""
    return self._state and self._state.converted(self._state.rows)

  @state.setter
  def state(self, rows: PyTree) -> None:
    self._prepare()
    self._state.replace(rows, self._state.shown)
    self._start = self._state.counts()[0]

  def audit(self, *data: PyTree) -> runtime.Audit:
    """Runs `dsgd.audit` on one batch of inputs, targets and perhaps sample weights."""
    args = self._arguments(data)
    return runtime.audit(self._compiled(), *args)

  def verify(self, *data: PyTree) -> runtime.Verification:
    """Runs `dsgd.verify` on one batch of inputs, targets and perhaps sample weights."""
    args = self._arguments(data)
    with self._in_keras(), contextlib.redirect_stdout(None):
      report = runtime.verify(self._state.step.wrapped(), *args)
    print(_messages.translated(str(report), self._model))
    return report

  def _arguments(self, data: PyTree) -> tuple[PyTree, PyTree]:
    self._model._symbolic_build(data_batch=data)
    self._prepare()
    weights, *others = self._get_jax_state(**dict.fromkeys(_PARTS, True))
    with self._in_keras():
      params, rows = self._state.merged(weights)
    data = self._workers.place_local(data) if self._workers.mesh else data
    return ((params, *others), rows), data

  def _is_current(self) -> bool:
    """Whether the method wraps the model's optimizer, which `compile` may have replaced."""
    if self._state is None or self._model.optimizer is None:
      return False
    old, new = self._state.step.inner, self._model.optimizer
    return [*map(id, old.variables)] == [*map(id, new.variables)]

  def _prepare(self) -> None:
    model = self._model
    self._sync()
    if self._is_current():
      return
    # A `MultiOptimizer` may find its parts only when the step builds it.
    step: Any = model.optimizer and self._new_step()
    _messages.check(model, self._workers.count)
    self._state, model.train_function = State(step), None
    self._monitor = diagnostics.Monitor()
    _, *parts = of_keras.parts(model.optimizer)
    if any(x.gradient_accumulation_steps for x in parts):
      self._warn(
        'with gradient_accumulation_steps inside a MultiOptimizer, the method also runs in each '
        'micro-step: pass a method that ends in dsgd.transforms.accumulate instead'
      )

  def _fit(self, x: Any = None, *args: Any, **kwargs: Any) -> Any:
    # Unlike arrays, a shuffled dataset may start with short batches.
    parts = jax.tree.leaves(x, lambda y: not isinstance(y, list | tuple | dict))
    if not all(hasattr(y, 'shape') for y in parts):
      self._patience = max(self._patience, 8)
    return type(self._model).fit(self._model, x, *args, **kwargs)

  def _require_patience(self) -> None:
    if self._patience <= 0:
      self._model.train_function, self._patience = None, 0
      raise ValueError(
        f'keras.distribute: batch_size must be a multiple of {self._workers.count} workers, got '
        f'{self._size}'
      )

  def _compiled(self, **options: Any) -> Any:
    """Returns a new `jit`. Keras makes none for a model with a layer such as `RandomZoom`."""

    def step(both, data):
      self._size = len(jax.tree.leaves(data)[0])
      with self._in_keras():
        if self._size % self._workers.count == 0:
          self._patience = math.inf
          return self._state.step.wrapped()(both, data)
        self._require_patience()
        return self._state.step.on_short_batch(both, data)

    return jax.jit(step, out_shardings=(None, self._state.shardings), **options)

  def _make_train_function(self, force: bool = False) -> None:
    self._prepare()
    model, options = self._model, {}
    if hasattr(type(model), 'state_sync'):  # From 3.16 on
      options = {'out_shardings': (None, self._state.shardings)}
    if force or model.train_function is None:
      steps = model._make_function(self._compiled(donate_argnums=0), **options)
      model.train_function = functools.partial(self._train, steps)

  def _get_jax_state(
    self, optimizer_variables: bool = False, **parts: bool
  ) -> Any:
    """Leaves out the moments, since reading them takes an all-reduce."""
    state = type(self._model)._get_jax_state(self._model, **parts)
    if not optimizer_variables:
      return state
    values = [v._value for v in self._model.optimizer.variables]
    return *state[:2], self._state.step.shared(values), *state[2:]

  def _train(
    self, steps: Callable[..., Any], state: PyTree, batches: Iterator[Any]
  ) -> tuple[PyTree, PyTree]:
    # Keras has emptied its variables. After an error or an interrupt, it fills them from here.
    self._model._jax_state = dict(zip(_PARTS, state, strict=True))
    (params, *others), rows = state, self._state.rows
    if rows is None or self._state.shown:
      with self._in_keras():
        params, rows = self._state.merged(params)
      self._require_state(rows)
    self._logs, (state, rows) = steps(((params, *others), rows), batches)
    self._state.take(rows)
    self._model._jax_state = dict(zip(_PARTS, state, strict=True))
    # XLA may abort with many steps in flight.
    if jax.default_backend() == 'cpu':
      jax.block_until_ready(rows)
    self._patience, self._start = self._patience - 1, 0
    self._require_patience()
    return self._logs, state

  def _require_state(self, rows: PyTree) -> None:
    """Refuses to go on from an optimizer that has lost the method's state."""
    own = leaves.map_nodes(lambda _: None, rows, of_keras.is_state)
    own = own.method.inner if self._state.step.inner.sums else own
    has_state = jax.tree.leaves(leaves.communicated(own))
    is_meant = self._state.counts()[0] in (0, self._start)
    if has_state and not is_meant and self._state.starts_anew():
      raise ValueError(
        "keras.distribute: the optimizer was loaded or set without the method's state, such as "
        'residuals: call load_weights on a .keras or .weights.h5 file after distribute, or start '
        'the method anew with run.state = None, where run is the result of distribute'
      )

  def _warn(self, text: str) -> None:
    with self._in_keras():
      warnings.warn(f'keras.distribute: {text}', stacklevel=2)

  def _logs_of_epoch(self, logs: Any) -> Any:
    """Adds the diagnostics in `fit`. `evaluate` also calls this, with logs of its own."""
    result = type(self._model)._get_metrics_result_or_logs(self._model, logs)
    if logs is not self._logs:
      return result
    with self._in_keras():
      line = self._monitor(self._state.rows)
    return {**result, **{f'dsgd/{name}': x for name, x in line.items()}}

  def _sync(self) -> None:
    """Fills the model's variables after steps."""
    model, kind = self._model, type(self._model)
    held = getattr(model, '_jax_state', None) or {}
    if values := held.pop('optimizer_variables', None):
      for v, x in zip(model.optimizer.variables, values, strict=True):
        if x is not None:
          v.assign(x)
    (getattr(kind, 'state_sync', None) or kind.jax_state_sync)(model)
    if self._state and self._state.rows and not self._state.shown:
      self._state.show()

  def _seeds(self) -> list[Any]:
    """Returns the variables that Keras does not save, such as the seeds of dropout."""
    saved = set(map(id, self._model.weights))
    return [
      v for v in self._model.non_trainable_variables if id(v) not in saved
    ]

  def _save(self, store: Any) -> None:
    if self._is_current() and self._state.rows:
      self._state.save(store, self._seeds())

  def _read(self, store: Any) -> None:
    if self._model.built:
      self._prepare()
    arrays = [np.asarray(store[str(i)]) for i in range(len(store.keys()))]
    self._loading = arrays, self._model.optimizer._iterations.value

  def _load(self, _: Any) -> None:
    """Restores what `_read` has found, unless Keras has skipped the optimizer."""
    count = self._model.optimizer._iterations.value
    (arrays, before), self._loading = self._loading or ([], count), None
    if count is before:
      return
    self._start = int(count)
    with self._in_keras():
      fits = not arrays or self._state.load(arrays, self._seeds())
    if not fits:
      self._warn(
        'the file has the state of another method, optimizer or number of workers, so the '
        'method starts anew from the mean model'
      )

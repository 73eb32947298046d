"""Keeps a method's state beside a Keras model, which stays an ordinary one between steps."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.experimental import multihost_utils

from jax_dsgd import runtime, transforms
from jax_dsgd._internal import checks, diagnostics
from jax_dsgd._internal.leaves import PyTree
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
  **options: Any,
) -> Distributed:
  """Makes `model.fit` train with a method around the model's own optimizer.

  Whenever you or a callback look at the model, it holds the mean of the workers' models. A saved
  model also holds the method's state, and plain Keras can still load it. The logs of each epoch
  include the method's `diagnostics`.

  Args:
    model: a compiled Keras model, on the JAX backend. It is changed in place.
    method: one of the five methods, such as `dsgd.error_feedback`, or any other function from an
      optimizer and `axis_name` to a transform.
    workers: by default, the devices of the current `keras.distribution.DataParallel`.
    clip_mean_norm: the threshold of `transforms.clip_by_mean_norm`. Pass it in place of the
      optimizer's `global_clipnorm`, which the five methods apply to one worker's gradient.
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
  _check(model)

  def build(optimizer, *, axis_name):
    tx = method(optimizer, **options | {'axis_name': axis_name})
    if clip_mean_norm is None:
      return tx
    clip = transforms.clip_by_mean_norm(clip_mean_norm, axis_name=axis_name)
    return optax.chain(clip, tx)

  build(optax.identity(), axis_name=workers.axis_name)  # Checks the options.
  # Keras saves and loads each optimizer among a model's attributes, in the order of their names.
  return Distributed(model, build, workers, keras.optimizers.Optimizer(0.0))


class Distributed:
  """A method in a Keras model; see `distribute`.

  Attributes:
    state: that of `Workers.wrap_optimizer`, as for `ledger.bytes_sent`; None before the first step.
  """

  def __init__(
    self,
    model: Any,
    method: Callable[..., Any],
    workers: runtime.Workers,
    saver: Any,
  ):
    self.state: Any = None
    self._model, self._method, self._workers = model, method, workers
    self._step: Any = None
    self._is_training = (
      False  # whether Keras holds the step's parameters, and not the mean
    )
    # While it holds the mean of different models: the step's parameters, and that mean
    self._hidden: Any = None
    self._monitor = diagnostics.Monitor()
    self._logs: Any = None  # of the last step
    model._get_metrics_result_or_logs = self._logs_of_epoch
    if hasattr(model, 'dsgd'):  # An earlier method hands over its moments.
      model.dsgd.load_own_variables({})
    saver.save_own_variables, saver.load_own_variables = self._save, self._load
    model.dsgd, model.train_function = saver, None
    model.make_train_function, model.state_sync = (
      self._make_train_function,
      self._sync,
    )

  def audit(self, *data: PyTree) -> runtime.Audit:
    """Runs `dsgd.audit` on one batch of inputs, targets and perhaps sample weights."""
    args = self._arguments(data)
    return runtime.audit(
      jax.jit(self._step, out_shardings=self._shardings()), *args
    )

  def verify(self, *data: PyTree) -> runtime.Verification:
    """Runs `dsgd.verify` on one batch of inputs, targets and perhaps sample weights."""
    args = self._arguments(data)
    return runtime.verify(self._step.wrapped, *args)

  def _arguments(self, data: PyTree) -> tuple[PyTree, PyTree]:
    self._model._symbolic_build(data_batch=data)
    self._prepare()
    state = self._model._get_jax_state(**dict.fromkeys(_PARTS, True))
    rows = self.state or self._step.from_dense(state[0], state[2])
    return (state, rows), self._workers.place_local(
      data
    ) if self._workers.mesh else data

  def _prepare(self) -> None:
    """Builds the step, and again if `compile` has given the model another optimizer."""
    model = self._model
    self._sync()
    if self._step is None or self._step.optimizer is not model.optimizer:
      _check(model)
      if not model.optimizer.built:
        model.optimizer.build(model.trainable_variables)
      self._step = Step(model, self._method, self._workers)
      self.state = self._hidden = model.train_function = None

  def _shardings(self) -> PyTree:
    if self._workers.mesh is None:
      return None
    return None, (self._workers.replicated, self._workers.sharding)

  def _make_train_function(self, force: bool = False) -> None:
    self._prepare()
    if force or self._model.train_function is None:
      steps = self._model._make_function(self._step.__call__, self._shardings())
      self._model.train_function = functools.partial(self._train, steps)

  def _train(
    self, steps: Callable[..., Any], state: PyTree, batches: Iterator[Any]
  ) -> tuple[PyTree, PyTree]:
    # Keras has emptied its variables. After an error or an interrupt, it fills them from here.
    self._model._jax_state = dict(zip(_PARTS, state, strict=True))
    params, *others = state
    self.state = self.state or self._step.from_dense(params, state[2])
    if self._hidden:
      params = _moved(*self._hidden, params)
    logs, (state, self.state) = steps(((params, *others), self.state), batches)
    self._is_training, self._hidden, self._logs = True, None, logs
    self._model._jax_state = dict(zip(_PARTS, state, strict=True))
    if (
      jax.default_backend() == 'cpu'
    ):  # XLA may abort with many steps in flight.
      jax.block_until_ready(self.state)
    return logs, state

  def _logs_of_epoch(self, logs: Any) -> Any:
    """Adds the diagnostics in `fit`. `evaluate` also calls this, with logs of its own."""
    result = type(self._model)._get_metrics_result_or_logs(self._model, logs)
    if logs is not self._logs:
      return result
    line = self._monitor(self.state)
    return {**result, **{f'dsgd/{name}': x for name, x in line.items()}}

  def _sync(self) -> None:
    """Fills the model's variables after steps, with the mean of the workers' models."""
    type(self._model).state_sync(self._model)
    if self._is_training and self.state.offsets is not None:
      variables = self._model.trainable_variables
      params = [v.value for v in variables]
      self._hidden = params, self._step.mean_model(params, self.state)
      for variable, x in zip(variables, self._hidden[1], strict=True):
        variable.assign(jnp.copy(x))  # `evaluate` donates it.
    self._is_training = False

  def _seeds(self) -> list[Any]:
    """Returns the variables that Keras does not save, such as the seeds of dropout."""
    saved = set(map(id, self._model.weights))
    return [
      v for v in self._model.non_trainable_variables if id(v) not in saved
    ]

  def _save(self, store: Any) -> None:
    if self.state is None or self._step.optimizer is not self._model.optimizer:
      return
    self._step.to_dense(self.state)
    stored = self.state, self._hidden, [v.value for v in self._seeds()]
    for i, x in enumerate(jax.tree.leaves(stored)):
      is_local = x.is_fully_addressable
      store[str(i)] = np.asarray(
        x if is_local else multihost_utils.process_allgather(x, tiled=True)
      )

  def _load(self, store: Any) -> None:
    """Restores the method's state. Without one, the next step starts from the Keras optimizer's."""
    if self._model.built:
      self._prepare()
    if self.state is not None:
      self._step.to_dense(self.state)
    self.state = self._hidden = None
    if not (
      arrays := [np.asarray(store[str(i)]) for i in range(len(store.keys()))]
    ):
      return
    params = [v.value for v in self._model.trainable_variables]
    rows = self._step.tx.init(params)
    hidden = None if rows.offsets is None else (params, params)
    like, structure = jax.tree.flatten(
      (rows, hidden, [v.value for v in self._seeds()])
    )
    if [(x.shape, x.dtype) for x in like] != [
      (x.shape, x.dtype) for x in arrays
    ]:
      warnings.warn(
        'keras.distribute: the file has the state of another method, optimizer or number of '
        'workers, so the method starts anew from the mean model',
        stacklevel=2,
      )
      return
    self.state, self._hidden, seeds = structure.unflatten(
      map(_placed_like, arrays, like)
    )
    for variable, x in zip(self._seeds(), seeds, strict=True):
      variable.assign(x)


def _placed_like(x: np.ndarray, like: jax.Array) -> jax.Array:
  if not like.committed:
    return jnp.array(x)
  return jax.make_array_from_callback(x.shape, like.sharding, x.__getitem__)


@jax.jit
def _moved(params: PyTree, mean: PyTree, weights: PyTree) -> PyTree:
  """Moves the step's parameters by what the user has done to the mean, as with `set_weights`."""
  return optax.tree.add(params, optax.tree.sub(weights, mean))


def _check(model: Any) -> None:
  if (optimizer := getattr(model, 'optimizer', None)) is None:
    raise ValueError(
      'keras.distribute: the model must have an optimizer: call model.compile first'
    )
  obstacles = {
    'Keras must be 3.16 or later': not hasattr(type(model), 'state_sync'),
    'the step must be compiled: pass jit_compile=True to compile': not model.jit_compile,
    "each worker would adapt a loss scale alone: use 'mixed_bfloat16', or auto_scale_loss=False "
    'with a fixed loss_scale_factor': hasattr(optimizer, 'inner_optimizer'),
    "use_ema would average one worker's steps: keep an EMA in a callback": optimizer.use_ema,
    'gradient_accumulation_steps would communicate in every step: pass a method that ends in '
    'dsgd.transforms.accumulate': optimizer.gradient_accumulation_steps,
    'float8 layers pass their scales as gradients, which a method would compress: use '
    "'mixed_bfloat16'": any(
      v.overwrite_with_gradient for v in model.trainable_variables
    ),
  }
  for text, is_present in obstacles.items():
    if is_present:
      raise ValueError(f'keras.distribute: {text}')

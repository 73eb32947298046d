"""The optimizer of a program with one copy of the parameters.

Its `update` computes nothing. It leaves a marker in the trace of the step, and
`wrap_step` runs the method there, on each worker.

Under gossip and local steps the workers' models differ. The state then holds each
model's offset from the program's parameters. These follow the method's anchor if it
has one that all workers share, and else the mean of the models. The state of local
steps therefore stores no anchor.
"""

from __future__ import annotations

import contextvars
import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
import optax
from jax.extend import core
from jax.sharding import PartitionSpec

from jax_dsgd import collectives, exchange, ledger
from jax_dsgd._internal import buffers, intervals, leaves, shards, tags
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _global_batch, _modules, _per_shard
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import models, multi_steps, rows
from jax_dsgd.runtime._global_jit.rows import WorkerState

Transform = optax.GradientTransformationExtraArgs


# While `wrap_step` traces a step: the states that `update` has returned
new_states: contextvars.ContextVar[list[WorkerState] | None] = (
  contextvars.ContextVar('new_states', default=None)
)


class HasRowsError(Exception):
  """`update` got the rows of all workers. Its argument is that state."""


class Operands(NamedTuple):
  """The arguments of `update`, without Flax's boxes."""

  grads: PyTree
  state: WorkerState
  params: PyTree
  extra: dict[str, Any]

  @property
  def like(self) -> PyTree:
    """The parameters, or the gradients if the step passes none."""
    return self.grads if self.params is None else self.params


@dataclasses.dataclass(frozen=True, eq=False)
class Optimizer:
  """A method and its workers. `Workers.wrap_optimizer` describes the fields."""

  workers: WorkerAxis
  method: Transform
  specs: PyTree
  refresh: int
  line: str  # the user's, which calls `wrap_optimizer`
  flat: bool = False
  # The tree of each state that `init` has returned, by the names of its leaves
  _trees: dict[Any, Any] = dataclasses.field(default_factory=dict)
  # By the shapes of the parameters, the spec of each inside a worker, as `init` chose it
  _layouts: dict[Any, list[PartitionSpec]] = dataclasses.field(
    default_factory=dict
  )
  # By the types of the parameters
  _kinds: dict[Any, models.Kind] = dataclasses.field(default_factory=dict)
  # By their types and specs. Each traces the method to choose how it runs on shards.
  _sharded: dict[Any, Transform] = dataclasses.field(default_factory=dict)
  _is_built_in_step: bool = dataclasses.field(
    default_factory=lambda: new_states.get() is not None
  )

  def __deepcopy__(self, memo: Any) -> Optimizer:
    """Returns itself, so that it knows what `init` has seen if a trainer copies its config."""
    return self

  def with_method(self, method: Transform) -> Optimizer:
    """Returns the optimizer of another method. This one can unflatten its states too."""
    return dataclasses.replace(self, method=method, _kinds={}, _sharded={})

  @jax.disable_jit(False)  # The analysis of the method needs its calls.
  def init(self, params: PyTree) -> PyTree:
    """Returns the rows of all workers."""
    if accumulating := multi_steps.inner_of_caller(self):
      return accumulating.init(params)
    boxed = _modules.parameters(params)
    params = _modules.unbox(boxed)
    if not jax.tree.leaves(params):
      # Such as the placeholder of `optax.tree.map_params`: no leaf is like a parameter.
      raise ValueError(
        'wrap_optimizer: params must have arrays, got none; take the shardings of the '
        'state from Workers.shard_rows'
      )
    self._layouts[_shapes(params)] = self._choose_specs(boxed)
    state = self._first_rows(params)
    named, tree = jax.tree.flatten_with_path(state)
    self._trees[tuple(leaves.path_text(path) for path, _ in named)] = tree
    arrays = stored_nodes.flatten(state)  # The program may flatten it itself.
    return rows.annotated(self.workers, arrays if self.flat else state)

  def _first_rows(self, params: PyTree) -> WorkerState:
    workers = rows.with_auto_axes(self.workers)

    def init(params):
      init_worker = functools.partial(self.init_worker, self.kind(params))
      state = workers.run(init_worker, (), (params,), check_vma=False)
      if workers.mesh is None:
        return state
      return jax.lax.with_sharding_constraint(state, rows.sharding_of(workers))

    spec = rows.spec_of(self.workers)
    return jax.jit(rows.on_auto_axes(self.workers, init, spec))(params)

  def unflatten(self, state: PyTree) -> WorkerState:
    """See `WrappedOptimizer.unflatten`."""
    if not rows.is_state(state):
      state = rows.unflatten(self._trees.values(), state)
    if new_states.get() is not None and jnp.ndim(_modules.unbox(state.steps)):
      raise HasRowsError(state)
    return state

  def update(
    self, updates: PyTree, state: PyTree, params: PyTree = None, **extra: Any
  ) -> tuple[PyTree, PyTree]:
    """Marks the place of the update in the step that is being traced."""
    returned = new_states.get()
    if returned is None:
      raise ValueError(
        'wrap_optimizer: update must be called in a step that Workers.wrap_step has wrapped'
      )
    multi_steps.check_caller(self.line)
    typed = self.unflatten(state)
    extra = {name: x for name, x in extra.items() if not callable(x)}
    given = _modules.unbox(Operands(updates, typed, params, extra))
    operands = self._completed(given)
    if operands.state.offsets is not None:
      self.kind(operands.params)  # It cannot be traced inside a worker.
    arrays, structure = jax.tree.flatten(operands)
    results = marker.bind(*arrays, optimizer=self, structure=structure)
    found, new = jax.tree.structure(operands[:2]).unflatten(results)
    results = jax.tree.leaves((leaves.pruned(found, given.grads), new))
    updates, state = jax.tree.structure((updates, state)).unflatten(results)
    returned.append(state)
    return updates, state

  def _completed(self, operands: Operands) -> Operands:
    """Gives the gradients and the parameters the leaves that `init` has seen."""
    grads, state, params, _ = operands
    trees = (structure.unflatten(types) for structure, *types in self._kinds)
    given = _named_shapes(grads)
    fitting = [x for x in trees if given <= _named_shapes(x)]
    tree = min(fitting, key=lambda x: len(jax.tree.leaves(x)), default=grads)
    if state.offsets is not None:
      if params is None:
        raise ValueError(
          'wrap_optimizer: this method needs params: call update(grads, state, params)'
        )
      if missing := _named_shapes(leaves.communicated(tree)) - given:
        raise ValueError(
          f'wrap_optimizer: with a model per worker, the leaf {min(missing)[0]!r} must have a '
          'gradient, got None: leave it out of the parameters that init gets'
        )
    if _named_shapes(tree) != given:
      zeros = optax.tree.zeros_like(tree)
      grads = leaves.merge(grads, zeros)
      params = None if params is None else leaves.merge(params, zeros)
    params = None if params is None else leaves.pruned(params, grads)
    return operands._replace(grads=grads, params=params)

  def own_model(self, params: PyTree, offsets: PyTree) -> PyTree:
    """Returns the model of one worker, from its offsets."""
    if tags.is_dense_trace.value:
      return params

    def add(params, offsets):
      model = optax.apply_updates(leaves.communicated(params), offsets)
      return leaves.merge(model, params), offsets

    return buffers.stored(self._on_shards(add, offsets, params)[0])

  def mean_model(self, params: PyTree, state: PyTree) -> PyTree:
    """See `WrappedOptimizer.mean_model`."""
    states = leaves.nodes(_modules.unbox(state), WorkerState)
    states = [self.unflatten(state)] if self.flat and not states else states
    if len(states) != 1:
      raise ValueError(
        f'mean_model: state must hold one state of wrap_optimizer, got {len(states)}'
      )
    if states[0].offsets is None:
      return params
    boxed = _modules.parameters(params)
    mean = self._mean_model(
      _modules.unbox(boxed), states[0]._replace(method=None)
    )
    return leaves.merge(
      jax.tree.structure(boxed).unflatten(jax.tree.leaves(mean)), params
    )

  @functools.partial(jax.jit, static_argnums=0)
  def _mean_model(self, params: PyTree, state: WorkerState) -> PyTree:
    workers = rows.with_auto_axes(self.workers)

    def of_worker(state, params):
      offsets = collectives.mean(state.offsets, workers.axis_name)
      return self.own_model(params, offsets)

    def mean(params, state):
      models = workers.run(of_worker, (state,), (params,), check_vma=False)
      return _global_batch.first(workers, models)

    specs = jax.tree.map(lambda x: jax.typeof(x).sharding.spec, params)
    return rows.on_auto_axes(self.workers, mean, specs)(params, state)

  def is_stale(self, params: PyTree) -> bool:
    """Whether the program's parameters may lag further behind than by default."""
    kind = self.kind(params)
    lag = (kind.period or np.inf) if kind.follows_anchor else self.refresh
    return lag > intervals.REFRESH

  def update_worker(
    self, operands: Operands, shared: PyTree
  ) -> tuple[PyTree, PyTree, WorkerState]:
    """Returns the updates of one worker's model and of the parameters `shared`, and its row."""
    grads, state, model, extra = operands
    has_models = state.offsets is not None and not tags.is_dense_trace.value
    kind = self.kind(model) if has_models else None
    lacks_anchor = models.lacks_anchor(state)
    if lacks_anchor:
      # One worker lacks it only if its state was resized from several.
      if kind and self.workers.count == 1:
        kind = models.Kind(leaves.communicated(model), follows_anchor=True)
      _, state = self._on_shards(models.with_anchor, state, shared)
    elif kind and kind.follows_anchor:
      _, state = self._on_shards(models.with_changes, state, shared)
    if np.ndim(
      extra.get('value', 0)
    ):  # Scalars are already global; see `guards`.
      value = collectives.mean(
        jnp.asarray(extra['value']), self.workers.axis_name
      )
      extra = extra | {'value': value}
    method = self._sharded_method(operands.like)
    with tags.is_anchor_current(bool(kind and kind.follows_anchor)):
      self._check_constants(method, grads, state.method, model, **extra)
      updates, method_state = method.update(grads, state.method, model, **extra)
    # A dense trace only passes the offsets on. The method tags a lent anchor, which is as large.
    with tags.tag_unused(None if has_models or lacks_anchor else state.offsets):
      state = state._replace(steps=state.steps + 1, method=method_state)
    like = jax.tree.map(type_of_update, grads, operands.like)
    of_shared = updates
    if kind:
      model = optax.apply_updates(model, updates)
      follow = functools.partial(self._follow, kind, like)
      of_shared, state = self._on_shards(follow, state, shared, model)
    if lacks_anchor:
      state = models.without_anchor(state)
    both = (updates, of_shared)
    return *jax.tree.map(
      lambda x, y: x.astype(y.dtype), both, (like, like)
    ), state

  def _check_constants(
    self, method: Transform, /, *args: Any, **extra: Any
  ) -> None:
    """Raises `ValueError` if the method holds a value of a trace that has ended."""
    if self._is_built_in_step:
      constants = jax.make_jaxpr(method.update)(*args, **extra).consts
      if any(isinstance(x, jax.core.Tracer) for x in constants):
        raise ValueError(
          f'wrap_optimizer at {self.line}: the method must not hold a traced value of the step: '
          'build it outside with optax.inject_hyperparams, and in the step call '
          'optax.tree.set(state, learning_rate=...)'
        )

  def init_worker(self, kind: models.Kind, params: PyTree) -> WorkerState:
    """Returns the first row of one worker."""

    def init(params, _):
      floats = leaves.communicated(params)
      return params, WorkerState(
        steps=jnp.zeros((), jnp.int32),
        method=None,
        offsets=leaves.zeros(floats) if kind.has_offsets else None,
        bytes_sent=ledger.new_meter() if kind.has_meter else None,
      )

    _, state = self._on_shards(init, None, params)
    state = state._replace(method=self._sharded_method(params).init(params))
    return models.without_anchor(state) if kind.repeats_params else state

  def kind(self, params: PyTree) -> models.Kind:
    """Returns how the workers' models relate to parameters like these."""
    key = _types(params)
    if key not in self._kinds:
      workers = rows.with_auto_axes(self.workers)
      self._kinds[key] = models.kind_of(
        workers, self.method, jax.tree.map(leaves.shape_of, params), self.line
      )
    return self._kinds[key]

  def _follow(
    self,
    kind: models.Kind,
    like: PyTree,
    shared: PyTree,
    model: PyTree,
    state: WorkerState,
  ) -> tuple[PyTree, WorkerState]:
    """Moves the program's parameters to the anchor, or from time to time to the mean."""
    floats = leaves.communicated(shared)
    start = leaves.at_least_float32(floats)
    model = _rounded(leaves.communicated(model), floats)
    updates = offsets = _distance(model, start)

    # A leaf that is equal on all workers, such as a frozen one, is its own mean.
    own = leaves.pruned(updates, kind.own)
    if kind.follows_anchor:
      anchor = models.anchor_of(state.method, own)
      own = _distance(anchor, leaves.pruned(start, own))
    elif jax.tree.leaves(own):
      own, state = self._mean_if_due(own, state)
    updates = leaves.merge(own, updates)

    # The offsets take up what the program will lose by rounding.
    updates = _rounded(updates, leaves.communicated(like, shared))
    moved = _rounded(optax.tree.add(start, updates), floats)
    state = state._replace(
      offsets=optax.tree.sub(offsets, _distance(moved, start))
    )
    return leaves.merge(updates, optax.tree.zeros_like(shared)), state

  def _mean_if_due(
    self, offsets: PyTree, state: WorkerState
  ) -> tuple[PyTree, WorkerState]:
    """Returns the mean offset in four bits if it is due, else zeros. The offsets keep the error."""
    axis_name = self.workers.axis_name
    steps = state.steps
    meter = state.bytes_sent  # It may be None; see `models.kind_of`.
    is_early = (steps < self.refresh) & (steps & (steps - 1) == 0)
    is_due = is_early | (steps % self.refresh == 0)

    def average():
      code = exchange.level_code(4, 64)
      channel = exchange.two_phase_blocks_channel(code, axis_name=axis_name)
      with tags.tag_counts(tags.PERIOD, {'steps': self.refresh}):
        sent = channel.send(offsets, (), jax.random.key(0), steps)
      if meter is None:
        return sent.received, None
      return sent.received, ledger.add(meter, sent.nbytes, on_link=sent.on_link)

    mean, bytes_sent = jax.lax.cond(
      collectives.uniform(is_due, axis_name),
      average,
      lambda: (optax.tree.zeros_like(offsets), meter),
    )
    return mean, state._replace(bytes_sent=bytes_sent)

  def _choose_specs(self, boxed: PyTree) -> list[PartitionSpec]:
    """Returns how the state of each parameter is sharded inside a worker.

    The shardings of concrete arrays do not count, since `jax.eval_shape` of `init` must
    describe the same state.
    """
    params = _modules.unbox(boxed)
    if self.specs is None:
      specs = map(_modules.annotation, jax.tree.leaves(boxed, _modules.is_box))
    else:
      given = jax.tree.broadcast(_modules.unbox(self.specs), params)
      specs = (getattr(x, 'spec', x) for x in jax.tree.leaves(given))

    def complete(spec, x):
      axes = self.workers.inner_axes
      # XLA would move vectors between workers to cut them otherwise.
      if x.ndim < 2:
        axes = {
          k: n for k, n in axes.items() if k in jax.tree.leaves(tuple(spec))
        }
      return shards.completed_spec(spec, x.shape, axes)

    return list(map(complete, specs, jax.tree.leaves(params)))

  def _specs_of(self, params: PyTree) -> PyTree:
    if _shapes(params) not in self._layouts:
      raise ValueError(
        'wrap_optimizer: init must see these parameters before update, also when you resume; '
        'jax.eval_shape(tx.init, params) suffices'
      )
    return jax.tree.structure(params).unflatten(self._layouts[_shapes(params)])

  def _sharded_method(self, params: PyTree) -> Transform:
    if not self.workers.inner_axes:
      return self.method
    mesh, axis_name = self.workers.mesh, self.workers.axis_name
    specs = self._specs_of(params)
    key = _types(params), *jax.tree.leaves(specs)
    if key not in self._sharded:
      self._sharded[key] = _per_shard.per_shard(
        self.method, specs, mesh, axis_name, None
      )
    return self._sharded[key]

  def _on_shards(
    self, function: Callable[..., Any], state: Any, *trees: PyTree
  ) -> tuple[PyTree, WorkerState]:
    """Calls `function(*trees, state) -> (tree, state)` on each device of a worker."""
    inner = tuple(self.workers.inner_axes)
    if not inner:
      return function(*trees, state)

    def on_device(trees, state):
      tree, state = function(*trees, shards.drop_axis(state))
      return tree, shards.add_axis(state)

    specs, by_device = self._specs_of(trees[0]), PartitionSpec(inner)
    layout = shards.Layout(inner, tuple(self.workers.axes), {})
    in_specs = ((specs,) * len(trees), by_device)
    return layout.map(on_device, in_specs, (specs, by_device))(trees, state)


def _shapes(params: PyTree) -> tuple[tuple[int, ...], ...]:
  return tuple(jnp.shape(x) for x in jax.tree.leaves(params))


def _named_shapes(tree: PyTree) -> set[tuple[str, tuple[int, ...]]]:
  named = jax.tree.leaves_with_path(tree)
  return {(leaves.path_text(path), np.shape(x)) for path, x in named}


def _types(params: PyTree) -> tuple[Any, ...]:
  arrays, structure = jax.tree.flatten(params)
  return structure, *map(leaves.shape_of, arrays)


def _distance(tree: PyTree, start: PyTree) -> PyTree:
  """Subtracts, with zeros where the start is not finite, as in a frozen mask of -inf."""
  return jax.tree.map(
    lambda x, y: jnp.where(jnp.isfinite(y), x - y, buffers.ZERO), tree, start
  )


def _rounded(tree: PyTree, like: PyTree) -> PyTree:
  """Rounds to the dtypes of `like`, in float32 or wider."""
  wide = leaves.at_least_float32(tree)
  return jax.tree.map(lambda x, y: leaves.rounded(x, y.dtype), wide, like)


def type_of_update(grad: Any, param: Any) -> jax.ShapeDtypeStruct:
  """Returns the shape and dtype of the update of a leaf."""
  is_float = jnp.issubdtype(grad.dtype, jnp.inexact)
  dtype = (
    jnp.promote_types(grad.dtype, param.dtype) if is_float else param.dtype
  )
  return jax.ShapeDtypeStruct(param.shape, dtype)


def gradient_places(eqn: Any) -> list[int]:
  """Returns the positions of the gradients among a marker's operands."""
  operands = eqn.params['structure'].unflatten(range(len(eqn.invars)))
  return jax.tree.leaves(operands.grads)


def _types_of_results(*types: Any, optimizer: Optimizer, structure: Any) -> Any:
  del optimizer
  operands = structure.unflatten(types)

  def update(grad, param):
    return param.update(
      dtype=type_of_update(grad, param).dtype, weak_type=False
    )

  updates = jax.tree.map(update, operands.grads, operands.like)
  return jax.tree.leaves((updates, operands.state))


# From the leaves of `Operands` to those of the updates and the new state
marker = core.Primitive('update_of_workers')
marker.multiple_results = True
marker.def_abstract_eval(_types_of_results)

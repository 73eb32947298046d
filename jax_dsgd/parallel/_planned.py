"""Trains on the uneven pipelines of a plan, and recovers when machines leave."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import checkpoint, planning
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel import _planned_parts, _planned_passes
from jax_dsgd.parallel._pipeline_model import StagedModel
from jax_dsgd.parallel._planned_parts import Part
from jax_dsgd.parallel._planned_passes import Devices

_WHERE = 'PlannedPipelines'


class PlannedState(NamedTuple):
  """What the machines of `PlannedPipelines` hold.

  Attributes:
    step: the number of steps taken.
    machines: by machine, the parts on its device: 'first', 'layer_0', ..., 'last'
      and 'shared'. Each has `params`, `frozen` leaves and `optimizer` state.
  """

  step: int
  machines: dict[int, dict[str, Part]]


class PlannedPipelines:
  """Trains a `StagedModel` on the pipelines of `planning.plan_pipelines`.

  Pipelines may differ in their stages and micro-batches. Each machine is a device
  of this process, holds only its own layers and their optimizer state, and runs
  its own programs in 1F1B order. It keeps the input of each layer, and recomputes
  the layer in the backward pass. A step equals one of `tx` on the whole model and
  the whole batch, up to the order of float32 sums.

  >>> from jax_dsgd import clusters
  >>> model = StagedModel(
  ...   first=lambda params, batch: batch,
  ...   layer=lambda bias, x: x + bias,
  ...   last=lambda params, x, batch: jnp.mean(x**2),
  ... )
  >>> plan = planning.plan_pipelines(
  ...   clusters.uniform(2), layers=4, micro_batches=3, pipelines=1
  ... )
  >>> run = PlannedPipelines(model, optax.sgd(0.125), plan, devices=jax.devices()[:1] * 2)
  >>> state = run.init({'first': (), 'layers': np.zeros(4, np.float32), 'last': ()})
  >>> state, metrics = run.step(state, np.ones(6, np.float32))
  >>> float(metrics['loss']), run.params(state)['layers'].tolist()
  (1.0, [-0.25, -0.25, -0.25, -0.25])

  Reference: Wang et al., "Diving into 3D Parallelism with Heterogeneous Spot
    Instance GPUs: Design and Implications", arXiv 2512.20953.
  """

  def __init__(
    self,
    model: StagedModel,
    tx: optax.GradientTransformation,
    plan: planning.PipelinePlan,
    *,
    devices: Devices | None = None,
    clip_norm: float | None = None,
    trainable: PyTree = True,
  ):
    """Prepares the programs, which compile at the first step.

    Args:
      model: its `last` returns the mean loss of a micro-batch. If targets may be
        masked, it returns `(sum of the losses, their number)`.
      tx: an optimizer that updates each layer without the others, such as AdamW.
      plan: the pipelines, with one machine per stage.
      devices: the device of each machine; None for `jax.local_devices()`.
        Machines may share one.
      clip_norm: clips the gradient of the whole model to this norm, before `tx`.
      trainable: booleans in the structure of the parameters, or of a prefix of it.

    Raises:
      ValueError: a stage of several machines, or a machine without a device.
    """
    checks.instance(f'{_WHERE}: plan', plan, planning.PipelinePlan, 'a plan')
    if clip_norm is not None:
      checks.number(f'{_WHERE}: clip_norm', clip_norm, above=0)
    devices = jax.local_devices() if devices is None else devices
    if not isinstance(devices, Mapping):
      devices = dict(enumerate(devices))
    self.plan = plan
    self._model = model
    self._tx = tx
    self._is_separable = False  # until it is checked
    self._devices = devices
    self._trainable = trainable
    self._layers = plan.weights.shape[1]
    self._names = self._names_by_machine()
    self._programs = _planned_passes.Programs(model)
    self._init = jax.jit(tx.init, keep_unused=True)
    self._update = jax.jit(
      functools.partial(_update, tx), donate_argnums=(0, 1)
    )
    self._scale = jax.jit(functools.partial(_scale, clip_norm))

  def check(self, params: PyTree) -> None:
    """Checks parameters or their shapes, as `init` and `restore` do.

    Raises:
      ValueError: other layers than the plan's, or an optimizer whose update of a
        layer depends on other layers, as with `optax.clip_by_global_norm`.
    """
    self._split(params)

  def init(self, params: PyTree) -> PlannedState:
    """Copies each part to its machines. With NumPy arrays, no device holds the whole model."""
    trees = self._split(params)
    machines = {}
    for machine, names in self._names.items():
      machines[machine] = {}
      for name in names:
        own = [_planned_parts.select(tree, name) for tree in trees]
        trained, frozen = self._copy(own, machine)
        optimizer = self._copy(self._init(trained), machine)
        machines[machine][name] = Part(trained, frozen, optimizer)
    return PlannedState(step=0, machines=machines)

  def step(
    self, state: PlannedState, batch: PyTree, key: jax.Array | None = None
  ) -> tuple[PlannedState, dict[str, jax.Array | int]]:
    """Takes one step. The arrays of `state` are donated.

    Args:
      state: from `init`, `restore` or the last step.
      batch: the global batch, each leaf [B, ...]. It is cut into the plan's
        micro-batches, in order.
      key: that of dropout. Micro-batch m gets `jax.random.fold_in(key, m)`,
        whichever pipeline computes it.

    Returns:
      The new state, and the metrics `loss`, `gradient_norm` before clipping, and
      `bytes_sent` by all machines.

    Raises:
      ValueError: the micro-batches do not divide B.
    """
    step = self._begin(state, key)
    step.train(self.plan, self._micro_batches(batch))

    # Sum each part's gradients over its machines. They take turns as the root.
    totals = {}
    for i, (name, by_machine) in enumerate(step.gradients.items()):
      holders = sorted(by_machine)
      root = holders[i % len(holders)]
      total = by_machine.pop(root)
      for machine in sorted(by_machine):
        total = _add(total, step.send(by_machine.pop(machine), machine, root))
      totals[name] = total, root, holders

    squares = [_squared_norm(total) for total, _, _ in totals.values()]
    scalars = self._copy((step.losses, squares), min(self._names))
    scale, metrics = self._scale(*scalars)

    # All copies of a part take the same step.
    machines = {i: dict(parts) for i, parts in state.machines.items()}
    scales = {machine: self._copy(scale, machine) for machine in machines}
    while totals:
      name, (total, root, holders) = totals.popitem()
      for machine in holders if jax.tree.leaves(total) else ():
        params, frozen, optimizer = machines[machine][name]
        params, optimizer = self._update(
          params, optimizer, step.send(total, root, machine), scales[machine]
        )
        machines[machine][name] = Part(params, frozen, optimizer)
    new_state = PlannedState(step=state.step + 1, machines=machines)
    return new_state, {**metrics, 'bytes_sent': step.bytes_sent}

  def apply(self, state: PlannedState, batch: PyTree) -> PyTree:
    """Returns the result of `last` on one micro-batch, from the first pipeline, without a key."""
    return self._begin(state, None).apply(self.plan.pipelines[0], batch)

  def params(self, state: PlannedState) -> PyTree:
    """Returns the parameters of the whole model as NumPy arrays."""
    parts = self._one_copy(state).values()
    return _planned_parts.join(
      [leaves.merge(part.params, part.frozen) for part in parts]
    )

  def save(
    self, checkpoints: checkpoint.Checkpoints, state: PlannedState
  ) -> None:
    """Saves each part once, under its name, so that any plan can load it."""
    checkpoints.save(state.step, self._one_copy(state))

  def restore(
    self,
    checkpoints: checkpoint.Checkpoints,
    like: PyTree,
    *,
    recovery: planning.RecoveryPlan | None = None,
    state: PlannedState | None = None,
  ) -> PlannedState:
    """Loads the machines of this plan from the newest checkpoint, or as a recovery plan says.

    A machine keeps the layers that it has, and loads the others from the source
    of their transfer: another machine, or the checkpoint. The ends of the model
    move with the first and the last layer.

    Args:
      checkpoints: written by `save`, with any plan.
      like: the parameters of the model, or their shapes.
      recovery: from `planning.plan_recovery`; its `plan` must be this one.
      state: that of the previous plan, if it is still in memory. Without it, or if
        a lost layer is only in an older checkpoint, the machines first read the
        layers that they had from the checkpoint.

    Returns:
      The state. Training resumes after its `step`.

    Raises:
      ValueError: no checkpoint of this model, or a recovery for another plan.
    """
    if recovery is not None and recovery.plan.pipelines != self.plan.pipelines:
      raise ValueError(f'{_WHERE}: the plan must be recovery.plan to restore')
    transfers = () if recovery is None else recovery.transfers
    step = checkpoints.latest_step()
    needs_storage = any(x.source is None for x in transfers)
    is_live = state is not None and (state.step == step or not needs_storage)
    held = {}
    if state is not None and is_live:
      step = state.step
      held = {(i, x): p[x] for i, p in state.machines.items() for x in p}
    read = self._reader(checkpoints, like)

    def own(machine, name):
      if (machine, name) not in held:
        if is_live:
          raise ValueError(
            f'{_WHERE}: machine {machine} must hold {name} in state, or get it in recovery'
          )
        held[machine, name] = self._copy(read(name), machine)
      return held[machine, name]

    for source, target, layer, _ in transfers:
      for name in self._names_of(range(layer, layer + 1)):
        if (target, name) not in held:
          part = read(name) if source is None else own(source, name)
          held[target, name] = self._copy(part, target)
    machines = {
      machine: {name: own(machine, name) for name in names}
      for machine, names in self._names.items()
    }
    return PlannedState(step=step or 0, machines=machines)

  def _reader(
    self, checkpoints: checkpoint.Checkpoints, like: PyTree
  ) -> Callable[[str], Part]:
    """Returns the function that reads one part of the newest checkpoint to the host."""
    trees = self._split(like)
    readers = functools.cache(checkpoints.readers)

    def shapes(name, trees):
      trained, frozen = (_planned_parts.select(x, name) for x in trees)
      return {name: Part(trained, frozen, self._tx.init(trained))}

    def read_leaf(path, x):
      name = leaves.path_text(path)
      if not x.size:
        return np.zeros(x.shape, x.dtype)
      value = readers()[name]() if name in readers() else None
      if value is None or (value.shape, value.dtype) != (x.shape, x.dtype):
        found = None if value is None else f'{value.dtype}{list(value.shape)}'
        raise ValueError(
          f'{_WHERE}: the checkpoint must have {name!r} as {x.dtype}{list(x.shape)}, got {found}'
        )
      return value

    def read(name):
      part = jax.eval_shape(functools.partial(shapes, name), trees)
      return jax.tree_util.tree_map_with_path(read_leaf, part)[name]

    return read

  def _names_by_machine(self) -> dict[int, list[str]]:
    """Returns the parts of each machine of the plan, after checks."""
    names = {}
    for pipeline in self.plan.pipelines:
      for machines, layers, _ in pipeline.stages:
        if len(machines) != 1:
          raise ValueError(
            f'{_WHERE}: a stage must have one machine, got {machines}: plan without '
            'tensor_parallel'
          )
        if machines[0] not in self._devices:
          raise ValueError(
            f'{_WHERE}: devices must have one for machine {machines[0]}, got '
            f'{len(self._devices)} devices'
          )
        names[machines[0]] = self._names_of(layers)
    return names

  def _names_of(self, layers: range) -> list[str]:
    return _planned_parts.names_of(self._model, layers, self._layers)

  def _split(self, params: PyTree) -> tuple[PyTree, PyTree]:
    """Returns the trained and the frozen leaves, after checks."""
    _planned_parts.require_layers(params, self._layers)
    trained, frozen = _planned_parts.split(params, self._trainable)
    if not self._is_separable:
      _planned_parts.require_separable(self._tx, trained, self._layers)
      self._is_separable = True
    return trained, frozen

  def _copy(self, tree: PyTree, machine: int) -> PyTree:
    """Copies arrays to a machine, also within a device, since steps donate them."""
    return jax.device_put(tree, self._devices[machine], may_alias=False)

  def _one_copy(self, state: PlannedState) -> dict[str, Part]:
    """Returns all parts, from the first pipeline."""
    machines = [stage.machines[0] for stage in self.plan.pipelines[0].stages]
    return {x: state.machines[i][x] for i in machines for x in self._names[i]}

  def _begin(
    self, state: PlannedState, key: jax.Array | None
  ) -> _planned_passes.Step:
    held = {machine: set(parts) for machine, parts in state.machines.items()}
    if held != {machine: set(x) for machine, x in self._names.items()}:
      raise ValueError(
        f'{_WHERE}: state must be of this plan; `restore` moves it from another'
      )
    return _planned_passes.Step(
      self._programs, state.machines, self._devices, key
    )

  def _micro_batches(self, batch: PyTree) -> list[PyTree]:
    count = sum(pipeline.micro_batches for pipeline in self.plan.pipelines)
    sizes = {np.shape(x)[:1] for x in jax.tree.leaves(batch)}
    (size,) = max(sizes, default=()) or (0,)
    if len(sizes) != 1 or not size or size % count:
      raise ValueError(
        f'{_WHERE}: all leaves of the batch must have the same first axis, a multiple of the '
        f"plan's {count} micro-batches, got {sorted(sizes)}"
      )
    size //= count
    return [
      jax.tree.map(lambda x, i=i: x[i * size : (i + 1) * size], batch)
      for i in range(count)
    ]


_add = jax.jit(optax.tree.add, donate_argnums=0)
_squared_norm = jax.jit(leaves.squared_norm)


def _scale(
  clip_norm: float | None, losses: list[jax.Array], squares: list[jax.Array]
) -> tuple[jax.Array, dict[str, jax.Array]]:
  """Returns the factor from summed to mean, clipped gradients, and the metrics."""
  loss, count = jnp.stack(losses).sum(0)
  scale = 1 / jnp.where(count > 0, count, 1)
  norm = scale * jnp.sqrt(jnp.stack(squares).sum())
  metrics = {'loss': scale * loss, 'gradient_norm': norm}
  if clip_norm is not None:
    scale *= clip_norm / jnp.maximum(norm, clip_norm)
  return scale, metrics


def _update(
  tx: optax.GradientTransformation,
  params: PyTree,
  state: optax.OptState,
  total: PyTree,
  scale: jax.Array,
) -> tuple[PyTree, optax.OptState]:
  """Applies the optimizer to one part."""
  gradients = optax.tree.cast_like(optax.tree.scale(scale, total), params)
  updates, state = tx.update(gradients, state, params)
  return optax.apply_updates(params, updates), state

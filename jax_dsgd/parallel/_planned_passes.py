"""The programs that the machines of planned pipelines run, and the order in which they do."""

from __future__ import annotations

import collections
import functools
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import ledger, planning
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel._pipeline_model import StagedModel
from jax_dsgd.parallel._planned_parts import Part

Machines = Mapping[int, Mapping[str, Part]]
Devices = Sequence[Any] | Mapping[int, Any]


class Programs:
  """The compiled passes of a model's parts. All layers on a device share theirs.

  `kind` is 'first', 'layer' or 'last'. `params` and `frozen` have a tree for the
  part, and one for the shared parameters if it uses them. `inputs` are the
  micro-batch, the step's key, and the numbers of the micro-batch and the layer.
  """

  def __init__(self, model: StagedModel):
    self.model = model
    self.forward = jax.jit(self._forward, static_argnums=0)
    self.backward = jax.jit(self._backward, static_argnums=0, donate_argnums=1)

  def _forward(
    self, kind: str, params: PyTree, frozen: PyTree, x: PyTree, inputs: PyTree
  ) -> PyTree:
    batch, key, micro_batch, layer = inputs
    whole = functools.reduce(leaves.merge, [*params, *frozen])
    if key is not None:
      key = jax.random.fold_in(key, micro_batch)
    if kind == 'first':
      return self.model.apply_first(whole, batch, key)
    if kind == 'layer':
      return self.model.apply_layers(whole, x, key, start=layer)
    return self.model.apply_last(whole, x, batch, key)

  def _backward(
    self,
    kind: str,
    sums: PyTree,
    held: tuple[PyTree, PyTree],
    x: PyTree,
    inputs: PyTree,
    cotangent: PyTree,
  ) -> tuple[PyTree, PyTree, jax.Array | None]:
    """Recomputes a part; returns the new sums of gradients, x's cotangent, and [loss, count]."""
    params, frozen = held

    def run(params, floats):
      y = self._forward(kind, params, frozen, leaves.merge(floats, x), inputs)
      if kind != 'last':
        return leaves.communicated(y), None
      loss = _loss_and_count(y)
      return loss[0], loss

    y, vjp_fn, loss = jax.vjp(run, params, leaves.communicated(x), has_aux=True)
    gradients, cotangent = vjp_fn(
      jnp.ones_like(y) if kind == 'last' else cotangent
    )
    return optax.tree.add(sums, gradients), cotangent, loss


def _loss_and_count(result: PyTree) -> jax.Array:
  """Returns the result of `StagedModel.last` as float32 [sum of the losses, their number]."""
  pair = result if isinstance(result, tuple) else (result, 1)
  shapes = jax.tree.map(jnp.shape, pair)
  if shapes != ((), ()):
    raise ValueError(
      'PlannedPipelines: last must return the mean loss, or (sum of the losses, their number), '
      f'got the shapes {jax.tree.map(jnp.shape, result)}'
    )
  return jnp.stack([jnp.asarray(x, jnp.float32) for x in pair])


@functools.partial(jax.jit, keep_unused=True)
def _zeros(params: PyTree) -> PyTree:
  """Returns float32 zeros on the device of the parameters."""
  return leaves.zeros(params)


class Step:
  """The passes of one step. JAX queues them on each device, so stages overlap.

  Attributes:
    gradients: by part and machine, the sum over the machine's micro-batches.
    losses: [sum of the losses, their number] of each micro-batch.
    bytes_sent: from one machine to another, so far.
  """

  def __init__(
    self,
    programs: Programs,
    machines: Machines,
    devices: Devices,
    key: jax.Array | None,
  ):
    self.gradients: dict[str, dict[int, PyTree]] = collections.defaultdict(dict)
    self.losses: list[jax.Array] = []
    self.bytes_sent = 0
    self._programs = programs
    self._machines = machines
    self._devices = devices
    self._keys = {i: jax.device_put(key, devices[i]) for i in machines}

  def send(self, tree: PyTree, source: int, target: int) -> PyTree:
    """Copies arrays to the device of another machine, and counts their bytes."""
    if source == target:
      return tree
    self.bytes_sent += ledger.payload_bytes(tree)
    return jax.device_put(tree, self._devices[target])

  def train(self, plan: planning.PipelinePlan, batches: list[PyTree]) -> None:
    """Runs all passes in 1F1B order. The pipelines take the micro-batches in order."""
    passes = []
    first = 0
    for pipeline in plan.pipelines:
      for each in planning.pipeline_passes(pipeline, plan.message_seconds):
        passes.append((each, pipeline.stages, first + each.micro_batch))
      first += pipeline.micro_batches

    in_transit = {}  # by micro-batch, its activation or its cotangent
    saved = {}  # by micro-batch and stage, the input of each part
    for each, stages, m in sorted(passes, key=lambda x: x[0].start):
      machine = stages[each.stage].machines[0]
      calls = self._calls(stages, each.stage, batches[m], m)
      x = in_transit.pop(m, None)
      if each.is_forward:
        saved[m, each.stage] = []
        for kind, name, inputs in calls:
          saved[m, each.stage].append(x)
          # The backward pass of the last part computes the loss.
          if kind != 'last':
            x = self._forward(machine, kind, name, x, inputs)
      else:
        kept = saved.pop((m, each.stage))
        for call in reversed(calls):
          x = self._backward(machine, call, kept.pop(), x)
      neighbor = each.stage + (1 if each.is_forward else -1)
      if 0 <= neighbor < len(stages):
        in_transit[m] = self.send(x, machine, stages[neighbor].machines[0])

  def apply(self, pipeline: planning.Pipeline, batch: PyTree) -> PyTree:
    """Returns the result of the model on one micro-batch."""
    x = None
    source = pipeline.stages[0].machines[0]
    for i, stage in enumerate(pipeline.stages):
      x = self.send(x, source, stage.machines[0])
      source = stage.machines[0]
      for kind, name, inputs in self._calls(pipeline.stages, i, batch, 0):
        x = self._forward(source, kind, name, x, inputs)
    return x

  def _calls(
    self, stages: Sequence[planning.Stage], i: int, batch: PyTree, number: int
  ) -> list[tuple[str, str, PyTree]]:
    """Returns the kind, the name and the inputs of each part of a stage, in order."""
    machine = stages[i].machines[0]
    key = self._keys[machine]
    calls = [
      ('layer', f'layer_{layer}', (None, key, number, layer))
      for layer in stages[i].layers
    ]
    if i in (0, len(stages) - 1):
      batch = jax.device_put(batch, self._devices[machine])
    inputs = batch, key, number, None
    first = [('first', 'first', inputs)] * (i == 0)
    last = [('last', 'last', inputs)] * (i == len(stages) - 1)
    return first + calls + last

  def _held(
    self, machine: int, kind: str, name: str
  ) -> tuple[list[str], tuple[PyTree, PyTree]]:
    """Returns the names of the parts that a program reads, and their trained and frozen leaves."""
    names = [name] + ['shared'] * (kind in self._programs.model.shared_by)
    parts = [self._machines[machine][x] for x in names]
    return names, ([x.params for x in parts], [x.frozen for x in parts])

  def _forward(
    self, machine: int, kind: str, name: str, x: PyTree, inputs: PyTree
  ) -> PyTree:
    _, held = self._held(machine, kind, name)
    return self._programs.forward(kind, *held, x, inputs)

  def _backward(
    self,
    machine: int,
    call: tuple[str, str, PyTree],
    x: PyTree,
    cotangent: PyTree,
  ) -> PyTree:
    kind, name, inputs = call
    names, held = self._held(machine, kind, name)
    sums = [
      self.gradients[part].get(machine) or _zeros(params)
      for part, params in zip(names, held[0], strict=True)
    ]
    sums, cotangent, loss = self._programs.backward(
      kind, sums, held, x, inputs, cotangent
    )
    for part, total in zip(names, sums, strict=True):
      self.gradients[part][machine] = total
    if loss is not None:
      self.losses.append(loss)
    return cotangent

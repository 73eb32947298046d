"""ADDS: clients receive, train and send subnets as smaller dense arrays."""

from __future__ import annotations

import functools
import math
from collections.abc import Hashable, Iterable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import collectives, simulation, transforms
from jax_dsgd._internal import jaxprs, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies.programs import partial
from jax_dsgd.actors._shared import jobs

ByLayer = dict[str, Any]


class _Subnet(NamedTuple):
  """What goes to a client, and without noise and threshold what comes back."""

  params: PyTree
  bits: ByLayer  # which units it has, packed
  logits: ByLayer  # of these units, if they are learned; or one log rate
  noise: ByLayer | None = None
  threshold: Any = None


class Subnets(partial.Partial):
  """The server keeps the logits of all clients, since it extracts their subnets.

  A client pads its subnet with units of zeros, to widths that only grow. So it
  compiles at most six times per layer and doubling of its width. With learned
  rates, the widths also shrink.
  """

  def __init__(self, job: jobs.Job, parts: Mapping[str, Any]):
    super().__init__(job, parts['local_steps'])
    sampling = parts['sample_subnets']
    self._layers = sampling['layers']
    self._state_type = sampling['state']
    self._make_rates = sampling['make_rates']
    self._has_rates = bool(self._make_rates)
    self._learns = sampling['learning_rate'] > 0
    self._budgets = np.broadcast_to(sampling['budgets'], job.workers)
    self._draw = jax.jit(functools.partial(sampling['draw'], self._layers))

  def init_server(self, params: PyTree) -> Any:
    logits = {
      layer: np.zeros(
        (self.job.workers, 1 if self._has_rates else n), np.float32
      )
      for layer, n in self._layers.lengths.items()
    }
    return {'shared': super().init_server(params), 'logits': logits}

  def init_worker(self, params: PyTree, worker: int) -> Any:
    return {
      'counters': partial.counters_of(self.init_optimizer(params)),
      'widths': dict.fromkeys(self._layers.lengths, np.int32(0)),
    }

  def init_optimizer(self, params: PyTree) -> Any:
    with self._layers.extracted():
      return super().init_optimizer(params)

  def local_update(self, *args: Any, **kwargs: Any) -> tuple[PyTree, Any]:
    with self._layers.extracted():
      return super().local_update(*args, **kwargs)

  def send(
    self, params: PyTree, state: Any, task: simulation.Assignment
  ) -> _Subnet:
    logits = {layer: x[task.worker] for layer, x in state['logits'].items()}
    drawn = self._draw(logits, task.round, task.worker)
    held, noise, threshold = jax.device_get(drawn)
    units = jax.tree.map(np.flatnonzero, held)
    learned = units if self._learns or self._has_rates else {}
    return _Subnet(
      params=self._take(params, units),
      bits=jax.tree.map(lambda x: np.packbits(x > 0), held),
      logits={x: logits[x][self._logit_index(i)] for x, i in learned.items()},
      noise={layer: noise[layer][i] for layer, i in learned.items()},
      threshold=threshold,
    )

  def compiled_as(
    self, task: simulation.Assignment, state: Any, message: _Subnet
  ) -> Hashable:
    return self.shape_of(task), *self._widths(task, state, message).values()

  def work(
    self,
    task: simulation.Assignment,
    steps: Iterable[int],
    count: int,
    state: Any,
    message: _Subnet,
  ) -> Any:
    # Pad the subnet.
    widths = self._widths(task, state, message)
    first = jax.tree.map(lambda i: np.arange(len(i)), _units(message))
    params = self._put(message.params, first, widths)
    held = _indicators(first, widths)
    noise = _padded(message.noise or {}, widths)
    logits = message.logits
    logits = logits if self._has_rates else _padded(logits, widths)
    fields = {'logits': logits, 'start': logits}
    optimizer = leaves.map_kind(
      lambda x: x._replace(**fields),
      self.begin(state['counters'], params, task.round),
      self._state_type,
    )

    losses, params, optimizer = self.train(
      task, steps, count, optimizer, params, (held, noise, message.threshold)
    )

    # Send it without the padding.
    (node,) = leaves.nodes(optimizer, self._state_type)
    payload = _Subnet(
      params=self._take(jax.device_get(params), first),
      bits=message.bits,
      logits={
        x: np.ravel(node.logits[x])[self._logit_index(first[x])]
        for x in message.logits
      },
    )
    counters = partial.counters_of(optimizer)
    return losses, payload, {'counters': counters, 'widths': widths}

  def merge(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, _Subnet],
    control: transforms.Control,
  ) -> tuple[PyTree, Any]:
    logits = jax.tree.map(np.array, state['logits'])
    rows = {}
    for worker, payload in payloads.items():
      units = _units(payload)
      rows[worker] = self._row(payload.params, units)
      for layer, values in payload.logits.items():
        logits[layer][worker, self._logit_index(units[layer])] = values
    params, shared = super().merge(params, state['shared'], rows, control)
    return params, {'shared': shared, 'logits': logits}

  def update(
    self, params: PyTree, state: Any, payload: Any, control: transforms.Control
  ) -> tuple[PyTree, Any]:
    trained, held = payload
    return super().update(params, state, trained, control, _fixed(held))

  def check(self) -> None:
    """Raises `ValueError` also for a model of fixed widths."""
    job = self.job
    units = self._some_units()
    self.check_merge(
      jax.eval_shape(self.init_server, job.params)['shared'],
      (job.params, _indicators(units, self._layers.lengths)),
    )
    data = self._first_batch()
    gradient = functools.partial(jobs.value_and_grad, job)
    jax.eval_shape(gradient, job.params, *data)
    with partial.explained(
      'for subnets on actors, the model must take its widths from its parameters'
    ):
      jax.eval_shape(
        lambda x, data: gradient(self._take(x, units), *data), job.params, data
      )

  def warm_up(
    self,
    params: PyTree,
    state: Any,
    payloads: Mapping[int, Any],
    control: transforms.Control,
  ) -> None:
    """Compiles `merge`, and raises `ValueError` if extraction differs from masking."""
    units = self._some_units()
    # Initial zeros, as of biases, would hide a difference.
    probe = jax.tree.map(np.add, params, partial.noise_like(params, 0.02, 0))
    masked, held = self._row(self._take(probe, units), units)
    self._check_model(probe, masked, units)
    all_held = jax.tree.map(lambda i: np.ones(len(i), np.float32), units)
    self.check_optimizer(
      params,
      functools.partial(self._take, units=units),
      mask=lambda x: self._row(self._take(x, units), units)[0],
      subnets=(_fixed(held), _fixed(all_held)),
    )
    results = [
      self._merge(params, state['shared'], [(x, held)] * len(payloads), control)
      for x in (probe, masked)
    ]
    if not partial.agree(*results, tolerance=0):
      raise ValueError(
        'for subnets on actors, the outer transform must read control.mask, as mean_over does'
      )

  def _check_model(self, whole: PyTree, masked: PyTree, units: ByLayer) -> None:
    """Compares the gradients of a subnet with those of the masked model."""
    held = _indicators(units, self._layers.lengths)

    @jax.jit
    def gradients(whole, masked, data):
      _, actual = jobs.value_and_grad(self.job, self._take(whole, units), *data)
      _, expected = jobs.value_and_grad(self.job, masked, *data)
      by_mask = jax.tree.map(
        lambda g, x: (g * x).astype(float),
        leaves.communicated(expected, whole),
        leaves.communicated(whole),
      )
      (by_unit,) = jax.vjp(self._layers.mask, held)[1](by_mask)
      return actual, self._take(expected, units), by_unit

    arguments = (whole, masked, self._first_batch())
    has_16_bits = any(
      getattr(x.aval, 'dtype', None) in (jnp.float16, jnp.bfloat16)
      for eqn in collectives.equations(gradients.trace(*arguments).jaxpr)
      for x in (*eqn.invars, *eqn.outvars)
    )
    run = jax.jit(functools.partial(jaxprs.at_highest_precision, gradients))
    actual, expected, by_unit = run(*arguments)
    if not partial.agree(actual, expected, 3e-2 if has_16_bits else 1e-4):
      raise ValueError(
        'on actors, a subnet must have the gradients of the masked model, but they differ: '
        'name no axis in units over which the model normalizes, averages or drops out'
      )
    of_held = jax.tree.map(np.multiply, by_unit, held)
    learns_units = self._learns and not self._has_rates
    if learns_units and not partial.agree(of_held, by_unit):
      raise ValueError(
        'on actors, units outside a subnet must have no gradient, which a client could not '
        'compute: use an activation with f(0) = 0, or mask_rate=0'
      )

  def _local_step(self, params: Any, state: Any, data: Any, subnet: Any) -> Any:
    loss, *results = super()._local_step(params, state, data, subnet)
    if self._has_rates:  # Log the rescaled subnet. XLA shares its forward pass.
      nodes = leaves.nodes(state, self._state_type)
      rates = self._make_rates(self._layers, *subnet)
      gates, _ = rates.gates(nodes[0].start)
      x = self._layers.scale(leaves.communicated(params), gates)
      loss, _ = jobs.value_and_grad(self.job, leaves.merge(x, params), *data)
    return loss, *results

  def _logit_index(self, units: np.ndarray) -> np.ndarray | int:
    """Returns where a layer keeps the logits of these units."""
    return 0 if self._has_rates else units

  def _first_batch(self) -> tuple[Any, ...]:
    return self.data(simulation.Assignment(0, 1, self.job.batch_size, 0), 0)

  def _some_units(self) -> ByLayer:
    """Returns a random half of each layer."""
    rng = np.random.default_rng(0)
    return {
      layer: np.sort(rng.permutation(n)[: -(-n // 2)])
      for layer, n in self._layers.lengths.items()
    }

  def _widths(
    self, task: simulation.Assignment, state: Any, message: _Subnet
  ) -> ByLayer:
    """Returns the widths to pad to: those of the last round, if the subnet fits."""
    counts = jax.tree.map(len, _units(message))
    widths = jax.tree.map(np.int32, state['widths'])
    for layer, n in counts.items():
      # From draw to draw, n has a standard deviation below its root.
      spare = max(math.isqrt(n), n // 8)
      has_shrunk = self._has_rates and n + 2 * spare < widths[layer]
      if n > widths[layer] or has_shrunk:
        most = self._layers.widest(layer, self._budgets[task.worker])
        widths[layer] = np.int32(max(n, min(n + spare, most)))
    return widths

  def _take(self, tree: PyTree, units: ByLayer) -> PyTree:
    """Extracts some units of each layer."""

    def take(x, layers):
      for axis, layer in enumerate(layers):
        x = x.take(units[layer], axis) if layer else x
      return x

    return self._map(take, tree)

  def _put(self, tree: PyTree, units: ByLayer, widths: ByLayer) -> PyTree:
    """Undoes `_take` in layers of these widths, with zeros for the other units."""

    def put(x, layers):
      for axis, layer in enumerate(layers):
        if layer:
          shape = (*x.shape[:axis], widths[layer], *x.shape[axis + 1 :])
          wider = np.zeros(shape, x.dtype)
          wider[(slice(None),) * axis + (units[layer],)] = x
          x = wider
      return x

    return self._map(put, tree)

  def _row(self, subnet: PyTree, units: ByLayer) -> tuple[PyTree, ByLayer]:
    """Returns the masked model of a subnet, and the masks of its units."""
    lengths = self._layers.lengths
    return self._put(subnet, units, lengths), _indicators(units, lengths)

  def _map(self, function: Any, tree: PyTree) -> PyTree:
    """Maps over floats, each with the layers of its axes."""
    floats = leaves.communicated(tree, self.job.params)
    axes = jax.tree.unflatten(self._layers.treedef, self._layers.axes)
    return leaves.merge(jax.tree.map(function, floats, axes), tree)


def _units(subnet: _Subnet) -> ByLayer:
  return jax.tree.map(lambda x: np.flatnonzero(np.unpackbits(x)), subnet.bits)


def _indicators(units: ByLayer, widths: ByLayer) -> ByLayer:
  return {
    layer: np.bincount(units[layer], minlength=n).astype(np.float32)
    for layer, n in widths.items()
  }


def _padded(values: ByLayer, widths: ByLayer) -> ByLayer:
  padded = {layer: np.zeros(n, np.float32) for layer, n in widths.items()}
  for layer, x in values.items():
    padded[layer][: len(x)] = x
  return padded


def _fixed(held: ByLayer) -> tuple[Any, ...]:
  """Returns a `Cut.subnet` for steps whose logits are not read."""
  return held, jax.tree.map(jnp.ones_like, held), 0.0

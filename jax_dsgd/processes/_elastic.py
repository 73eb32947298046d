"""Training that goes on when a process dies, and takes it back when it returns."""

from __future__ import annotations

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import AxisType, Mesh

from jax_dsgd import checkpoint, checks, leaves, runtime
from jax_dsgd.leaves import PyTree
from jax_dsgd.processes import _cluster

_TIMES = 'jax_dsgd/elastic/times'
# `(number, rows) -> (rows, output)`
Step = Callable[[int, PyTree], tuple[PyTree, Any]]
_Shards = dict[Any, np.ndarray]  # by device
_CONNECTED: collections.Counter[tuple[int, ...]] = collections.Counter()


def elastic_steps(
  build: Callable[[runtime.Workers], tuple[PyTree, Step]],
  steps: int,
  *,
  directory: str | None = None,
  save_every: int = 1,
) -> Iterator[tuple[int, PyTree, Any]]:
  """Trains with the processes that are alive, without a restart when one dies or returns.

  It is for methods with local steps, such as DiLoCo: each device is a worker,
  and goes on alone between two averaging steps. Connect the processes with
  `start(elastic=seconds)`.

  * If a process dies, the others repeat the step that it has interrupted, with
    a mean over fewer workers. They keep their parameters, moments and memories.
  * The same command starts it again. It joins at the next step: it gets the
    mean of the others' rows, by the rule of `checkpoint.resize_workers`.
  * If process 0 dies, which connects the others, all end. The same command
    continues from its last checkpoint, with its row on all workers.

  Args:
    build: called at the start, and whenever a process has left or joined, with
      the workers that there are now. It returns the rows of a new run, and a
      function `(number, rows) -> (rows, output)` that trains for some steps.
    steps: how often to call that function. After each call, every process
      copies its rows to the host, so that it can go back there: on accelerators,
      let one call do many steps.
    directory: where process 0 saves its row; None for no checkpoints. The other
      processes need not see it.
    save_every: the number of calls between two checkpoints.

  Yields:
    The number of calls so far, the rows, and the output, on every process.

  Raises:
    ValueError: a state of which each worker holds a chunk, as that of
      `transforms.sharded`: a chunk is lost with its worker.
  """
  steps = checks.integer('elastic_steps: steps', steps)
  save_every = checks.integer('elastic_steps: save_every', save_every)
  number = 0
  saved: list[_Shards] = []
  known: list[Any] = []
  rows: PyTree = None
  train: Step
  with contextlib.ExitStack() as stack:
    checkpoints = None
    if directory is not None and _cluster.process_id() == 0:
      checkpoints = checkpoint.Checkpoints(directory, alone=True)
      stack.enter_context(checkpoints)

    while number < steps:
      try:
        # All that are alive wait here for each other, and agree on who is.
        with _alive() as devices:
          if devices != known:
            workers = _workers(devices)
            rows, train = build(workers)
            _refuse_chunks(rows)
            if not saved and checkpoints is not None:
              saved, number = _load(checkpoints, rows)
            rows, number = _share(workers, rows, saved, number)
            known = devices
            if number >= steps:  # An earlier run has finished.
              break
          rows, output = jax.block_until_ready(train(number, rows))
      except multihost_utils.ProcessFailureError:
        known = []
        continue
      number += 1
      saved = [_to_host(x) for x in jax.tree.leaves(rows)]
      if checkpoints is not None and number % save_every == 0:
        checkpoints.save(number, [[*shards.values()][0] for shards in saved])
      try:
        yield number, rows, output
      except GeneratorExit:  # The caller has left the loop.
        break
  _wait_for_others()


def _refuse_chunks(rows: PyTree) -> None:
  """Refuses states that cannot go on without one of the workers."""
  for name, _, _ in leaves.chunks_by_name(rows):
    raise ValueError(
      f'elastic_steps: leaf {name!r} must be whole on every worker, got a chunk on each, which '
      'would be lost with its worker'
    )


def _load(
  checkpoints: checkpoint.Checkpoints, rows: PyTree
) -> tuple[list[_Shards], int]:
  """Returns the row of the newest checkpoint for each device of this process, and its number."""
  number = checkpoints.latest_step()
  if number is None:
    return [], 0
  own = [_to_host(x) for x in jax.tree.leaves(rows)]
  row = checkpoints.restore([[*shards.values()][0] for shards in own], number)
  saved = [
    {device: new for device in shards}
    for shards, new in zip(own, row, strict=True)
  ]
  return saved, number


def _alive() -> contextlib.AbstractContextManager[list[Any]]:
  """Yields the devices of all processes that are alive, which wait for each other."""
  if jax.process_count() == 1:
    return contextlib.nullcontext(jax.devices())
  return multihost_utils.live_devices(jax.devices())


def _workers(devices: list[Any]) -> runtime.Workers:
  """Returns one worker per device."""
  if devices[0].platform == 'cpu' and jax.process_count() > 1:
    # Gloo connects a list of devices only once. When the same devices come
    # together again, they need another order.
    times = _times_connected(devices)
    orders = itertools.islice(itertools.permutations(devices), times, None)
    order = next(orders, None)
    if order is None:
      raise RuntimeError(
        f'elastic_steps: on CPU, the same {len(devices)} devices can be connected {times} times: '
        'start all processes again'
      )
    devices = list(order)
  mesh = Mesh(np.array(devices), ('workers',), axis_types=(AxisType.Auto,))
  return runtime.on_mesh(mesh, 'workers')


def _times_connected(devices: list[Any]) -> int:
  """Returns how often these devices were connected before, as process 0 knows it."""
  from jax._src import distributed

  client: Any = distributed.global_state.client
  # A process that returns has another incarnation.
  incarnations = multihost_utils.live_devices.devices
  assert incarnations is not None
  key = f'{_TIMES}/{"-".join(str(incarnations[x]) for x in devices)}'
  if _cluster.process_id() == 0:
    ids = tuple(device.id for device in devices)
    client.key_value_set(key, str(_CONNECTED[ids]), allow_overwrite=True)
    _CONNECTED[ids] += 1
  return int(client.blocking_key_value_get(key, 60_000))


def _to_host(x: jax.Array) -> _Shards:
  """Copies what the devices of this process hold of an array."""
  return {
    shard.device: np.array(shard.data) for shard in _words(x).addressable_shards
  }


def _share(
  workers: runtime.Workers, rows: PyTree, saved: list[_Shards], number: int
) -> tuple[PyTree, int]:
  """Returns the rows of all workers: their own, or a mean for those who have none.

  Args:
    workers: those that there are now.
    rows: those of a new run.
    saved: the leaves that this process had before; empty if it is new.
    number: how many calls it has done.

  Returns:
    The rows, and how many calls those have done that are not new.
  """
  arrays, structure = jax.tree.flatten(rows)
  own = [_words(x) for x in arrays]
  if saved:
    own = [_on_devices(x, old) for x, old in zip(own, saved, strict=True)]
  done = number if saved else -1
  numbers = np.full(len(workers.local), done, np.int32)

  def fill(own, numbers):
    filled = [
      _fill(x, numbers >= 0, like) for x, like in zip(own, arrays, strict=True)
    ]
    return filled, jnp.maximum(numbers.max(), 0)

  shardings = [x.sharding for x in arrays]
  fill = jax.jit(fill, out_shardings=(shardings, workers.replicated))
  filled, number = fill(own, workers.place_local(numbers))
  return jax.tree.unflatten(structure, filled), int(number)


def _on_devices(like: jax.Array, shards: _Shards) -> jax.Array:
  """Returns an array like another one, of what each device held before."""
  data = [
    jax.device_put(shards[shard.device], shard.device)
    for shard in like.addressable_shards
  ]
  return jax.make_array_from_single_device_arrays(
    like.shape, like.sharding, data
  )


def _fill(x: jax.Array, is_old: jax.Array, like: jax.Array) -> jax.Array:
  """Gives new workers the mean of the old rows, or the largest of integers."""
  old = is_old.reshape(-1, *[1] * (x.ndim - 1))
  if jnp.issubdtype(x.dtype, jnp.inexact):
    wide = x.astype(jnp.promote_types(x.dtype, jnp.float32))
    row = jnp.where(old, wide, 0).sum(0) / jnp.maximum(is_old.sum(), 1)
  else:
    row = jnp.where(old, x, jnp.zeros_like(x)).max(0)
  filled = jnp.where(old | ~is_old.any(), x, row.astype(x.dtype))
  if jnp.issubdtype(like.dtype, jax.dtypes.prng_key):
    return jax.random.wrap_key_data(filled, impl=jax.random.key_impl(like))
  return filled


def _words(x: jax.Array) -> jax.Array:
  """Returns the words of keys, and other arrays as they are."""
  if jnp.issubdtype(x.dtype, jax.dtypes.prng_key):
    return jax.random.key_data(x)
  return x


def _wait_for_others() -> None:
  """Process 0 connects the others, and so ends last."""
  if _cluster.process_id() == 0:
    with contextlib.suppress(multihost_utils.ProcessFailureError):
      with _alive():
        pass

"""Training that goes on when a process dies, and takes it back when it returns."""

from __future__ import annotations

import collections
import contextlib
import itertools
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import AxisType, Mesh

from jax_dsgd import checkpoint, runtime
from jax_dsgd._internal import checks, leaves, membership
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.processes import _cluster

_TIMES = 'jax_dsgd/elastic/times'
# `(number, rows) -> (rows, output)`
Step = Callable[[int, PyTree], tuple[PyTree, Any]]
_Shards = dict[Any, np.ndarray]  # by device
_CONNECTED: collections.Counter[tuple[int, ...]] = collections.Counter()


class _Saved(NamedTuple):
  """What a process can go back to."""

  shards: list[_Shards]  # by leaf
  number: int  # of calls so far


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
    a mean over fewer workers. They keep their parameters, moments and residuals.
  * The same command starts it again. It joins at the next step, with the mean of
    the others' rows, by the rule of `checkpoint.resize_workers`.
  * If process 0 dies, which connects the others, all end. The same command
    resumes from its last checkpoint, with the row of one worker on all.

  After each such change, the state that holds a share of every worker restarts at
  zero: the references of EF21, DIANA and CHOCO, the corrections of tracking and
  exact diffusion, and dual variables.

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
      `transforms.sharded`: a chunk is lost with its worker. Likewise sharded
      embedding tables and pipeline stages. A leaf without one row per worker.
  """
  steps = checks.integer('elastic_steps: steps', steps)
  save_every = checks.integer('elastic_steps: save_every', save_every)
  number = 0
  saved: _Saved | None = None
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
            _require_whole_rows(workers, rows)
            if saved is None and checkpoints is not None:
              saved = _load(checkpoints, rows)
            rows, number = _share(workers, rows, saved)
            known = devices
            if number >= steps:  # An earlier run has finished.
              break
          rows, output = jax.block_until_ready(train(number, rows))
      except multihost_utils.ProcessFailureError:
        known = []
        continue
      number += 1
      shards = [_to_host(x) for x in jax.tree.leaves(rows)]
      saved = _Saved(shards, number)
      if checkpoints is not None and number % save_every == 0:
        checkpoints.save(number, _first_row(shards))
      try:
        yield number, rows, output
      except GeneratorExit:  # The caller has left the loop.
        break
  _wait_for_others()


def _require_whole_rows(workers: runtime.Workers, rows: PyTree) -> None:
  """Refuses states that cannot go on without one of the workers."""
  if leaves.nodes(rows, runtime.WorkerState):
    raise ValueError(
      'elastic_steps: the step must be one of Workers.spmd, got the state of wrap_optimizer: for a '
      'wrapped step that survives the loss of a machine, use runtime.across_sites'
    )
  workers.require_rows(rows)
  membership.refuse_partitions('elastic_steps', rows)
  for name, _, _ in leaves.chunks_by_name(rows):
    raise ValueError(
      f'elastic_steps: leaf {name!r} must be whole on every worker, got a chunk on each, which '
      'would be lost with its worker'
    )


def _load(checkpoints: checkpoint.Checkpoints, rows: PyTree) -> _Saved | None:
  """Returns the row of the newest checkpoint, for each device of this process."""
  number = checkpoints.latest_step()
  if number is None:
    return None
  own = [_to_host(x) for x in jax.tree.leaves(rows)]
  tree = jax.tree.structure(rows).unflatten(_first_row(own))
  like = stored_nodes.flatten(tree)
  row: list[np.ndarray] = checkpoints.restore(like, number)
  shards = [
    dict.fromkeys(devices, new) for devices, new in zip(own, row, strict=True)
  ]
  return _Saved(shards, number)


def _first_row(shards: list[_Shards]) -> list[np.ndarray]:
  return [next(iter(by_device.values())) for by_device in shards]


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
    shard.device: np.array(shard.data)
    for shard in leaves.to_words(x).addressable_shards
  }


def _share(
  workers: runtime.Workers, rows: PyTree, saved: _Saved | None
) -> tuple[PyTree, int]:
  """Returns the rows with which the workers continue, and the number of calls so far.

  Args:
    workers: those that there are now.
    rows: those of a new run.
    saved: what this process had before; None if it is new.
  """
  arrays, structure = jax.tree.flatten(rows)
  numbers = _progress(workers, saved)
  is_old = numbers > 0
  if not is_old.any():
    return rows, 0
  if saved is not None:
    arrays = list(map(_on_devices, arrays, saved.shards))
  number = int(numbers.max())

  def renew(rows):
    # No two workers that ever join get the same id.
    first_id = number * jax.device_count()
    rows = membership.with_joiners(rows, is_old, first_id=first_id)
    return membership.restart_coupled('elastic_steps', rows)

  shardings = jax.tree.map(lambda x: x.sharding, rows)
  renew = jax.jit(renew, out_shardings=shardings)
  rows = renew(structure.unflatten(arrays))
  users = zip(membership.undeclared(rows), jax.tree.leaves(rows), strict=True)
  doubts = [is_users and bool(_differs(x)) for is_users, x in users]
  membership.refuse_undeclared(rows, doubts)
  return rows, number


@jax.jit
def _differs(rows: jax.Array) -> jax.Array:
  return (rows.max(0) > rows.min(0)).any()


def _progress(workers: runtime.Workers, saved: _Saved | None) -> np.ndarray:
  """Returns the number of calls that each worker has saved; 0 for a new one."""
  assert workers.mesh is not None
  own = np.zeros(len(workers.local), np.int32)
  for i, device in enumerate(workers.mesh.devices[workers.local]):
    if saved is not None and all(device in x for x in saved.shards):
      own[i] = saved.number
  gathered = jax.device_put(workers.place_local(own), workers.replicated)
  return np.asarray(gathered)


def _on_devices(like: jax.Array, shards: _Shards) -> jax.Array:
  """Returns an array with what each device held before, if anything."""
  words = leaves.to_words(like)
  data = [
    jax.device_put(shards.get(shard.device, shard.data), shard.device)
    for shard in words.addressable_shards
  ]
  x = jax.make_array_from_single_device_arrays(
    words.shape, words.sharding, data
  )
  return leaves.from_words(x, like)


def _wait_for_others() -> None:
  """Process 0 connects the others, and so ends last."""
  if _cluster.process_id() == 0:
    with contextlib.suppress(multihost_utils.ProcessFailureError):
      with _alive():
        pass

"""Hashes of lowered steps, by which a stored run knows the program that it measured.

Names, comments and moved code leave a hash as it is. Another constant or operation changes it.
Two versions of JAX lower the same step differently, so their hashes are never compared.
`experiments.stale` lists the runs of each table.
"""

from __future__ import annotations

import functools
import hashlib
import os
import pathlib
import pkgutil
import re
import time
import warnings
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from experiments import records
from jax_dsgd import runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.config.base import CALLS

AXIS = 'workers'
_floats = functools.partial(jax.ShapeDtypeStruct, dtype='float32')
# These stand for a run's model, whose data may not be at hand. They have leaves that are pooled
# and that are not, narrow and square, for Muon and for AdamW.
SMALL = {
  'block_0': {'kernel': _floats((64, 128)), 'bias': _floats((128,))},
  'block_1': {'kernel': _floats((16, 16))},
  'head': {'kernel': _floats((128, 10))},
}
LARGE = SMALL | {'embedding': {'kernel': _floats((16384, 64))}}

Stamps = dict[str, dict[str, Any]]  # see `records.Record.programs`


class Run(NamedTuple):
  """A stored run of one of the methods, with all its seeds.

  Attributes:
    program: returns the hash of today's code.
    cpu_seconds: how long it takes, if its stamp does not say.
    repeat: reruns the first of several seeds, and tells whether that `is_reproduced`.
    result: the one that stores it, if that is another.
  """

  program: Callable[[], str]
  cpu_seconds: float | None = None
  repeat: Callable[[], bool] | None = None
  result: str = ''


def of_steps(
  tx: optax.GradientTransformation,
  workers: int,
  model: PyTree = SMALL,
  *,
  whole_state: bool = False,
) -> str:
  """Hashes the training of emulated workers.

  Only what moves the parameters or the ledger counts, unless `whole_state` is set, as for times.
  """
  emulated = runtime.emulate(workers, axis_name=AXIS)

  def train(params, gradients):
    def step(row, _):
      updates, state = tx.update(gradients, row[1], row[0])
      return (optax.apply_updates(row[0], updates), state), None

    params, state = jax.lax.scan(step, (params, tx.init(params)), length=16)[0]
    return params, state if whole_state else leaves.fields(state, 'bytes_sent')

  rows = jax.eval_shape(emulated.replicate, model)
  return _of_function(emulated.spmd(train), rows, rows)


def of_wrapped_step(
  tx: optax.GradientTransformation,
  workers: int,
  shards: int = 1,
  platform: str = 'cpu',
) -> str:
  """Hashes a step under `wrap_step`, on a mesh that need not exist."""
  sizes = {AXIS: workers} | ({'fsdp': shards} if shards > 1 else {})
  mesh: Any = jax.sharding.AbstractMesh(
    tuple(sizes.values()),
    tuple(sizes),
    (jax.sharding.AxisType.Auto,) * len(sizes),
    abstract_device=jax.sharding.AbstractDevice(platform, None, platform),
  )
  on_mesh = runtime.Workers(
    count=workers,
    axis_name=AXIS,
    mesh=mesh,
    sharding=jax.NamedSharding(mesh, jax.P(AXIS)),
    sizes=(workers,),
  )
  wrapped = on_mesh.wrap_optimizer(tx)

  def loss(params, batch):
    block = params['block_0']
    x = params['embedding']['kernel'][batch] @ block['kernel']
    return jnp.mean(
      jnp.tanh(x + block['bias'][None]) @ params['head']['kernel']
    )

  def step(params, state, batch):
    updates, state = wrapped.update(
      jax.grad(loss)(params, batch), state, params
    )
    return optax.apply_updates(params, updates), state

  batch = jax.ShapeDtypeStruct((2 * mesh.size,), 'int32')
  with jax.sharding.use_abstract_mesh(mesh):
    state = jax.eval_shape(wrapped.init, LARGE)
    return _of_function(
      on_mesh.wrap_step(step), LARGE, state, batch, platform=platform
    )


def _of_function(
  function: Callable[..., Any], *args: Any, platform: str = 'cpu'
) -> str:
  """Hashes a lowered program, in which each call names the hash of what it calls."""
  with warnings.catch_warnings(action='ignore'):
    traced = jax.jit(lambda *x: jax.tree.leaves(function(*x))).trace(*args)
    text = traced.lower(lowering_platforms=(platform,)).as_text()
  bodies = dict(
    re.findall(r'^  func.func \w+ @(\S+?)(\(.*?^  })', text, re.M | re.S)
  )

  @functools.cache
  def digest(name):
    body = re.sub(r'\bcall @(\S+?)\(', lambda x: digest(x[1]), bodies[name])
    return hashlib.sha256(body.encode()).hexdigest()[:12]

  return digest('main')


def names_method(label: str) -> bool:
  """Whether a label contains the name of one of the front door's calls."""
  return any(x in label for x in CALLS)


def stamps(name: str, folder: pathlib.Path = records.FOLDER) -> Stamps:
  """Returns the stamps of a result, which may not exist yet.

  Each gets its own 'jax' and 'release', which it keeps if a later run rewrites the file.
  """
  if not records.exists(name, folder):
    return {}
  record = records.read(name, folder)
  of_file = {'jax': record.hardware.get('jax'), 'release': record.release}
  return {key: of_file | stamp for key, stamp in record.programs.items()}


def _is_of_other_jax(stamp: Mapping[str, Any]) -> bool:
  """Whether a stamp has a hash that cannot be compared with today's."""
  return bool(stamp.get('hash')) and stamp['jax'] != jax.__version__


def stamped(
  name: str, folder: pathlib.Path, key: str, program: str, start: float
) -> Stamps:
  """Returns them with that of a run which began at a `time.process_time`, if it has a hash."""
  stamp = {'hash': program, 'cpu_seconds': round(time.process_time() - start)}
  return stamps(name, folder) | ({key: stamp} if program else {})


def is_done(name: str, folder: pathlib.Path, key: str, program: str) -> bool:
  """Whether a result's `data` has a run of this program, which is '' without a method.

  A run that another JAX has hashed counts as done, with a warning.
  """
  if not (
    records.exists(name, folder) and key in records.read(name, folder).data
  ):
    return False
  stamp = stamps(name, folder).get(key, {})
  if _is_of_other_jax(stamp):
    warnings.warn(
      f'{name}: runs that JAX {stamp["jax"]} has hashed are kept, even if their '
      'program has changed; see `python -m experiments.stale --help`',
      stacklevel=2,
    )
    return True
  return stamp.get('hash', '') == program


def is_reproduced(losses: Collection[Any], first: float) -> bool:
  """Whether the first seed ends within the standard error of the stored seeds' mean.

  >>> is_reproduced([2.0, 2.1, 2.2], 2.05), is_reproduced([2.0, 2.1, 2.2], 2.1)
  (True, False)
  """
  stored = list(map(float, losses))
  error = records.mean_and_std(stored)[1] / len(stored) ** 0.5
  return first == stored[0] or abs(first - stored[0]) <= error


def runs(name: str, record: records.Record) -> dict[str, Run]:
  """Returns the runs of the methods behind a table."""
  # That module imports the experiments, which write tables themselves.
  return pkgutil.resolve_name('experiments.stale.runs:of_result')(name, record)


def stamps_of_today(name: str, record: records.Record) -> Stamps:
  """Returns the stamps of a table that this process has measured. Its runs share the CPU time."""
  seconds = sum(os.times()[:4])
  own = {key: x for key, x in runs(name, record).items() if not x.result}
  return {
    key: {
      'hash': x.program(),
      'cpu_seconds': round(x.cpu_seconds or seconds / len(own)),
    }
    for key, x in own.items()
  }


def _with_stamps(
  name: str, folder: pathlib.Path, rows: Collection[str]
) -> Iterator[tuple[str, Run, Mapping[str, Any]]]:
  """Yields the key, the run and the stamp of each run in `rows`, by default in all."""
  stored = functools.cache(lambda result: stamps(result or name, folder))
  for key, run in runs(name, records.read(name, folder)).items():
    if not rows or key.partition(';')[0] in rows:
      yield key, run, stored(run.result).get(key, {})


def stale_runs(
  name: str, folder: pathlib.Path = records.FOLDER, rows: Collection[str] = ()
) -> dict[str, Run]:
  """Returns the runs that have no hash, or one of this JAX that is not today's."""
  return {
    key: run
    for key, run, stamp in _with_stamps(name, folder, rows)
    if not _is_of_other_jax(stamp)
    if not stamp or stamp['hash'] != run.program()
  }


def unchecked_runs(
  name: str, folder: pathlib.Path = records.FOLDER, rows: Collection[str] = ()
) -> dict[str, Run]:
  """Returns the runs that another JAX has hashed. They may or may not be stale."""
  return {
    key: run
    for key, run, stamp in _with_stamps(name, folder, rows)
    if _is_of_other_jax(stamp)
  }

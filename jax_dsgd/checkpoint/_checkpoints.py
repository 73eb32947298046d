"""The checkpoints of a run: saved, found again whole, and restored."""

from __future__ import annotations

import contextlib
import copy
import errno
import functools
import os
import pathlib
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import jax
import numpy as np

from jax_dsgd._internal import checks, leaves, paths
from jax_dsgd._internal.formats import stored, stored_nodes, stored_rounds
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.checkpoint import (
  _event_loops,
  _files,
  _migrate,
  _named,
  _resize,
  _wrapped,
)

# Seconds for checksums after an exception, such as that of a preempted run
_GRACE = 2


class Checkpoints:
  """The checkpoints of one run, in one directory, written by Orbax.

  Saving is asynchronous: the state may be donated to the next step as soon as
  `save` returns. A checkpoint counts only once it is committed, and a thread
  then writes its checksums. Use the object as a context manager, or call
  `close`.

  You may put files of your own into the folder of a step. They are not verified,
  and are removed with it.

  >>> import tempfile
  >>> state = {'x': jnp.arange(3.0), 'key': jax.random.key(7), 'none': None}
  >>> with Checkpoints(tempfile.mkdtemp()) as checkpoints:
  ...   checkpoints.save(10, state)
  ...   restored = checkpoints.restore(jax.eval_shape(lambda: state))
  >>> restored['x'].tolist()
  [0.0, 1.0, 2.0]
  """

  def __init__(
    self,
    directory: str | os.PathLike[str],
    *,
    keep: int | None = 2,
    keep_every: int | None = None,
    minutes: float | None = None,
    alone: bool = False,
  ):
    """Opens or creates the directory.

    Args:
      directory: a folder that all processes see, or `gs://bucket/folder`.
      keep: how many of the newest checkpoints stay in it; None for all.
      keep_every: checkpoints at multiples of this step stay for good, also in later runs.
      minutes: the age of the newest checkpoint at which `is_due` asks for another.
      alone: whether only this process uses it, with NumPy arrays.

    Raises:
      ValueError: some processes do not see the directory of process 0, its scheme
        is unknown, or Orbax cannot save under its name, as with `run[1]`.
    """
    # Orbax is slow to import, and only runs with checkpoints need it.
    import orbax.checkpoint as ocp

    if not paths.entries(paths.of(directory)):  # Else it may only be read.
      paths.require_storable(directory)
    _event_loops.drain_on_error()
    self._ocp = ocp
    self._keep = None if keep is None else checks.integer('keep', keep)
    if keep_every is not None:
      keep_every = checks.integer('keep_every', keep_every)
    if minutes is not None:
      minutes = checks.number('minutes', minutes, above=0)
    self._keep_every = keep_every
    self._minutes = minutes
    self._saving: int | None = None  # The step that may not be committed yet
    self._sealers: dict[int, _files.Sealer] = {}
    self._conditions: dict[int, int] = {}  # Of the steps that were checked
    self._directory = directory = paths.absolute(directory)
    self._target = directory  # The folder of the last save
    self._shared = jax.process_count() > 1 and not alone
    self._is_primary = not self._shared or jax.process_index() == 0
    self._options = options = ocp.CheckpointManagerOptions()
    # Despite its name, the callback runs just before the commit.
    options.async_options = ocp.options.AsyncOptions(
      post_finalization_callback=lambda: _files.require_manifest(self._target)
    )
    if paths.is_object_store(directory):
      # There is no atomic rename. Which steps count is up to `_files.condition`.
      options.atomicity_options = ocp.options.AtomicityOptions(
        mode=ocp.options.AtomicityMode.COMMIT_FILE,
        allow_legacy_atomic_rename=True,
      )
    if self._is_primary:
      _files.fill_empty_bucket(directory)
    if self._shared:
      _files.require_shared(directory)
    elif alone:
      paths.make_folder(directory)
      options.create = False
      index = jax.process_index()
      options.multiprocessing_options = ocp.options.MultiprocessingOptions(
        primary_host=index, active_processes={index}
      )
    self._steps = _files.steps(directory)  # Found here, or saved since
    policies = ocp.checkpoint_managers
    permanent = [x for x in self._steps if _files.is_marked(self._folder(x))]
    self._kept = [policies.LatestN(keep), policies.CustomSteps(permanent)]
    self._kept += [policies.EveryNSteps(keep_every)] if keep_every else []
    options.preservation_policy = policies.AnyPreservationPolicy(self._kept)
    options.save_decision_policy = policies.ContinuousCheckpointingPolicy(
      minimum_interval_secs=round(60 * (self._minutes or 0))
    )
    self._manager = _files.open_manager(directory, options)
    self._folders = _files.Folders(directory)

  def save(self, step: int, state: PyTree) -> None:
    """Saves a tree of arrays. It may have typed keys, None, empty containers and empty arrays.

    Python's numbers come back as arrays.

    Raises:
      ValueError: a step that is not after the newest checkpoint, also if another
        run has begun that one since.
      OSError: the disk is full. As saving is asynchronous, the next call of any
        method says so. Earlier checkpoints stay complete.
    """
    paths.require_storable(self._directory)
    newest = self.latest_step()
    if newest is not None and step <= newest:
      raise ValueError(
        f'step must be after the newest checkpoint in {self._directory}, of step {newest}, '
        f'got {step}'
      )
    if self._on_primary(self._folders.claim, step, 'saved'):
      raise ValueError(
        f'another run has saved step {step} or later in {self._directory}: start only one'
      )
    self._move_damaged_aside()
    # Orbax is about to remove the oldest, so they need no checksums any more.
    while self._keep and len(self._sealers) >= self._keep:
      self._finish(min(self._sealers), timeout=0)

    self._target = self._folder(step)
    items = self._ocp.args.Composite(
      state=self._ocp.args.StandardSave(_named.by_name(state)),
      leaves=self._ocp.args.JsonSave(_named.descriptions(state)),
    )
    mark = stored.stamp()
    if self.is_permanent(step):
      mark['permanent'] = True
    self._manager.failure = None
    with self._disk_errors(step):
      # Without `force`, Orbax may decide to skip a step.
      self._manager.save(step, args=items, force=True, custom_metadata=mark)
    self._saving = step
    if self._is_primary:
      wait = self._manager.wait_until_finished
      self._sealers[step] = _files.Sealer(wait, self._target)
      self._sealers[step].start()

  def is_permanent(self, step: int) -> bool:
    """Whether a step is a multiple of `keep_every`."""
    return self._keep_every is not None and step % self._keep_every == 0

  def keep_forever(self, step: int) -> None:
    """Marks a saved step, so that no later save or run deletes it.

    All processes must call it. Errors are as for `restore`.
    """
    self._readable(step)
    self._on_primary(_files.mark, step, 'marked')
    self._kept.append(self._ocp.checkpoint_managers.CustomSteps([step]))

  def is_due(self, step: int) -> bool:
    """Whether no checkpoint is younger than `minutes`, if set. All processes must call it."""
    return bool(self._minutes) and self._manager.should_save(step)

  def has_failed(self) -> bool:
    """Whether the last save has failed so far. All processes must call it.

    If so, it warns in place of the error, and the next `save` starts afresh. On several
    processes, threads of the failed save delay the exit until Orbax's timeout.
    """
    if (step := self._saving) is None:
      return False
    if error := self._manager.failure:
      warnings.warn(f'saving step {step} has failed: {error}', stacklevel=2)
    gather = multihost_utils.process_allgather if self._shared else np.array
    if not gather(np.array(error is not None)).any():
      return False
    self._saving = None
    self._sealers.pop(step, None)
    if self._is_primary:
      _files.remove_unfinished(self._folder(step))
    # Other processes may still wait at the barriers of that save, so take new ones.
    options = copy.copy(self._options.multiprocessing_options)
    options.barrier_sync_key_prefix = f'after_{step}'
    self._options.multiprocessing_options = options
    self._manager = _files.open_manager(self._directory, self._options)
    return True

  def latest_step(self) -> int | None:
    """Returns the step of the newest complete checkpoint, or None if there is none.

    A checkpoint whose files have changed since they were written does not
    count. A warning names it, and the next `save` moves it into the folder
    `damaged`.

    Raises:
      OSError: a checkpoint cannot be read. The call may be repeated.
      ValueError: there are checkpoints, and all are damaged.
    """
    self._wait_for_commit()
    for step in sorted(self._steps, reverse=True):
      if self._is_whole(step):
        return step
    if _files.Condition.DAMAGED in self._conditions.values():
      raise ValueError(
        f'all checkpoints in {self._directory} are damaged (steps {sorted(self._steps)}): '
        'restore one from a backup, or move them away to start from step 0'
      )
    return None

  def restore(
    self,
    like: PyTree,
    step: int | None = None,
    *,
    resize: bool = False,
    widen: bool = False,
  ) -> PyTree:
    """Returns the state of a step, in the structure, dtypes and shardings of `like`.

    Args:
      like: a tree of arrays or `jax.ShapeDtypeStruct`s. Its containers, None
        and empty arrays are used as they are.
      step: which checkpoint; None for the newest.
      resize: whether the checkpoint may have rows of another number of workers.
        They are resized, see `resize_workers`. Leaves without rows stay as they are.
      widen: whether 16-bit floats may be restored as float32.

    Raises:
      ValueError: no such checkpoint, a damaged one, or a leaf that is missing,
        unexpected, or of another shape or dtype. Values are never rounded.
      OSError: the checkpoint cannot be read.
    """
    step, marked = self._readable(step)
    saved = self._saved_leaves(step)
    like = current = _named.with_numbers(like, saved)
    places = []
    if marked.get('format', 0) < 6:
      like, places = stored_nodes.nearest_tree(like, saved)
    rows, count = _resize.changed_rows(like, saved) if resize else (set(), 0)
    target = _resize.with_rows(like, rows, count) if rows else like
    expected = _named.descriptions(target)
    found = _named.widened(saved, expected) if widen else saved
    version = marked.get('format')
    if found != expected and _migrate.applies(saved, expected, version):
      arrays = self._migrate(step, saved, target)
    else:
      arrays = self._read_into(step, found, target, rows, like, resize)
    if not marked:
      # These counters have changed their meaning, but not their shape.
      arrays = stored_rounds.upgrade(arrays, target)
    state = _named.into(target, arrays)
    state = _resize.resize_like(state, like, rows) if rows else state
    if like is current:
      return state
    return _migrate.in_todays_tree(state, like, places, current)

  def readers(
    self, step: int | None = None
  ) -> dict[str, Callable[[], np.ndarray]]:
    """Returns, by the name of each leaf, a function that reads only it to the host.

    Use it to restore parameters without the optimizer's state or the devices of
    the run. The functions outlive `close`. `step` and errors are as for `restore`.
    """
    step, _ = self._readable(step)
    folder = self._folder(step) / 'state'
    return {
      name: functools.partial(_named.read_leaf, folder, name)
      for name in self._saved_leaves(step)
    }

  def close(self, *, timeout: float | None = None) -> None:
    """Waits until everything is saved.

    Args:
      timeout: the seconds to wait for a checkpoint's checksums; None for no
        limit. One without checksums is restored without verification.
    """
    try:
      self._wait_for_commit()
    finally:
      self._folders.lock.close()
      for step in list(self._sealers):
        self._finish(step, timeout=timeout)
    self._manager.close()

  def __enter__(self) -> Checkpoints:
    return self

  def __exit__(self, *exception: object) -> None:
    self.close(timeout=_GRACE if any(exception) else None)

  def _readable(self, step: int | None) -> tuple[int, dict[str, Any]]:
    """Returns a step that can be restored, and the mark of its format."""
    self._wait_for_commit()
    step = self.latest_step() if step is None else step
    steps = list(self._manager.all_steps())
    if step is None or step not in steps:
      raise ValueError(
        f'there is no checkpoint of step {step} in {self._directory}: step must be one of '
        f'{steps}'
      )
    if not self._is_whole(step):
      raise ValueError(
        f'the checkpoint of step {step} in {self._directory} is damaged: restore another'
      )

    marked = _files.notes(self._folder(step))
    stored.require_known(self._folder(step), marked.get('format', 0))
    return step, marked

  def _saved_leaves(self, step: int) -> dict[str, str]:
    """Returns the dtype and shape of every leaf of a checkpoint, by name."""
    items = self._ocp.args.Composite(leaves=self._ocp.args.JsonRestore())
    return self._manager.restore(step, args=items)['leaves']

  def _read(self, step: int, targets: dict[str, Any]) -> dict[str, Any]:
    items = self._ocp.args.Composite(
      state=self._ocp.args.StandardRestore(targets)
    )
    return self._manager.restore(step, args=items)['state']

  def _read_into(
    self,
    step: int,
    saved: dict[str, str],
    target: PyTree,
    rows: set[str],
    like: PyTree,
    resize: bool,
  ) -> dict[str, Any]:
    """Returns the leaves of `target` by name. Its `rows` will be resized to those of `like`."""
    targets = _named.by_name(target)
    expected = _named.descriptions(target)
    # Under `wrap_optimizer`, a single worker has an anchor in place of offsets.
    both = jax.tree.leaves([leaves.only(x, rows) for x in (target, like)])
    optional = {}
    if any(x.shape[0] == 1 for x in both):
      optional = _wrapped.of_own_models(like, saved.keys() ^ expected.keys())
    # Compare the leaves first, so that errors name them.
    ignored = dict.fromkeys(optional, '')
    self._require_same_leaves(step, saved | ignored, expected | ignored)

    # Orbax would tie a leaf without a place to one device, or to the earlier mesh.
    places = {name: _named.placement(x) for name, x in targets.items()}
    has_mesh = any(x and x.num_devices > 1 for x in places.values())
    kinds = (jax.Array, jax.ShapeDtypeStruct) if rows else jax.Array
    free = {
      x for x in targets if not places[x] and isinstance(targets[x], kinds)
    }
    on_host = optional.keys() | (free if rows or has_mesh else set())
    if resize:
      on_host |= {x for x in targets if isinstance(targets[x], np.ndarray)}
    describe = self._ocp.utils.to_shape_dtype_struct
    shapes = {
      name: _named.on_host(x) if name in on_host else describe(targets[name])
      for name, x in saved.items()
    }
    arrays = self._read(step, shapes)
    for name in on_host & targets.keys():
      x = targets[name]
      x = x if isinstance(x, np.ndarray) else leaves.shape_of(x)
      value = arrays[name] if name in saved else np.zeros(x.shape, x.dtype)
      arrays[name] = _named.placed(value, x)

    offsets = {
      param: arrays[name]
      for name, (field, param) in optional.items()
      if name in saved and field == 'offsets'
    }
    if offsets:
      others = {name: arrays[name] for name in targets.keys() - rows}
      start = _wrapped.start_of_model(others, offsets)
      for name, (field, param) in optional.items():
        if field == 'anchor' and name not in saved:
          anchors = np.broadcast_to(others[start + param], arrays[name].shape)
          arrays[name] = _named.placed(anchors, arrays[name])
      for param, x in offsets.items():
        old = others[start + param]
        arrays[start + param] = (old + x.mean(0)).astype(old.dtype)
    return arrays

  def _migrate(
    self, step: int, saved: dict[str, str], like: PyTree
  ) -> dict[str, Any]:
    """Reads a checkpoint of an earlier format to the host, and returns today's leaves by name."""
    old = self._read(step, jax.tree.map(_named.on_host, saved))
    arrays = {name: np.array(old[name]) for name in saved}
    targets = _named.by_name(like)
    expected = _named.descriptions(jax.tree.map(leaves.words_like, targets))
    arrays = _migrate.upgrade(arrays, like, expected)
    self._require_same_leaves(step, _named.descriptions(arrays), expected)
    return jax.tree.map(_named.placed, arrays, targets)

  def _require_same_leaves(
    self, step: int, saved: dict[str, str], expected: dict[str, str]
  ) -> None:
    for name in sorted(saved.keys() | expected.keys()):
      found = saved.get(name, 'absent')
      right = expected.get(name, 'absent')
      if found != right:
        raise ValueError(
          f'checkpoint of step {step} in {self._directory}: leaf {name!r} must be '
          f'{right}, as in the state to restore, got {found}'
        )

  def _wait_for_commit(self) -> None:
    """Waits until the last save is committed."""
    if self._saving is None:
      return
    step = self._saving
    self._saving = None
    with self._disk_errors(step), self._folders.lock:
      self._manager.wait_until_finished()
    self._steps.add(step)
    self._conditions[step] = _files.Condition.WHOLE

  def _finish(self, step: int, *, timeout: float | None) -> None:
    """Ends the thread that writes the checksums of a step."""
    sealer = self._sealers.pop(step)
    sealer.finish(timeout)
    if sealer.hash_error is not None:
      warnings.warn(
        f'the checkpoint of step {step} is saved without checksums: {sealer.hash_error}',
        stacklevel=3,
      )

  @contextlib.contextmanager
  def _disk_errors(self, step: int) -> Iterator[None]:
    """Says in one line that the disk is full or fails, whichever package has noticed."""
    try:
      yield
    except Exception as error:
      # Orbax has already forgotten the steps that this save would have replaced.
      with contextlib.suppress(OSError):
        self._manager.reload()
      for number in (errno.ENOSPC, errno.EDQUOT, errno.EIO):
        if os.strerror(number) in str(error):
          raise OSError(
            number,
            f'{os.strerror(number)}: the checkpoint of step {step} is not saved, those before it '
            'are complete',
            str(self._directory),
          ) from error
      raise

  def _is_whole(self, step: int) -> bool:
    """Whether the files of a checkpoint are as they were written. Process 0 reads them."""
    # Another host may have committed it since.
    if self._conditions.get(step) in (None, _files.Condition.UNCOMMITTED):
      condition = self._on_primary(_files.condition, step, 'read')
      if condition == _files.Condition.DAMAGED:
        warnings.warn(
          f'the checkpoint of step {step} in {self._directory} is damaged, and not used',
          stacklevel=3,
        )
      self._conditions[step] = condition
    return self._conditions[step] == _files.Condition.WHOLE

  def _move_damaged_aside(self) -> None:
    """Frees the steps of damaged checkpoints, and keeps Orbax from deleting them."""
    # Orbax would also prune a numbered folder that is no checkpoint at all.
    for step in sorted(self._steps - self._conditions.keys()):
      if self._on_primary(_files.is_foreign, step, 'read'):
        self._is_whole(step)
    for step in [x for x in self._conditions if not self._is_whole(x)]:
      self._on_primary(_files.move_aside, step, 'moved aside')
      self._steps.discard(step)
      del self._conditions[step]
      self._manager.reload()

  def _on_primary(
    self, function: Callable[[pathlib.Path], int | None], step: int, verb: str
  ) -> int:
    """Calls a function of a step's folder on one process; all get its result or its OSError."""
    result = 0
    code = 0
    if self._is_primary:
      try:
        result = function(self._folder(step)) or 0
      except OSError as error:
        code = error.errno or errno.EIO
    if self._shared:
      outcome = np.array([result, code], np.int32)
      result, code = multihost_utils.broadcast_one_to_all(outcome).tolist()
    if code:
      raise OSError(
        code,
        f'{os.strerror(code)}: the checkpoint of step {step} cannot be {verb}, and is unchanged',
        str(self._directory),
      )
    return result

  def _folder(self, step: int) -> pathlib.Path:
    return self._directory / str(step)

"""The checkpoints of a run: saved, found again whole, and restored."""

from __future__ import annotations

import contextlib
import errno
import json
import os
import pathlib
import warnings
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from jax_dsgd import leaves
from jax_dsgd.checkpoint import _files, _resize
from jax_dsgd.leaves import PyTree


class Checkpoints:
  """The checkpoints of one run, in one directory, written by Orbax.

  Saving is asynchronous: the state may be donated to the next step as soon as
  `save` returns. A checkpoint gets its final name only when it is complete. Use
  the object as a context manager, or call `close`.

  You may put files of your own into the folder of a step. They are not verified,
  and are removed with it once it is no longer among the newest `keep`.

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
    keep: int = 2,
    alone: bool = False,
  ):
    """Opens or creates the directory.

    Args:
      directory: a folder that all processes see.
      keep: how many checkpoints stay in it.
      alone: whether only this process uses it, with NumPy arrays.

    Raises:
      ValueError: some processes do not see the directory of process 0.
    """
    # Orbax is slow to import, and only runs with checkpoints need it.
    import orbax.checkpoint as ocp

    self._ocp = ocp
    self._unsealed: int | None = None  # The last step without checksums
    self._whole: dict[int, bool] = {}  # By step, for those that were checked
    directory = os.path.abspath(directory)
    self._shared = jax.process_count() > 1 and not alone
    self._is_primary = not self._shared or jax.process_index() == 0
    options = ocp.CheckpointManagerOptions(max_to_keep=keep)
    if self._shared:
      _files.require_shared(directory)
    elif alone:
      os.makedirs(directory, exist_ok=True)
      options.create = False
      index = jax.process_index()
      options.multiprocessing_options = ocp.options.MultiprocessingOptions(
        primary_host=index, active_processes={index}
      )
    self._manager = ocp.CheckpointManager(directory, options=options)
    self._steps = _files.steps(directory)  # Found here, or saved since
    # It would ask JAX at which step to stop, by the same counter as
    # `processes.Watch`, which then would never be told.
    self._manager.reached_preemption = lambda step: False

  def save(self, step: int, state: PyTree) -> None:
    """Saves a tree of arrays. It may have typed keys, None, empty containers and empty arrays.

    Python's numbers come back as arrays.

    Raises:
      ValueError: a step that is not after the newest checkpoint.
      OSError: the disk is full. As saving is asynchronous, the next call of any
        method says so. Earlier checkpoints stay complete.
    """
    newest = self.latest_step()
    if newest is not None and step <= newest:
      raise ValueError(
        f'step must be after the newest checkpoint in {self._manager.directory}, of step {newest}, '
        f'got {step}'
      )
    self._move_damaged_aside()

    items = self._ocp.args.Composite(
      state=self._ocp.args.StandardSave(_by_name(state)),
      leaves=self._ocp.args.JsonSave(_descriptions(state)),
    )
    with self._disk_errors(step):
      self._manager.save(step, args=items)
    self._unsealed = step

  def latest_step(self) -> int | None:
    """Returns the step of the newest complete checkpoint, or None if there is none.

    A checkpoint whose files have changed since they were written does not
    count. A warning names it, and the next `save` moves it into the folder
    `damaged`.

    Raises:
      OSError: a checkpoint cannot be read. The call may be repeated.
      ValueError: there are checkpoints, and all are damaged.
    """
    self._seal()
    for step in sorted(self._steps, reverse=True):
      if self._is_whole(step):
        return step
    if self._steps:
      raise ValueError(
        f'all checkpoints in {self._manager.directory} are damaged (steps {sorted(self._steps)}): '
        'restore one from a backup, or move them away to start from step 0'
      )
    return None

  def restore(
    self, like: PyTree, step: int | None = None, *, resize: bool = False
  ) -> PyTree:
    """Returns the state of a step, in the structure, dtypes and shardings of `like`.

    Args:
      like: a tree of arrays or `jax.ShapeDtypeStruct`s. Its containers, None
        and empty arrays are used as they are.
      step: which checkpoint; None for the newest.
      resize: whether the checkpoint may have rows of another number of workers.
        They are resized, see `resize_workers`.

    Raises:
      ValueError: no such checkpoint, a damaged one, or a leaf that is missing,
        unexpected, or of another shape or dtype. Values are never cast.
      OSError: the checkpoint cannot be read.
    """
    self._seal()
    step = self.latest_step() if step is None else step
    steps = list(self._manager.all_steps())
    if step is None or step not in steps:
      raise ValueError(
        f'there is no checkpoint of step {step} in {self._manager.directory}: step must be one of '
        f'{steps}'
      )
    if not self._is_whole(step):
      raise ValueError(
        f'the checkpoint of step {step} in {self._manager.directory} is damaged: restore another'
      )

    saved = self._saved_leaves(step)
    rows = _row_count(saved.values())
    resized = resize and rows != _row_count(_descriptions(like).values())
    target = _resize.with_rows(like, rows) if resized else like
    # Compare the leaves first, so that errors name them.
    self._require_same_leaves(step, saved, _descriptions(target))
    state = self._restore(step, target)
    return _resize.resize_like(state, like) if resized else state

  def close(self) -> None:
    """Waits until everything is saved."""
    self._seal()
    self._manager.close()

  def __enter__(self) -> Checkpoints:
    return self

  def __exit__(self, *exception: object) -> None:
    self.close()

  def _saved_leaves(self, step: int) -> dict[str, str]:
    """Returns the dtype and shape of every leaf of a checkpoint, by name."""
    items = self._ocp.args.Composite(leaves=self._ocp.args.JsonRestore())
    return self._manager.restore(step, args=items)['leaves']

  def _restore(self, step: int, like: PyTree) -> PyTree:
    targets = jax.tree.map(
      self._ocp.utils.to_shape_dtype_struct, _by_name(like)
    )
    items = self._ocp.args.Composite(
      state=self._ocp.args.StandardRestore(targets)
    )
    restored = self._manager.restore(step, args=items)['state']

    def fill(path, x):
      if np.size(x):
        return restored[leaves.path_text(path)]
      return jnp.zeros(x.shape, x.dtype, device=getattr(x, 'sharding', None))

    return jax.tree_util.tree_map_with_path(fill, like)

  def _require_same_leaves(
    self, step: int, saved: dict[str, str], expected: dict[str, str]
  ) -> None:
    for name in sorted(saved.keys() | expected.keys()):
      found = saved.get(name, 'absent')
      right = expected.get(name, 'absent')
      if found != right:
        raise ValueError(
          f'checkpoint of step {step} in {self._manager.directory}: leaf {name!r} must be '
          f'{right}, as in the state to restore, got {found}'
        )

  def _seal(self) -> None:
    """Waits for the last checkpoint, and writes the checksums of its files beside them."""
    if self._unsealed is None:
      return
    step = self._unsealed
    self._unsealed = None
    with self._disk_errors(step):
      self._manager.wait_until_finished()
      if self._is_primary:
        folder = self._folder(step)
        new = folder / f'{_files.CHECKSUMS}.new'
        new.write_text(json.dumps(_files.checksums(folder), indent=1))
        new.replace(folder / _files.CHECKSUMS)
    self._steps.add(step)
    self._whole[step] = True

  @contextlib.contextmanager
  def _disk_errors(self, step: int) -> Iterator[None]:
    """Says in one line that the disk is full, whichever package has noticed."""
    try:
      yield
    except Exception as error:
      for number in (errno.ENOSPC, errno.EDQUOT):
        if os.strerror(number) in str(error):
          raise OSError(
            number,
            f'{os.strerror(number)}: the checkpoint of step {step} is not saved, those before it '
            'are complete',
            str(self._manager.directory),
          ) from error
      raise

  def _is_whole(self, step: int) -> bool:
    """Whether the files of a checkpoint are as they were written. Process 0 reads them."""
    if step not in self._whole:
      whole = self._on_primary(_files.is_unchanged, step, 'read')
      if not whole:
        warnings.warn(
          f'the checkpoint of step {step} in {self._manager.directory} is damaged, and not used',
          stacklevel=3,
        )
      self._whole[step] = whole
    return self._whole[step]

  def _move_damaged_aside(self) -> None:
    """Frees the steps of damaged checkpoints, and keeps Orbax from deleting them."""
    for step in [step for step, whole in self._whole.items() if not whole]:
      self._on_primary(_files.move_aside, step, 'moved aside')
      self._steps.discard(step)
      del self._whole[step]
      self._manager.reload()

  def _on_primary(
    self, function: Callable[[pathlib.Path], bool | None], step: int, verb: str
  ) -> bool:
    """Calls a function of a step's folder on one process; all get its result or its OSError."""
    result = False
    code = 0
    if self._is_primary:
      try:
        result = bool(function(self._folder(step)))
      except OSError as error:
        code = error.errno or errno.EIO
    if self._shared:
      outcome = np.array([result, code], np.int32)
      result, code = multihost_utils.broadcast_one_to_all(outcome).tolist()
    if code:
      raise OSError(
        code,
        f'{os.strerror(code)}: the checkpoint of step {step} cannot be {verb}, and is unchanged',
        str(self._manager.directory),
      )
    return bool(result)

  def _folder(self, step: int) -> pathlib.Path:
    return pathlib.Path(self._manager.directory) / str(step)


def _by_name(tree: PyTree) -> dict[str, Any]:
  """Returns the leaves by name, without empty arrays, which Orbax does not accept."""
  arrays: dict[str, Any] = {}
  for path, x in jax.tree_util.tree_leaves_with_path(tree):
    name = leaves.path_text(path)
    if name in arrays:
      raise ValueError(
        f'names of leaves must be different, got {name!r} twice: rename one leaf'
      )
    if np.size(x):
      arrays[name] = np.asarray(x) if np.isscalar(x) else x
  return arrays


def _descriptions(tree: PyTree) -> dict[str, str]:
  """Returns the dtype and shape of every leaf, by name."""
  return {
    name: f'{x.dtype}{list(x.shape)}' for name, x in _by_name(tree).items()
  }


def _row_count(descriptions: Iterable[str]) -> int:
  """Returns the leading size that all leaves have; 0 if they differ."""
  counts = {
    text.partition('[')[2].rstrip(']').split(',')[0] for text in descriptions
  }
  return int(counts.pop() or 0) if len(counts) == 1 else 0

"""The workdir of a run: its lock, config, inputs, checkpoints, metrics, figure and summary."""

from __future__ import annotations

import contextlib
import os
import secrets
import shlex
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import jax
from absl import logging

from jax_dsgd import checkpoint
from jax_dsgd._internal import paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.results import (
  cluster_files,
  inputs,
  metrics,
  progress,
  report,
  timeline,
  trackers,
  weights,
)
from jax_dsgd.trainer.tasks import sampling, traces
from jax_dsgd.trainer.tasks.task import Task

_CHECKPOINTS = ('checkpoints/STEP', 'checkpoints/damaged/')
_FIRST = (metrics.FORMAT, metrics.CONFIG, metrics.LINES)
_KEPT = 2  # checkpoints, by default
_FIGURE = 'report.png'
_SAMPLE = 'sample.txt'
_OF_ACTORS = (metrics.JOURNAL, 'measured_cluster.yaml', traces.FILE)


class Workdir:
  """The folder of one run. It refuses to replace a file that the run did not write.

  Call `finished`, `require_free`, and then within `locked`: `start` and `finish`.
  Nothing is written before `locked`.

  Attributes:
    path: a local folder, or a `gs://` URL.
    config: the config of the run, as it is stored.
    inputs: the record of what the config only names, which `start` stores too.
  """

  def __init__(self, path: str | os.PathLike[str], config: Mapping[str, Any]):
    self.path = os.fspath(path)
    self.config = config
    self.inputs: inputs.Record = {}
    self._id = secrets.token_hex(8)

  def finished(self) -> dict[str, Any] | None:
    """Returns the summary if the run is finished, else None.

    Raises:
      errors.ConfigError: the folder holds another run, or a foreign file with a
        name that every run needs; or its path does not allow checkpoints.
    """
    ownership.require_free(self.path, (*_FIRST, metrics.SUMMARY))
    summary = metrics.finished(self.path, self.config)
    if summary is None:
      with errors.config_errors('--workdir'):
        paths.require_storable(self.path)
    return summary

  def stored_config(self) -> dict[str, Any] | None:
    """Returns the config that the folder has now; None before the first `start`."""
    return metrics.read_config(self.path)

  def has_checkpoint(self) -> bool:
    """Whether the folder holds a run that has saved a step."""
    steps = paths.entries(os.path.join(self.path, 'checkpoints'))
    return any(map(str.isdecimal, steps)) and self.stored_config() is not None

  def has_journal(self) -> bool:
    """Whether the folder holds a run that a policy has scheduled on Ray."""
    return metrics.JOURNAL in paths.entries(self.path)

  def require_free(self, task: Task, *, traced: bool, replayed: bool) -> None:
    """Raises `errors.ConfigError` if the run would replace a foreign file.

    Args:
      task: the loss and its data.
      traced: whether the run has the trace of a simulated cluster.
      replayed: whether it simulates a parameter server.
    """
    names = [*self._from_the_start(), _FIGURE]
    if self.inputs:
      names.append(inputs.FILE)
    if isinstance(task.data, corpora.Corpus):
      names.append(weights.DESCRIPTION)
    if task.init_frozen and not self.config.get('pipelines'):
      names.append(f'{weights.FROZEN}/STEP')
    if cluster_files.path_of(self.config):
      names.append(cluster_files.COPY)
    if traced:
      names.append(traces.FILE)
    if replayed:
      names.append(f'{weights.REPLAYED}/STEP')
    if self.config.get('sample_tokens', True) and sampling.can_sample(task):
      names.append(_SAMPLE)
    ownership.require_free(self.path, names)

  @contextlib.contextmanager
  def locked(self) -> Iterator[None]:
    """Creates the folder, and makes this run its only writer.

    Where locks do not reach other hosts, the run that started last is the writer,
    and an earlier one ends before its next checkpoint.
    """
    with metrics.locked(self.path):
      ownership.begin(self.path, self._id)
      ownership.claim(self.path, *self._from_the_start())
      yield

  @contextlib.contextmanager
  def checkpoints(self) -> Iterator[tuple[checkpoint.Checkpoints, int]]:
    """Yields the checkpoints, and the step of the newest; 0 without any."""
    config = schema.completed(self.config)
    with checkpoint.Checkpoints(
      os.path.join(self.path, 'checkpoints'),
      keep=config['keep_checkpoints'] or _KEPT,
      keep_every=config['keep_every'],
      minutes=config['checkpoint_minutes'],
    ) as checkpoints:
      with errors.config_errors():
        start = checkpoints.latest_step() or 0
      if start > self.config['steps']:
        raise errors.ConfigError(
          f'config.steps must be >= {start}, the step that {self.path} is at, '
          f'got {self.config["steps"]}'
        )
      summary = metrics.load(os.path.join(self.path, metrics.SUMMARY)) or {}
      if summary.get('steps') == start < self.config['steps']:
        checkpoints.keep_forever(start)  # A finished run is extended.
      yield checkpoints, start

  def store_inputs(self, task: Task, frozen: PyTree) -> None:
    """Stores the description of a corpus, and the frozen leaves unless they are None."""
    if isinstance(task.data, corpora.Corpus) and jax.process_index() == 0:
      ownership.claim(self.path, weights.DESCRIPTION)
      task.data.save(os.path.join(self.path, weights.CORPUS))
    if frozen is not None:
      weights.save(self.path, weights.FROZEN, frozen)

  def require_same_text(self, data: datasets.Dataset) -> None:
    """Raises `errors.ConfigError` if a corpus has changed since the run began."""
    if not isinstance(data, corpora.Corpus):
      return
    before = corpus(self.path)
    if not before or before.fingerprint == data.fingerprint:
      return
    if not data.corrects(before):
      raise errors.ConfigError(
        f'config.dataset must have the text and the tokenizer that {self.path} was trained '
        'on; for new data, take another --workdir with '
        f'--config.initial_weights={shlex.quote(self.path)}'
      )
    logging.warning(
      'the release that began %s made wrong tokens of such files, so they cannot be compared; '
      'further steps get the right ones',
      self.path,
    )

  def frozen(self, task: Task) -> weights.Readers:
    """Returns the stored frozen leaves; raises `errors.ConfigError` if they are missing."""
    with errors.config_errors(self.path):
      frozen = weights.stored(self.path, weights.FROZEN)
      if task.init_frozen and not frozen:
        raise ValueError(
          f'the folder {weights.FROZEN!r} with the frozen leaves is missing'
        )
    return frozen

  def start(
    self,
    step: int,
    *,
    title: str,
    tracker: trackers.Tracker | None = None,
    trace: traces.Trace | None = None,
  ) -> metrics.Writer:
    """Stores the config, its cluster and a simulated trace, and opens the metrics after a step."""
    if self.inputs or inputs.FILE in paths.entries(self.path):
      ownership.claim(self.path, inputs.FILE)
      metrics.save(self.path, inputs.FILE, self.inputs)
    self._store_cluster()
    once = {name: False for name in schema.ONCE if name in self.config}
    metrics.save_config(self.path, {**self.config, **once})
    if trace is not None and jax.process_index() == 0:
      ownership.claim(self.path, traces.FILE)
      trace.save(os.path.join(self.path, traces.FILE))
    return metrics.Writer(
      self.path,
      start=step,
      steps=self.config['steps'],
      title=title,
      tracker=tracker,
      before_flush=self._require_writer,
    )

  def save_sample(self, text: str | None) -> None:
    """Writes and shows a text that the trained model generated, if there is one."""
    if text is not None and jax.process_index() == 0:
      progress.note(f'sample: {text!r}')
      self._require_writer()
      ownership.write_text(self.path, _SAMPLE, text)

  def finish(self, summary: Mapping[str, Any], *, timed: bool) -> None:
    """Writes the figure, and last the summary, which marks the run as finished.

    Args:
      summary: the metrics after the last step.
      timed: whether the figure shows the run's trace.
    """
    self._require_writer()
    if 'step' in summary:
      ownership.claim(self.path, _FIGURE)
      (timeline if timed else report).save_figure(self.path)
    ownership.claim(self.path, metrics.SUMMARY)
    metrics.save(self.path, metrics.SUMMARY, summary)

  def _store_cluster(self) -> None:
    path = cluster_files.path_of(self.config)
    if path and jax.process_index() == 0:
      if content := cluster_files.content(path, self.path):
        ownership.claim(self.path, cluster_files.COPY)
        copy = os.path.join(self.path, cluster_files.COPY)
        with paths.replacing(copy) as file:
          file.write(content)

  def _from_the_start(self) -> Iterable[str]:
    """Yields the names that are claimed at once, as others write these files."""
    yield from _FIRST
    yield from _CHECKPOINTS
    if schema.is_on_ray(self.config):
      yield from _OF_ACTORS
    if self.config.get('profile'):
      yield 'profile/'

  def _require_writer(self) -> None:
    if jax.process_index() == 0:
      found = ownership.manifest(self.path)
      if found and found.get('writer') != self._id:
        raise errors.ConfigError(
          f'--workdir={self.path}: another run has started in this folder, so this one ends'
        )


def corpus(workdir: str) -> corpora.Corpus | None:
  """Returns the corpus of a run, without examples; None if it had other data."""
  if ownership.is_foreign(workdir, weights.DESCRIPTION):
    return None
  return corpora.described(os.path.join(workdir, weights.CORPUS))


def tokenizer(workdir: str) -> str | None:
  """Returns the `tokenizer` of a data set that names the one of a run; None if it had none."""
  found = corpus(workdir)
  has_one = found and found.tokenizer
  return os.path.join(workdir, weights.DESCRIPTION) if has_one else None

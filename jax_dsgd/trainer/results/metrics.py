"""The files of a run: `config.json`, `metrics.jsonl`, TensorBoard events and `summary.json`.

The same workdir continues a run. `metrics.jsonl` then has every step once:
lines after the checkpoint from which the run continues are dropped. Its
`seconds` include `compile_seconds`, those in which JAX compiled.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import json
import math
import os
import shlex
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from absl import logging

from jax_dsgd._internal import checks, paths
from jax_dsgd._internal.formats import configs, modules, stored, stored_fields
from jax_dsgd._internal.unstable import multihost_utils
from jax_dsgd.trainer.config import engine_choice, errors, schema, trust
from jax_dsgd.trainer.results import cluster_files, progress, sinks, trackers

CONFIG = 'config.json'
JOURNAL = 'journal.npz'
LINES = 'metrics.jsonl'
SUMMARY = 'summary.json'
FORMAT = 'format.json'
_LOCK = 'lock'
_SHOWN = {
  'learning_rate': 'lr {:.3g}',
  'tokens_per_second': '{:,.0f} tokens/s',
  'mfu': 'MFU {:.1%}',
  'accuracy': 'accuracy {:.4f}',
  'perplexity': 'test perplexity {:.4g}',
  'gradient_norm': 'gradient norm {:.3g}',
  'max_attention_logit': 'max attention logit {:.3g}',
}
# What JAX reports after it lowered a function, and after XLA compiled it
_COMPILE_EVENTS = (
  '/jax/core/compile/jaxpr_to_mlir_module_duration',
  '/jax/core/compile/backend_compile_duration',
)


@contextlib.contextmanager
def locked(workdir: str) -> Iterator[None]:
  """Creates a workdir, and keeps other runs out of it until the end of the block.

  The operating system holds the lock, and releases it if the process dies.
  Buckets and some mounts have no locks.

  Raises:
    errors.ConfigError: another run writes to the workdir, or it is not a folder
      that this one can write to.
  """
  with contextlib.ExitStack() as stack:
    is_free = True
    with errors.config_errors(f'--workdir={workdir}'):
      paths.make_folder(workdir)
      if jax.process_index() == 0 and not paths.is_bucket(workdir):
        file = open(os.path.join(workdir, _LOCK), 'a', encoding='utf-8')
        stack.enter_context(file)
        try:
          fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
          is_free = False
        except OSError as error:
          if error.errno not in (errno.ENOSYS, errno.ENOLCK, errno.ENOTSUP):
            raise
          logging.warning(
            '%s cannot be locked: start no second run in it', workdir
          )
    if jax.process_count() > 1:  # All end with the same line.
      is_free = multihost_utils.broadcast_one_to_all(np.array(is_free))
    if not is_free:
      raise errors.TransientError(
        f'--workdir={workdir}: another run writes to this folder now; wait for it, or take another'
      )
    yield


def save_config(workdir: str, config: Mapping[str, Any]) -> None:
  """Writes the config of a run, the format of its workdir, and the library's version."""
  save(workdir, FORMAT, stored.stamp())
  save(workdir, CONFIG, configs.with_theta(config))


def read_config(workdir: str) -> dict[str, Any] | None:
  """Returns the config of a workdir in today's terms; None if it has none.

  Raises:
    errors.ConfigError: it cannot be read, or is of a later release.
  """
  with errors.config_errors():
    version = (load(os.path.join(workdir, FORMAT)) or {}).get('format', 0)
    stored.require_known(workdir, version)
    config = load(os.path.join(workdir, CONFIG))
  if config is None:
    return None
  config = configs.upgrade(config)
  if stored.has_optax_muon(config, version):
    config = configs.with_optax_muon(config)
  return trust.marked(stored_fields.without_ignored(config, paths.of(workdir)))


def finished(workdir: str, config: Mapping[str, Any]) -> dict[str, Any] | None:
  """Returns the summary of a run that is finished, else None. Only reads.

  Raises:
    errors.ConfigError: the workdir holds a run of another config. To continue a
      run, `steps` may differ, the workers and their runtime, and how often it
      logs, evaluates and saves.
  """
  saved = read_config(workdir)
  if saved is None:
    return None
  table = schema.FIELDS
  config = schema.completed(config)
  # A field that is newer than the workdir had its default there.
  defaults = {
    name: table[name].default for name in table.keys() & config.keys()
  }
  checkpoints = paths.entries(os.path.join(workdir, 'checkpoints'))
  ignored = dict.fromkeys(stored.ignored_fields(saved, bool(checkpoints)))
  old = _comparable(defaults | saved | ignored)
  new = _comparable(configs.with_theta(config) | ignored)
  if FORMAT not in paths.entries(workdir):
    old |= {name: new[name] for name in stored.table_options(old, new)}
  before, now = map(cluster_files.path_of, (saved, config))
  if before != now and cluster_files.has_moved(before, now, workdir):
    old['cluster.path'] = now
  may_change = [name for name, field in table.items() if field.may_change]
  if schema.is_on_ray(saved) or schema.is_on_ray(config):
    # A policy's state and a trace belong to their workers.
    are_sites = {
      engine_choice.engine_of(saved),
      engine_choice.engine_of(config),
    } == {'sites'}
    fixed = ('runtime',) if are_sites else ('runtime', 'workers')
    may_change = [x for x in may_change if x not in fixed]
  summary = load(os.path.join(workdir, SUMMARY))
  others = sorted(x for x in old | new if x.split('.')[0] not in may_change)
  # A user who has moved the last checkpoints away goes back to an earlier one.
  last = max((int(x) for x in checkpoints if x.isdecimal()), default=math.inf)
  # Under a policy on Ray, which has a journal, checkpoints count events.
  goes_back = last < config['steps'] and JOURNAL not in paths.entries(workdir)
  if summary and summary['steps'] == config['steps'] and not goes_back:
    fixed = [x for x in may_change if x not in schema.ONCE + schema.KEEPING]
    _require_same(workdir, old, new, [*fixed, *others])
    return stored.upgrade_metrics(summary)
  if new.get('new_schedule'):
    others = [x for x in others if not _is_adjustable(x, old, new)]
  if new.get('new_batch'):
    others.remove('batch_size')
  _require_same(workdir, old, new, others)
  return None


def _is_adjustable(
  field: str, old: Mapping[str, Any], new: Mapping[str, Any]
) -> bool:
  """Whether a field is of a learning rate that keeps its state: only a schedule has a count."""
  start, rate, _ = f'{field}.'.partition('.learning_rate.')
  constant = start + rate[:-1]
  return bool(rate) and (constant in old) == (constant in new)


def _comparable(config: Mapping[str, Any]) -> dict[str, Any]:
  """Returns the dotted fields as JSON stores them, with today's paths of moved functions."""
  return {
    field: modules.current_name(value) if field.endswith('.name') else value
    for field, value in _flatten(json.loads(json.dumps(config)))
  }


def _require_same(
  workdir: str,
  old: Mapping[str, Any],
  new: Mapping[str, Any],
  fields: Sequence[str],
) -> None:
  """Refuses a config that differs in these fields from the run in a workdir."""
  for field in fields:
    before = old.get(field, _UNSET)
    after = new.get(field, _UNSET)
    if before == after:
      continue
    reason = ''
    remedy = 'take another --workdir'
    steps = (old['steps'], new['steps'])
    if _is_adjustable(field, old, new):
      remedy = f'{remedy}, or train further with --config.new_schedule'
    elif field == 'batch_size' and new.get('runtime') != 'ray':
      remedy += ', or train further with --config.new_batch'
    elif 'learning_rate' in field.split('.'):
      remedy += f' with --config.initial_weights={shlex.quote(workdir)}'
    elif field.startswith('algorithm.') and new.get('runtime') != 'ray':
      remedy += (
        f', which --config.start_from={shlex.quote(workdir)} starts at its step'
      )
    if field != 'steps' and (before, after) == steps:
      # The user changed the steps, and a schedule follows them.
      reason = f', since config.{field} follows it'
      field = 'steps'
    raise errors.ConfigError(
      f'config.{field} must be {_describe(before)} as in the run that {workdir} '
      f'holds{reason}, got {_describe(after)}; or {remedy}'
    )


def read(workdir: str) -> list[dict[str, Any]]:
  """Returns the lines of a run so far, without a last line that was cut off."""
  lines = []
  try:
    with (paths.of(workdir) / LINES).open('rb') as file:
      for text in file:
        lines.append(stored.upgrade_metrics(json.loads(text)))
  except (FileNotFoundError, RecursionError, json.JSONDecodeError):
    pass
  return lines


def save(workdir: str, name: str, value: Any) -> None:
  """Writes a JSON file completely or not at all, from the first process."""
  if jax.process_index() == 0:
    text = json.dumps(value, indent=2)
    paths.write_text(os.path.join(workdir, name), text + '\n')


class Writer:
  """Writes lines and events, and shows the progress: a bar on a terminal, else log lines.

  Args:
    workdir: the folder of the run.
    start: the step from which the run continues; later lines are dropped.
    steps: the last step of the run.
    title: describes the run; printed with the bytes per step once these are
      known.
    tracker: also gets the metrics.
    before_flush: is called before each checkpoint, which it prevents by raising.

  Attributes:
    last: the metrics of the last log step, on every process.
  """

  def __init__(
    self,
    workdir: str,
    *,
    start: int,
    steps: int,
    title: str,
    tracker: trackers.Tracker | None = None,
    before_flush: Callable[[], None] | None = None,
  ):
    lines = [line for line in read(workdir) if line['step'] <= start]
    self.workdir = workdir
    self._start = start
    self._steps = steps
    self._title = title
    self._before_flush = before_flush

    # The last line, and the time when the run began; a continued run adds its
    # earlier seconds.
    self._last_step = start
    self.last = last = lines[-1] if lines else {}
    self._earlier_seconds = last.get('seconds', 0.0)
    self._compile_seconds = last.get('compile_seconds', 0.0)
    self._last_bytes = last.get('bytes_on_link', 0.0)
    self._start_time = time.monotonic()
    self._earlier_compile_seconds = self._compile_seconds

    self._tracker = tracker or trackers.Tracker()
    self._sink = None
    self._progress = None
    if jax.process_index() == 0:
      self._open(workdir, lines)

  def _open(self, workdir: str, lines: list[dict[str, Any]]) -> None:
    with errors.config_errors('config.tracker'):
      self._tracker.start(workdir, read_config(workdir) or {}, self._start)
    self._sink = sinks.Sink(paths.of(workdir) / LINES, lines, start=self._start)
    self._progress = progress.Run(self._start, self._steps)

  def __enter__(self) -> Writer:
    jax.monitoring.register_event_duration_secs_listener(self._add_compilation)
    return self

  def __exit__(self, *exception: object) -> None:
    jax.monitoring.unregister_event_duration_listener(self._add_compilation)
    with contextlib.ExitStack() as stack:
      tracker = self._sink and self._tracker
      for resource in filter(None, (tracker, self._progress, self._sink)):
        stack.callback(resource.close)

  def _add_compilation(
    self, event: str, duration_secs: float, **kwargs: Any
  ) -> None:
    if event in _COMPILE_EVENTS:
      self._compile_seconds += duration_secs

  def describe(self, text: str) -> None:
    """Adds to the title what is known only once the run has begun."""
    self._title = f'{self._title}, {text}'

  def write(self, step: int, values: Mapping[str, float]) -> None:
    """Writes one line. Numbers that are not finite become null, since JSON cannot express them."""
    if (
      self._last_bytes is None
    ):  # The run began before link bytes were counted.
      values = {**values, 'bytes_on_link': math.nan}
    seconds = self._earlier_seconds + time.monotonic() - self._start_time
    line = {
      'step': step,
      'seconds': seconds,
      'compile_seconds': self._compile_seconds,
      **values,
    }
    self.last = {
      name: value if math.isfinite(value) else None
      for name, value in line.items()
    }
    if self._sink is not None:
      finite = {name: x for name, x in values.items() if math.isfinite(x)}
      self._sink.add(self.last, finite)
      self._tracker.log(step, finite)
    if self._progress is not None:
      self._show(self._progress, step, values)

  def flush(self) -> None:
    """Makes all lines durable. Call it before a checkpoint is saved."""
    if self._before_flush is not None:
      self._before_flush()
    if self._sink is not None:
      self._sink.flush()
      self._tracker.flush()

  def _show(
    self, shown: progress.Run, step: int, values: Mapping[str, float]
  ) -> None:
    if self._last_step == self._start:
      sent = values['bytes_on_link'] - (self._last_bytes or 0)
      rate = quantity(sent / (step - self._start))
      # Local steps may not have sent anything yet.
      traffic = f', {rate}B on a link per step{modeled(values)}' if sent else ''
      shown.note(f'{self._title}{traffic}')
    # Compilation says nothing about the speed.
    seconds = time.monotonic() - self._start_time
    seconds -= self._compile_seconds - self._earlier_compile_seconds
    speed = (step - self._start) / max(seconds, 1e-9)
    remaining = (self._steps - step) / speed

    others = ''.join(
      '  ' + form.format(values[name])
      for name, form in _SHOWN.items()
      if name in values
    )
    if not shown.advance(step, values['loss'], others):
      logging.info(
        'step %d/%d  loss %.4g%s  %sB on a link%s  %.3g steps/s  %s left',
        step,
        self._steps,
        values['loss'],
        others,
        quantity(values['bytes_on_link']),
        modeled(values),
        speed,
        _duration(remaining),
      )
    self._last_step = step


def modeled(line: Mapping[str, Any]) -> str:
  """Returns the note that follows the bytes of a line, see `ledger.is_modeled`."""
  return ' (modeled)' if line.get('bytes_modeled') else ''


def quantity(value: float | None) -> str:
  """Formats a number with its decimal prefix, to three digits.

  >>> quantity(0), quantity(38440), quantity(1.5e9)
  ('0 ', '38.4 k', '1.5 G')
  """
  if value is None or math.isnan(value):
    return '? '
  power = min(int(math.log10(abs(value)) // 3), 4) if abs(value) >= 1 else 0
  return f'{value / 1000**power:.3g} {["", "k", "M", "G", "T"][power]}'


def _duration(seconds: float) -> str:
  """Formats a time in hours and minutes, or in seconds if it is short."""
  hours, minutes = divmod(round(seconds / 60), 60)
  return f'{hours} h {minutes} min' if seconds >= 600 else f'{seconds:.0f} s'


_UNSET = object()


def _describe(value: Any) -> str:
  return 'unset' if value is _UNSET else repr(value)


def load(path: str) -> dict[str, Any] | None:
  """Returns the object in a JSON file; None if there is no such file."""
  try:
    content = paths.of(path).read_bytes()
  except (FileNotFoundError, NotADirectoryError):
    return None
  try:
    return checks.json_object(path, content)
  except ValueError as error:
    raise errors.ConfigError(f'{error}; take another --workdir') from error


def _flatten(
  tree: Mapping[str, Any], prefix: str = ''
) -> Iterator[tuple[str, Any]]:
  """Yields the dotted names of a nested dict with their values."""
  for key, value in tree.items():
    if isinstance(value, dict):
      yield from _flatten(value, f'{prefix}{key}.')
    else:
      yield f'{prefix}{key}', value

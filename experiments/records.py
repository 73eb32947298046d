"""Result files: one table per file in experiments/results, with how it was made.

  records.write(
    'digits',
    command='python -m experiments.rerun digits',
    kind='measured',
    seeds=[0, 1, 2],
    columns=[records.Column('run'), records.Column('accuracy', '%', '.1f')],
    rows=[['topk', [97.2, 98.1, 97.8]]],
  )

A cell is text, a number, None, or a list with one number per seed.
`python -m experiments.tables` writes the tables into the pages.
"""

from __future__ import annotations

import dataclasses
import importlib.metadata
import json
import math
import os
import pathlib
import platform
import re
import statistics
import subprocess
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax_dsgd

ROOT = pathlib.Path(__file__).resolve().parent.parent
FOLDER = ROOT / 'experiments' / 'results'
# What the figures of a table can be, and the words of its caption.
KINDS = {
  'measured': 'measured',
  'simulated': 'simulated',
  'compiled': "a compiler's estimate",
  'computed': 'computed from a formula',
}
DIGITS = 6  # significant digits of a stored float; integers are exact


class Column(NamedTuple):
  """The head of a column. A number is shown as `format(scale * number, format)`."""

  title: str
  unit: str = ''
  format: str = 'g'
  scale: float = 1


@dataclasses.dataclass(frozen=True, kw_only=True)
class Record:
  """A table and its origin.

  Attributes:
    command: what reruns the experiment.
    kind: a key of `KINDS`, or several joined by '+', as in 'measured+simulated'.
    release: the version of the library that ran, which names the next release.
    seeds: those of the runs; empty if nothing is random.
    commit: the commit that ran.
    modified: whether the source differed from that commit.
    copied: the table was copied from the text of `commit`, and not rerun.
    hardware: 'cpu' and, where known, 'cores' and 'jax'; also the kind of the 'gpu' and the
      number of 'gpus', if any ran.
    note: a sentence that opens the caption.
    columns: the heads.
    rows: one cell per column.
    curves: for figures, by label: lists of equal length by name, as in
      `{'topk': {'step': [...], 'loss': [...]}}`.
    data: whatever else the experiment keeps.
    programs: a stamp for each run of one of the methods: the 'hash' of its
      program, its 'cpu_seconds', and its 'jax' and 'release', which default to
      those of the record; see `experiments.programs`.
  """

  command: str
  kind: str
  release: str = ''
  seeds: Sequence[int] = ()
  commit: str
  modified: bool = False
  copied: bool = False
  hardware: Mapping[str, Any]
  note: str = ''
  columns: Sequence[Column]
  rows: Sequence[Sequence[Any]]
  curves: Mapping[str, Mapping[str, Sequence[Any]]] = dataclasses.field(
    default_factory=dict
  )
  data: Mapping[str, Any] = dataclasses.field(default_factory=dict)
  programs: Mapping[str, Any] = dataclasses.field(default_factory=dict)

  @property
  def origin(self) -> dict[str, Any]:
    """The fields that `origin` returned when the table was measured."""
    fields = 'release', 'commit', 'modified', 'hardware'
    return {x: getattr(self, x) for x in fields}

  def cell(self, row: str, column: str) -> Any:
    """Returns a cell by the first cell of its row and the title of its column."""
    titles = [x.title for x in self.columns]
    return {x[0]: x for x in self.rows}[row][titles.index(column)]


def write(name: str, *, folder: pathlib.Path = FOLDER, **fields: Any) -> Record:
  """Writes a result file atomically.

  Args:
    name: of the file, without '.json'. The page of the config CONFIG shows the
      results CONFIG and CONFIG-ANYTHING.
    folder: where to write.
    **fields: those of `Record`; NumPy and JAX values are accepted. `release`,
      `commit`, `modified` and `hardware` default to the present ones. With
      `copied=True`, `commit` and `hardware` are required.

  Returns:
    The record as `read` returns it.

  Raises:
    ValueError: the record is malformed.
  """
  if not re.fullmatch(r'[a-z0-9_-]+', name):
    raise ValueError(f'a result name must match [a-z0-9_-]+, got {name!r}')
  if not fields.get('copied'):
    fields = {**origin(), **fields}
  record = _parse(name, _plain(fields))
  folder.mkdir(parents=True, exist_ok=True)
  partial = folder / f'.{name}.{os.getpid()}'
  partial.write_text(_text(record), encoding='utf-8')
  partial.replace(folder / f'{name}.json')
  return record


def read(name: str, folder: pathlib.Path = FOLDER) -> Record:
  """Reads a result file, and raises `ValueError` if it is missing or malformed."""
  try:
    fields = json.loads((folder / f'{name}.json').read_text(encoding='utf-8'))
  except (OSError, ValueError) as error:
    raise ValueError(f'result {name}: {error}') from None
  return _parse(name, fields)


def exists(name: str, folder: pathlib.Path = FOLDER) -> bool:
  """Whether a result is stored."""
  return (folder / f'{name}.json').exists()


def names(folder: pathlib.Path = FOLDER) -> list[str]:
  """Returns the names of all results."""
  return sorted(file.stem for file in folder.glob('*.json'))


def mean_and_std(cell: Any) -> tuple[float, float]:
  """Returns the mean and the sample standard deviation of a numeric cell."""
  values = [float(x) for x in cell] if isinstance(cell, list) else [cell]
  if len(values) == 1:
    return values[0], 0.0
  if not all(map(math.isfinite, values)):
    return sum(values) / len(values), math.nan
  return statistics.fmean(values), statistics.stdev(values)


def origin() -> dict[str, Any]:
  """Returns the present `release`, `commit`, `modified` and `hardware`."""
  source = ['jax_dsgd', 'configs', 'experiments']
  outputs = [':!experiments/results', ':!experiments/figures', ':!*.md']
  return {
    'release': jax_dsgd.__version__,
    'commit': _git('rev-parse', '--short=7', 'HEAD') or 'unknown',
    'modified': bool(_git('status', '--porcelain', '--', *source, *outputs)),
    'hardware': _hardware(),
  }


def _git(*arguments: str) -> str:
  """Returns the output of git, or '' outside a repository."""
  command = ['git', '--no-optional-locks', '-C', str(ROOT), *arguments]
  try:
    done = subprocess.run(command, capture_output=True, text=True, check=False)
  except OSError:
    return ''
  return done.stdout.strip()


def _hardware() -> dict[str, Any]:
  """Returns the CPU model, the cores that this process may use, and JAX's version."""
  info = pathlib.Path('/proc/cpuinfo')
  text = info.read_text() if info.exists() else ''
  model = re.search(r'model name\s*: (.*)', text)
  affinity = getattr(os, 'sched_getaffinity', None)
  cpu = model[1] if model else platform.machine()
  return {
    'cpu': ' '.join(re.sub(r'\((R|TM)\)|Processor|CPU', '', cpu).split()),
    'cores': len(affinity(0)) if affinity else os.cpu_count(),
    'jax': importlib.metadata.version('jax'),
  }


def _plain(value: Any) -> Any:
  """Returns JSON values with few digits. 'nan' and 'inf' become text, as JSON has none."""
  if hasattr(value, 'tolist'):
    value = value.tolist()
  if isinstance(value, Mapping):
    return {str(key): _plain(x) for key, x in value.items()}
  if isinstance(value, list | tuple | range):
    return [_plain(x) for x in value]
  if isinstance(value, float) and not math.isfinite(value):
    return str(value)
  if isinstance(value, float) and not value.is_integer():
    return float(f'{value:.{DIGITS}g}')
  return value


def _is_number(value: Any) -> bool:
  return type(value) in (int, float) or value in ('nan', 'inf', '-inf')


def _parse(name: str, fields: Any) -> Record:
  """Returns the record of JSON values, checked."""
  try:
    record = Record(**fields)
    columns = [Column(*column) for column in record.columns]
    record = dataclasses.replace(record, columns=columns)
    _check(record)
  except (TypeError, ValueError, AttributeError) as error:
    raise ValueError(f'result {name}: {error}') from None
  return record


def _check(record: Record) -> None:
  """Raises `ValueError` for the first thing that is wrong with a record."""
  if not set(record.kind.split('+')) <= KINDS.keys():
    raise ValueError(f'kind must be of {list(KINDS)}, got {record.kind!r}')
  if not (record.command and record.commit and record.hardware.get('cpu')):
    raise ValueError("command, commit and hardware['cpu'] must not be empty")
  if not (record.columns and record.rows):
    raise ValueError('columns and rows must not be empty')
  for column in record.columns:
    format(1.0 * column.scale, column.format)
  for row in record.rows:
    if len(row) != len(record.columns):
      raise ValueError(f'a row must have {len(record.columns)} cells: {row}')
    for cell in row:
      _check_cell(cell, record)
  for label, curve in record.curves.items():
    if len({len(values) for values in curve.values()}) != 1:
      raise ValueError(f'the lists of curve {label!r} must have one length')


def _check_cell(cell: Any, record: Record) -> None:
  if isinstance(cell, list):
    per_seed = cell and len(cell) == len(record.seeds)
    if not (per_seed and all(map(_is_number, cell))):
      raise ValueError(f'a list must hold one number per seed, got {cell}')
  elif not (cell is None or isinstance(cell, str) or _is_number(cell)):
    raise ValueError(f'a cell must be text, a number or a list, got {cell!r}')


def _text(record: Record) -> str:
  """Returns JSON with one line per field, row, curve and entry of `data`."""

  def dump(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(',', ':'))

  entries = []
  for key, value in vars(record).items():
    text = dump(value)
    if key == 'rows':
      text = '[\n' + ',\n'.join(f'  {dump(row)}' for row in value) + '\n]'
    elif key in ('curves', 'data', 'programs') and value:
      lines = (f'  {dump(label)}: {dump(x)}' for label, x in value.items())
      text = '{\n' + ',\n'.join(lines) + '\n}'
    entries.append(f'"{key}": {text}')
  return '{\n' + ',\n'.join(entries) + '\n}\n'

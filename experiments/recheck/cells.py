"""A cell of a stored table, the function that measures it anew, and their comparison."""

from __future__ import annotations

import importlib
import os
import pathlib
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from experiments import records, tables

# Takes the stored result and an empty folder. Returns what the cell would hold,
# before the column's scale, and for the first seed if the cell has several.
Measure = Callable[[records.Record, pathlib.Path], Any]

_MODULES = ('benchmarks', 'boards', 'compiled', 'configs', 'papers', 'sites')
_CELLS: dict[str, Cell] = {}


class UnavailableError(Exception):
  """This machine lacks something that a measurement needs."""


class Cell(NamedTuple):
  """A cell that stands for its table.

  Attributes:
    row: the first cell of its row, or a tuple of the first few.
    column: the title of its column.
    measure: a `Measure`. It imports its experiment itself, since experiments set
      flags and device counts that conflict.
    within: the absolute noise of a figure that has no seeds to show it.
    factor: the relative noise of a time, or of a ratio of times.
  """

  row: Any
  column: str
  measure: Measure
  within: float = 0
  factor: float = 1

  def read(self, record: records.Record) -> tuple[Any, records.Column]:
    """Returns the stored cell and its column."""
    row = record.rows[row_index(record.rows, self.row)]
    index = [x.title for x in record.columns].index(self.column)
    return row[index], record.columns[index]

  def compare(self, record: records.Record, new: Any) -> tuple[bool, str]:
    """Returns whether a new value confirms the stored one, and a line that shows both.

    A number may differ by two standard deviations of the seeds, by the cell's
    noise, or by one unit of the last digit shown. Integers and words must be equal.
    """
    stored, column = self.read(record)
    std = records.mean_and_std(stored)[1] if isinstance(stored, list) else 0
    old = stored[0] if isinstance(stored, list) else stored
    new = new if isinstance(new, str) else float(new)
    texts = [tables.cell_text(x, column) for x in (old, new)]
    line = f'{self.row}, {self.column}: stored {texts[0]}, got {texts[1]}'
    if isinstance(new, str):
      return new == old, line

    # Text may hold a number or a range, as in '+0.011' or '0.82 to 1.10'.
    shown = re.findall(r'-?[\d,]*\.?\d+(?:e-?\d+)?', texts[0])
    ends = [old]
    if isinstance(old, str):
      ends = [float(x.replace(',', '')) for x in shown]
    rounding = 0 if isinstance(old, int) else _last_digit(shown[0], column)
    slack = max(2 * std, self.within, rounding)
    low, high = min(ends) / self.factor, max(ends) * self.factor
    return low - slack <= new <= high + slack, line


def row_index(rows: Sequence[Sequence[Any]], row: Any) -> int:
  """Returns the position of the one row that `row` names, as in `Cell`."""
  key = list(row) if isinstance(row, tuple) else [row]
  (index,) = (i for i, x in enumerate(rows) if list(x[: len(key)]) == key)
  return index


def by_title(row: Mapping[Any, Any], title: str) -> Any:
  """Returns a cell of a `reporting.Row` by the title of its column.

  >>> by_title({'run': 'a', records.Column('loss'): 2.5}, 'loss')
  2.5
  """
  cells = {x if isinstance(x, str) else x.title: y for x, y in row.items()}
  return cells[title]


def _last_digit(text: str, column: records.Column) -> float:
  """Returns one unit of a number's last digit, before the column's scale.

  >>> _last_digit('97.2', records.Column('accuracy', '%', '.1f', 100))
  0.001
  """
  mantissa, _, exponent = text.partition('e')
  decimals = len(mantissa.partition('.')[2]) - int(exponent or 0)
  scale = 100 if column.format.endswith('%') else column.scale
  return 10.0**-decimals / scale


def cell(
  name: str, row: Any, column: str, *, within: float = 0, factor: float = 1
) -> Callable[[Measure], Measure]:
  """Returns a decorator that makes a `Measure` the `Cell` of the result `name`."""

  def register(measure: Measure) -> Measure:
    _CELLS[name] = Cell(row, column, measure, within, factor)
    return measure

  return register


def load_all() -> dict[str, Cell]:
  """Returns the cell of each result."""
  for module in _MODULES:
    importlib.import_module(f'{__package__}.{module}')
  return dict(sorted(_CELLS.items()))


def require(condition: Any, what: str) -> None:
  """Raises `UnavailableError` unless the condition holds."""
  if not condition:
    raise UnavailableError(f'needs {what}')


def data(name: str) -> pathlib.Path:
  """Returns a file or folder in the folder of `--data`."""
  folder = os.environ.get('JAX_DSGD_DATA')
  path = pathlib.Path(folder or '', name)
  require(folder and path.exists(), f'{name} in the folder of --data')
  return path


def environment(name: str) -> pathlib.Path:
  """Returns the folder of an environment that `make` builds, such as '.venv-torch'."""
  folder = records.ROOT / name
  require((folder / 'installed').exists(), f'`make {name}/installed`')
  return folder

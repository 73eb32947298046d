"""Prints the tables of benchmarks and, with `--record`, stores them in experiments/results.

`--record` is accepted only with the flags of the stored result, so that a run at
other sizes cannot replace it.
"""

from __future__ import annotations

import dataclasses
import sys
import textwrap
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from typing import Any

from absl import flags

from experiments import programs, records, tables
from experiments.records import Column
from jax_dsgd.trainer.results import report

# The cells of a row by their `Column`; a title alone heads a column of text.
Row = Mapping[Any, Any]
Main = Callable[[Any], None]
_TERMINAL_WIDTH = 100


class Detail(Column):
  """A column that the terminal shows, and the pages do not. It is stored in `data`."""


@dataclasses.dataclass(frozen=True)
class Table:
  """What a benchmark has measured; see `records.Record`.

  `command` is what follows `python -m experiments.benchmarks.`, without `--record`.
  """

  name: str
  command: str
  rows: Sequence[Row]
  kind: str = 'measured'
  seeds: Sequence[int] = ()
  note: str = ''

  @property
  def columns(self) -> list[Column]:
    """The columns, with the details."""
    return [Column(x) if isinstance(x, str) else x for x in self.rows[0]]

  def text(self) -> str:
    """Returns the note and the aligned table, with wrapped titles if it is too wide."""
    lines = []
    for row in self.rows:
      line = {}
      for column, cell in zip(self.columns, row.values(), strict=True):
        unit = f' ({column.unit})' if column.unit else ''
        line[column.title + unit] = tables.cell_text(cell, column)
      lines.append(line)
    table = report.align(lines)
    if table.index('\n') > _TERMINAL_WIDTH:
      table = report.align(
        [{textwrap.fill(k, 12): v for k, v in x.items()} for x in lines]
      )
    return f'{self.note}\n{table}' if self.note else table

  def fields(self) -> dict[str, Any]:
    """Returns the arguments of `records.write`."""
    rows = [
      [cell for key, cell in row.items() if not isinstance(key, Detail)]
      for row in self.rows
    ]
    details = [x for x in self.columns if isinstance(x, Detail)]
    return {
      'command': f'python -m experiments.benchmarks.{self.command} --record',
      'kind': self.kind,
      'seeds': self.seeds,
      'note': self.note,
      'columns': [x for x in self.columns if not isinstance(x, Detail)],
      'rows': rows,
      'data': {
        f'{x.title} {x.unit}'.strip(): [row[x] for row in self.rows]
        for x in details
      },
    }

  def record(self) -> records.Record:
    """Returns the record without writing it."""
    return records.Record(**self.fields(), **records.origin())

  def show(self, **changes: Any) -> None:
    """Prints the table, and with `--record` writes its file, with these other fields."""
    print(f'{self.text()}\n', flush=True)
    if is_recording():
      stamps = programs.stamps_of_today(self.name, self.record())
      fields = self.fields() | {'programs': stamps} | changes
      records.write(self.name, folder=records.FOLDER, **fields)


def span(values: Iterable[float], spec: str = '.2f') -> str:
  """Returns the range of some numbers as text.

  >>> span([1.5, 1.0]), span([2.0])
  ('1.00 to 1.50', '2.00')
  """
  ordered = sorted(values)
  ends = (format(ordered[0], spec), format(ordered[-1], spec))
  return ' to '.join(dict.fromkeys(ends))


def is_recording() -> bool:
  """Whether the command line has `--record`."""
  return 'record' in flags.FLAGS and bool(flags.FLAGS.record)


def require(condition: Any, what: str) -> None:
  """Ends a run with `--record` in one line, unless the condition holds."""
  if is_recording() and not condition:
    sys.exit(f'error: --record needs {what}')


def recordable(main: Main, *, free: Collection[str] = ()) -> Main:
  """Defines `--record`, with which all flags but the `free` ones must have their defaults."""
  flags.DEFINE_bool(
    'record',
    False,
    'Write the tables to experiments/results.',
    flags.FLAGS,
    module_name=sys.argv[0],
  )

  def checked(argv):
    for flag in flags.FLAGS.get_flags_for_module(sys.argv[0]):
      if flag.name not in ('record', *free):
        require(flag.value == flag.default, f'the default of --{flag.name}')
    main(argv)

  return checked

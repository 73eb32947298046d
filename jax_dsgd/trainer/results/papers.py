"""Writes the rows of a report as CSV and as LaTeX."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping, Sequence

import numpy as np

Rows = Sequence[Mapping[str, str]]
_LATEX = {x: f'\\{x}' for x in '#$%&_{}'} | {x: f'{{{x}}}' for x in '[*'}
_LATEX |= {x: f'${x}$' for x in '<>|'} | {'±': r'$\pm$', '\\': r'$\backslash$'}
_LATEX |= {'^': r'\^{}', '~': r'\~{}'}


class Cell(str):
  """A rounded text that keeps the value of each seed."""

  values: np.ndarray


def cell(text: str, values: np.ndarray) -> str:
  """Returns a `Cell`."""
  result = Cell(text)
  result.values = values
  return result


def as_csv(rows: Rows) -> str:
  """Returns unrounded means, each beside its standard deviation over the seeds."""
  columns = []
  for title in rows[0]:
    cells = [row[title] for row in rows]
    seeds = [x.values if isinstance(x, Cell) else () for x in cells]
    if any(map(len, seeds)):
      columns.append([title, *(np.mean(x) if len(x) else '' for x in seeds)])
      spreads = (np.std(x, ddof=1) if len(x) > 1 else '' for x in seeds)
      columns.append([f'{title} std', *spreads])
    else:  # A spreadsheet would take some names for formulas.
      texts = ("'" * (x[:1] in '=+-@') + x if x != '-' else '' for x in cells)
      columns.append([title, *texts])
  writer = csv.writer(text := io.StringIO(), lineterminator='\n')
  writer.writerows(zip(*columns, strict=True))
  return text.getvalue()


def as_latex(rows: Rows) -> str:
  """Returns a `tabular` that needs no package."""
  head, *body = (
    ' & '.join(x.translate(str.maketrans(_LATEX)) for x in cells) + r' \\'
    for cells in (rows[0], *(row.values() for row in rows))
  )
  begin = rf'\begin{{tabular}}{{l{"r" * (len(rows[0]) - 1)}}}'
  return '\n'.join([begin, head, r'\hline', *body, r'\end{tabular}', ''])

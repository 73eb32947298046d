"""Writes the rows of a report as CSV and as LaTeX."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping, Sequence

import numpy as np

from jax_dsgd._internal import checks

Rows = Sequence[Mapping[str, str]]
# The columns that a table has only on request
_DETAILS = (
  'worst local',
  'seconds',
  'compile s',
  'useful',
  'setting',
  'diverged',
)
_LATEX = {x: f'\\{x}' for x in '#$%&_{}'} | {x: f'{{{x}}}' for x in '[*'}
_LATEX |= {x: f'${x}$' for x in '<>|'} | {'±': r'$\pm$', '\\': r'$\backslash$'}
_LATEX |= {'^': r'\^{}', '~': r'\~{}'}
_SYMBOLS = (
  'αalpha βbeta γgamma δdelta εepsilon ζzeta ηeta θtheta ιiota κkappa λlambda μmu νnu ξxi πpi '
  'ρrho σsigma τtau υupsilon φphi χchi ψpsi ωomega ΓGamma ΔDelta ΘTheta ΛLambda ΞXi ΠPi ΣSigma '
  'ΦPhi ΨPsi ΩOmega ≤leq ≥geq ≠neq ≈approx ∞infty ∇nabla √surd −mathord-'
)
_LATEX |= {x[0]: f'$\\{x[1:]}$' for x in _SYMBOLS.split()}
# What pdfLaTeX typesets without a package
_PLAIN = '(?![«»ÐðÞþĄąĐđĘęĦħĮįĸĿŀŉŊŋŦŧŲų])[\t\n -~\xa0-žȘ-ț‐-‖‘’“”†-•…‰€™←-↓]'


class Cell(str):
  """A rounded text that keeps the value of each seed."""

  values: np.ndarray


def cell(text: str, values: np.ndarray) -> str:
  """Returns a `Cell`."""
  result = Cell(text)
  result.values = values
  return result


def chosen(rows: Rows, columns: Sequence[str]) -> Rows:
  """Returns the first column and those whose titles begin with `columns`; by default, a few.

  >>> rows = [{'run': 'a', 'test loss': '1.5', 'steps': '9', 'seconds': '2.0'}]
  >>> chosen(rows, ()), chosen(rows, ['sec=Time', 'run=Method'])
  ([{'run': 'a', 'test loss': '1.5'}], [{'Method': 'a', 'Time': '2.0'}])
  """
  titles = {'run': 'run'}
  for column in columns:
    start, _, text = column.strip().partition('=')
    found = [x for x in rows[0] if x.startswith(start)]
    title = found[0] if len(found) == 1 else start
    checks.choice('a column', title, [*rows[0]])
    titles[title] = text or title
  for title in () if columns else rows[0]:
    cells = {row[title] for row in rows} - {'-'}
    if title not in _DETAILS and len(cells) > (title == 'steps'):
      titles[title] = title
  return [{text: row[x] for x, text in titles.items()} for row in rows]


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
      texts = (
        "'" * (x[:1] in '=+-@\t\r\n') + x if x != '-' else '' for x in cells
      )
      columns.append([title, *texts])
  writer = csv.writer(text := io.StringIO(), lineterminator='\n')
  writer.writerows(zip(*columns, strict=True))
  return text.getvalue()


def as_latex(rows: Rows) -> str:
  """Returns a `tabular` that needs no package."""
  head, *body = (
    ' & '.join(''.join(map(_typeset, x)) for x in cells) + r' \\'
    for cells in (rows[0], *(row.values() for row in rows))
  )
  begin = rf'\begin{{tabular}}{{l{"r" * (len(rows[0]) - 1)}}}'
  return '\n'.join([begin, head, r'\hline', *body, r'\end{tabular}', ''])


def _typeset(char: str) -> str:
  """Returns a character in LaTeX. pdfLaTeX shows the code of one that needs XeLaTeX or LuaLaTeX."""
  if char in _LATEX or re.match(_PLAIN, char):
    return _LATEX.get(char, char)
  shown = char if char.isprintable() else ' '
  return rf'\ifdefined\Umathchar{{{shown}}}\else{{U+{ord(char):04X}}}\fi{{}}'

"""Writes the rows of a report as CSV and as LaTeX."""

from __future__ import annotations

import csv
import io
import re
from collections.abc import Mapping, Sequence

import numpy as np

Rows = Sequence[Mapping[str, str]]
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

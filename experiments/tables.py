"""Writes the tables of experiments/results into the Markdown pages that show them.

`python -m experiments.tables [PAGE ...]` rewrites what stands between the lines
`<!-- results: NAME -->` and `<!-- end -->`, by default in all pages.
"""

from __future__ import annotations

import argparse
import pathlib
import re
import sys
from collections.abc import Sequence
from typing import Any

from experiments import records

WORKLOADS = records.ROOT / 'experiments' / 'workloads' / 'README.md'
LEADERBOARD = records.ROOT / 'experiments' / 'leaderboard' / 'README.md'
RECURRENCES = records.ROOT / 'docs' / 'recurrences.md'
_START = re.compile(r'^<!-- results: (\S+) -->$', re.M)
_BLOCK = re.compile(
  r'^<!-- results: (\S+) -->\n(?:(?!<!-- results:).*\n)*?<!-- end -->$', re.M
)


def pages() -> list[pathlib.Path]:
  """Returns the pages that may hold tables."""
  patterns = 'README.md', 'experiments/**/*.md', 'docs/*.md'
  return [x for pattern in patterns for x in sorted(records.ROOT.glob(pattern))]


def shown(text: str) -> list[str]:
  """Returns the names of the results that a page shows."""
  return _START.findall(text)


def of_config(config: str, folder: pathlib.Path = records.FOLDER) -> list[str]:
  """Returns the names of the results that the generated page of a config shows."""
  return [x for x in records.names(folder) if x.split('-')[0] == config]


def cell_text(cell: Any, column: records.Column) -> str:
  """Returns a cell as text. Seeds that all agree show no deviation.

  With a format that counts significant digits, the deviation has the decimals of the mean.

  >>> cell_text([83.6, 99.6, 115.6], records.Column('s', '', '.3g')).split()
  ['99.6', '±', '16.0']
  >>> cell_text(1693.6, records.Column('ms', '', '.1f'))
  '1,693.6'
  >>> cell_text(0.00018, records.Column('error', '', '.1e'))
  '1.8e-4'
  """
  if cell is None:
    return '–'
  if isinstance(cell, str):
    return cell.replace('|', r'\|')
  mean, std = (column.scale * x for x in records.mean_and_std(cell))
  spec = column.format
  if not std > 0:
    return _number(mean, spec)
  # '#' keeps trailing zeros.
  if spec.endswith('g') and 'e' not in (digits := format(mean, f'#{spec}')):
    spec = f'.{len(digits.partition(".")[2])}f'
  # No-break spaces keep a figure on one line.
  return f'{_number(mean, spec)}\xa0±\xa0{_number(std, spec)}'


def _number(value: float, spec: str) -> str:
  """Returns a number with thousands separators, and an exponent without padding."""
  grouped = re.sub(r',?(\.\d+)?([efg%])$', r',\1\2', spec, count=1)
  return re.sub(r'e\+?(-?)0*(?=\d)', r'e\1', format(value, grouped))


def caption(record: records.Record) -> str:
  """Returns one line: the kind of the figures, seeds, hardware, release, commit and command."""
  kind = ' and '.join(records.KINDS[x] for x in record.kind.split('+'))
  parts = [kind[0].upper() + kind[1:]]
  if len(record.seeds) == 1:
    parts.append(f'seed {record.seeds[0]}')
  elif record.seeds:
    cells = (cell for row in record.rows for cell in row)
    spread = any(isinstance(cell, list) for cell in cells)
    prefix = 'mean ± standard deviation of ' if spread else ''
    parts.append(f'{prefix}{len(record.seeds)} seeds')

  machine = [record.hardware['cpu']]
  if gpu := record.hardware.get('gpu'):
    machine.insert(0, f'{record.hardware["gpus"]} × {gpu}')
  if cores := record.hardware.get('cores'):
    machine.append(f'{cores} core' + 's' * (cores != 1))
  if version := record.hardware.get('jax'):
    machine.append(f'JAX {version}')
  parts.append(', '.join(machine))

  # A board reruns only its stale runs, so the others may be of earlier releases.
  of_runs = (x.get('release') for x in record.programs.values())
  if releases := sorted(filter(None, {record.release, *of_runs})):
    parts.append('release ' + ' and '.join(releases))

  commit = f'commit {record.commit}' + ' with local changes' * record.modified
  if record.copied:
    commit = f'copied from the text of {commit}, not rerun'
  parts += [commit, f'`{record.command}`']
  return f'{record.note} {"; ".join(parts)}.'.strip()


def of_result(name: str, folder: pathlib.Path = records.FOLDER) -> str:
  """Returns a stored table as the pages show it."""
  return markdown(records.read(name, folder))


def markdown(record: records.Record) -> str:
  """Returns a table and its caption. Columns with numbers are aligned right."""
  heads = [
    f'{x.title} ({x.unit})' if x.unit else x.title for x in record.columns
  ]
  rules = [
    '---' if all(isinstance(x, str | None) for x in cells) else '--:'
    for cells in zip(*record.rows, strict=True)
  ]
  rows = [list(map(cell_text, row, record.columns)) for row in record.rows]
  lines = [f'| {" | ".join(cells)} |' for cells in [heads, rules, *rows]]
  return '\n'.join([*lines, '', f'<sub>{caption(record)}</sub>'])


def refreshed(text: str, folder: pathlib.Path = records.FOLDER) -> str:
  """Returns a page with all its blocks written anew.

  Raises:
    ValueError: a block has no end, or its result is missing or malformed.
  """

  def block(match: re.Match[str]) -> str:
    table = of_result(match[1], folder)
    return f'<!-- results: {match[1]} -->\n\n{table}\n\n<!-- end -->'

  if len(_BLOCK.findall(text)) != len(shown(text)):
    raise ValueError('every <!-- results: NAME --> must have an <!-- end -->')
  return _BLOCK.sub(block, text)


def main(argv: Sequence[str] | None = None) -> None:
  """Rewrites the pages whose tables differ from their files."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('pages', nargs='*', type=pathlib.Path)
  for page in parser.parse_args(argv).pages or pages():
    try:
      old = page.read_text(encoding='utf-8')
      new = refreshed(old)
    except (OSError, ValueError) as error:
      sys.exit(f'{page}: {error}')
    if new != old:
      page.write_text(new, encoding='utf-8')
      print(f'rewrote {page}')


if __name__ == '__main__':
  main()

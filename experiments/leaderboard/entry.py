"""Loads the entries: one file each in `entries/`, found by its name."""

from __future__ import annotations

import ast
import hashlib
import pathlib
import runpy
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax_dsgd._internal import checks

FOLDER = pathlib.Path(__file__).with_name('entries')
FAMILIES = (
  'dense',
  'compression',
  'error feedback',
  'sign momentum',
  'local steps',
  'gossip',
  'asynchronous',
)


class Entry(NamedTuple):
  """A method. Its file defines `method`, and the other fields in upper case.

  Attributes:
    name: that of its file.
    fingerprint: changes with the file's code, but not with its comments or docstring.
    method: `(task, **hyperparameters) -> transform or parameter server`.
    family: one of `FAMILIES`.
    start: the hyperparameters at which tuning starts, all positive.
    exchanges: per round; None for one in every step.
    overlap: the local steps that run while an exchange is in flight.
    tuned: whether hyperparameters are searched; otherwise they stay at `start`, but an
      entry named after a dense one, as `muon_gossip` is, takes its learning rate.
  """

  name: str
  fingerprint: str
  method: Callable[..., Any]
  family: str
  start: Mapping[str, float]
  exchanges: float | None = None
  overlap: int = 0
  tuned: bool = True


def load_all(folder: pathlib.Path = FOLDER) -> dict[str, Entry]:
  """Returns the entries by name, in the order of their families."""
  entries = [load(file) for file in sorted(folder.glob('[!_.]*.py'))]
  entries.sort(key=lambda entry: FAMILIES.index(entry.family))
  return {entry.name: entry for entry in entries}


def load(file: pathlib.Path) -> Entry:
  """Runs a file, and raises `ValueError` unless it defines an entry."""
  defined = runpy.run_path(str(file))
  for name in ('method', 'FAMILY', 'START'):
    if name not in defined:
      raise ValueError(f'{file.name} must define {name}')
  fields = {
    field: defined[field.upper()]
    for field in Entry._fields[3:]
    if field.upper() in defined
  }
  entry = Entry(file.stem, _fingerprint(file), defined['method'], **fields)

  checks.choice(f'{file.name}: FAMILY', entry.family, FAMILIES)
  checks.instance(f'{file.name}: START', entry.start, dict, 'a dict')
  for name in ('learning_rate', *entry.start):
    value: Any = entry.start.get(name)
    checks.number(f'{file.name}: START[{name!r}]', value, above=0)
  if entry.exchanges is not None:
    checks.integer(f'{file.name}: EXCHANGES', entry.exchanges)
  checks.integer(f'{file.name}: OVERLAP', entry.overlap, at_least=0)
  checks.instance(f'{file.name}: TUNED', entry.tuned, bool, 'True or False')
  return entry


def _fingerprint(file: pathlib.Path) -> str:
  tree = ast.parse(file.read_bytes())
  for node in ast.walk(tree):
    has_body = isinstance(node, ast.Module | ast.FunctionDef)
    if has_body and ast.get_docstring(node) is not None:
      del node.body[0]
  return hashlib.sha256(ast.unparse(tree).encode()).hexdigest()[:12]

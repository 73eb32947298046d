"""Writes docs/trainer.md from the trainer's flags, schema and namespaces.

Run `python -m docs.trainer_reference` after changing them. A test fails while
the page is stale.
"""

from __future__ import annotations

import importlib
import inspect
import pathlib
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from absl import flags

from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.cli import driver, head, launch, main, node
from jax_dsgd.trainer.config import schema

PAGE = pathlib.Path(__file__).with_name('trainer.md')
# The config fields whose functions belong to the trainer, and their headings
KINDS = {
  'model': 'Models',
  'dataset': 'Datasets',
  'split': 'Splits',
  'feed': 'Feeds',
  'evaluation': 'Evaluations',
  'sharding': 'Shardings',
  'tracker': 'Trackers',
}
_INTRODUCTION = """\
<!-- Written by `python -m docs.trainer_reference`. Change the code, not this file. -->
# Trainer reference

The commands of `jax-dsgd`, the fields of a config, and the models and data that a config can name.
[Run a config](your_experiment.md) shows how to use them.
The docstring of each function explains its arguments: see Modules, trainer in the built site.
"""
_FIELDS = """\
## Config fields

An object is `{'name': function, argument: value, ...}`. The function is one of the sections below,
of the library (`algorithms`, `servers`, `clusters`, `simulation`),
or your own `'package.module:function'`.
A run may resume with other values of the fields marked †.

One of five engines runs a config. The first row that applies decides, and the run logs it.

| If | Engine |
|---|---|
| `pipelines` is set | `pipelined` |
| `runtime` is not `ray`, and the algorithm is a parameter server | `replay` |
| `runtime` is not `ray` | `spmd` |
| `policy` or `cluster` is set, or the run in the workdir began under a policy | `ray` |
| the algorithm is a parameter server, or needs a policy (`prague_sgd`, `adds`) | `ray` |
| otherwise | `sites` |

A field that is set for an engine outside its column
raises. Only `address`, `resources`, `timeout`, `restarts`, `min_sites`, `hosts`, `whole_state`,
`checkpoint_seconds`, `checkpoint_minutes`, `keep_checkpoints`, `keep_every`, `takeover`, `balance`
and `peak_flops`, which change no result there, log a
warning instead.
"""


def _table(
  titles: Sequence[str], rows: Iterable[Sequence[str]]
) -> Iterator[str]:
  for cells in [titles, ['---'] * len(titles), *rows]:
    yield '| ' + ' | '.join(x.replace('|', r'\|') for x in cells) + ' |'
  yield ''


def _flag_table(rows: Iterable[tuple[str, Any, str | None]]) -> Iterator[str]:
  """Yields the table of flags, each with its name, default and help."""
  cells = [
    (f'`--{name}`', '' if default in (None, []) else f'`{default}`', text or '')
    for name, default, text in rows
  ]
  if cells:
    yield from _table(('Flag', 'Default', 'Meaning'), cells)


def _own_flags(module: Any) -> list[tuple[str, Any, str | None]]:
  if module in (driver, head, launch, node):
    return [(name, *flag) for name, flag in module.FLAGS.items()]
  defined = flags.FLAGS.get_flags_for_module(module)
  return [(x.name, x.default, x.help) for x in defined]


def _description(docstring: str) -> Iterator[str]:
  """Yields the paragraphs of a docstring; indented ones are commands."""
  for paragraph in docstring.strip().split('\n\n'):
    if paragraph.startswith('  '):
      paragraph = f'```\n{inspect.cleandoc(paragraph)}\n```'
    yield paragraph + '\n'


def _commands() -> Iterator[str]:
  yield '## Commands\n'
  shared: dict[str, None] = {}
  for name, command in main.COMMANDS.items():
    module = importlib.import_module(f'{main.__package__}.{name}')
    yield f'### {name}\n'
    yield from _description(module.__doc__ or '')
    yield from _flag_table(_own_flags(module))
    if command.shared_flags:
      listed = ', '.join(f'`--{x}`' for x in command.shared_flags)
      yield f'[Shared flags](#shared-flags): {listed}.\n'
    shared |= dict.fromkeys(command.shared_flags)
  yield '### Shared flags\n'
  yield from _flag_table(
    (x, flags.FLAGS[x].default, flags.FLAGS[x].help) for x in shared
  )


def _fields() -> Iterator[str]:
  yield _FIELDS
  rows = (
    (
      f'`{name}`' + '\xa0†' * field.may_change,
      field.type.text,
      f'`{field.default!r}`',
      'all' if field.engines == schema.ENGINES else ', '.join(field.engines),
      field.meaning,
    )
    for name, field in schema.FIELDS.items()
  )
  yield from _table(('Field', 'Type', 'Default', 'Engines', 'Meaning'), rows)


def _arguments(function: Callable[..., Any]) -> str:
  """Returns the arguments that a config can set, with their defaults."""
  shown = (
    x.replace(annotation=x.empty)
    for x in inspect.signature(function).parameters.values()
    if x.name not in ('seed', *names._OF_THE_RUN)
  )
  text = ', '.join(f'`{x}`' for x in shown)
  # 5e10 instead of 50000000000.0
  return re.sub(r'(\d)(0{6,})\.0', lambda x: f'{x[1]}e{len(x[2])}', text)


def _objects() -> Iterator[str]:
  for kind, title in KINDS.items():
    yield f'## {title}\n\nThe names for `config.{kind}`:\n'
    rows = (
      (f'`{name}`', (x.__doc__ or '').splitlines()[0], _arguments(x))
      for name, x in sorted(names.candidates(kind).items())
    )
    yield from _table(('Name', 'What it does', 'Arguments'), rows)


def page() -> str:
  """Returns the text of docs/trainer.md."""
  return '\n'.join([_INTRODUCTION, *_commands(), *_fields(), *_objects()])


if __name__ == '__main__':
  PAGE.write_text(page(), encoding='utf-8')

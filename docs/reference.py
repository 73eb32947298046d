"""Writes the pages that follow from the code: algorithms, modules, experiments and notebooks."""

from __future__ import annotations

import ast
import importlib
import inspect
import pathlib
import re
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType

import cards
import docstrings

import jax_dsgd
from jax_dsgd import trainer
from jax_dsgd.trainer.cli import main as cli
from jax_dsgd.trainer.config import schema

DOCS = pathlib.Path(__file__).parent
ROOT = DOCS.parent
FOLDERS = ('algorithms', 'experiments', 'notebooks', 'reference')
# What the other modules are made of; `import jax_dsgd` does not show them.
PARTS = ('collectives', 'exchange')

ALGORITHMS = """
Published methods, each as one function that returns an optax transform. The
tables have the bytes that a worker sends per parameter and step, and those that
it keeps per parameter next to the model. Both are measured on an example: sparse
methods send 1 % of the entries, and rounds have 4 steps or fewer. An all-reduce
of float32 gradients sends 4.
"""
FAMILY = """
The figures show runs of the tests: how far the models are from the optimum, on
eight workers with quadratic losses. Their minima differ, except for methods that
need like data.
"""
EXPERIMENTS = """
Each experiment is a file in ``configs/`` that compares methods on one problem.
It states its claim, the numbers to expect, what was tried, and the command.
"""
NOTEBOOKS = """
Each notebook runs in Colab or Jupyter in about a minute, without an accelerator.
"""
MODULES = 'The modules of ``jax_dsgd``. Published methods are in :doc:`/algorithms/index`.'


def write(app=None) -> None:
  """Writes all generated pages, and removes old ones. Those that did not change keep their time."""
  del app
  pages = dict(
    [
      *algorithm_pages(),
      *experiment_pages(),
      *notebook_pages(),
      *module_pages(),
    ]
  )
  for folder in FOLDERS:
    (DOCS / folder).mkdir(exist_ok=True)
    for file in (DOCS / folder).iterdir():
      if f'{folder}/{file.name}' not in pages:
        file.unlink()
  for path, text in pages.items():
    file = DOCS / path
    if not file.is_file() or file.read_text() != text:
      file.write_text(text)


def heading(title: str, line: str = '=') -> str:
  """Returns a title with its underline."""
  return f'{title}\n{line * len(title)}\n'


def index(title: str, text: str, summaries: Mapping[str, str]) -> str:
  """Returns a page with a table of other pages and what they are about."""
  rows = (
    f'   * - :doc:`{name}`\n     - {docstrings.prose(summary)}'
    for name, summary in summaries.items()
  )
  return '\n'.join(
    [
      heading(title),
      text,
      '',
      '.. list-table::',
      '   :widths: 25 75',
      '',
      *rows,
      '',
      contents(summaries),
    ]
  )


def contents(names: Iterable[str]) -> str:
  """Returns the directive that puts pages into the sidebar."""
  return '\n'.join(
    ['.. toctree::', '   :hidden:', '', *(f'   {name}' for name in names), '']
  )


def summary_of(docstring: str | None) -> str:
  """Returns the first line of a docstring."""
  return (docstring or '').strip().splitlines()[0]


# Notebooks and experiments


def notebook_pages() -> Iterator[tuple[str, str]]:
  """Yields a copy of each notebook, and the page that lists them."""
  notebooks = sorted(
    (ROOT / 'colabs').glob('*.ipynb'),
    key=lambda path: int(path.stem.split('_')[0]),
  )
  for notebook in notebooks:
    yield f'notebooks/{notebook.name}', notebook.read_text()
  names = (f'   {notebook.stem}' for notebook in notebooks)
  text = [heading('Notebooks'), NOTEBOOKS, '.. toctree::', '', *names, '']
  yield 'notebooks/index.rst', '\n'.join(text)


def experiment_pages() -> Iterator[tuple[str, str]]:
  """Yields the docstring and the figure of each config, and the page that lists them."""
  summaries = {}
  for config in cards.config_files():
    text = ast.get_docstring(ast.parse(config.read_text()))
    summaries[config.stem] = summary_of(text)
    page = heading(config.stem) + docstrings.to_rst(text or '', table_indent=2)
    if (ROOT / 'experiments' / 'figures' / f'{config.stem}.png').is_file():
      page += f'\n.. image:: ../../experiments/figures/{config.stem}.png\n'
    yield f'experiments/{config.stem}.rst', page
  yield 'experiments/index.rst', index('Experiments', EXPERIMENTS, summaries)


# Algorithms and modules


def algorithm_pages() -> Iterator[tuple[str, str]]:
  """Yields a page for each family of algorithms, their figures, and a table of all."""
  text = [heading('Algorithms'), ALGORITHMS]
  pages = []
  for family, names in families(jax_dsgd.algorithms).items():
    pages.append(family.lower().replace(' ', '_'))
    text += [heading(family, '-'), *cards.table(names)]
    members = (describe(jax_dsgd.algorithms, name) for name in names)
    page = '\n'.join([heading(family), FAMILY, *members])
    yield f'algorithms/{pages[-1]}.rst', page
    for name in names:
      yield f'algorithms/{name}.svg', cards.figure(name)
  yield 'algorithms/index.rst', '\n'.join([*text, contents(pages)])


def module_pages() -> Iterator[tuple[str, str]]:
  """Yields a page for each other module, and the page that lists them."""
  summaries = {}
  for name in sorted({*jax_dsgd.__all__, *PARTS} - {'algorithms'}):
    module = importlib.import_module(f'jax_dsgd.{name}')
    summaries[name] = summary_of(module.__doc__)
    text = [heading(name), f'.. automodule:: {module.__name__}', '']
    for family, names in families(module).items():
      text.append(heading(family, '-'))
      text += [describe(module, member) for member in names]
    yield f'reference/{name}.rst', '\n'.join(text)
  summaries['trainer'] = (
    'The commands, config fields and functions of the trainer.'
  )
  yield 'reference/trainer.md', '\n'.join(trainer_page())
  yield 'reference/index.rst', index('Modules', MODULES, summaries)


def trainer_page() -> Iterator[str]:
  """Yields the lines of the trainer's reference, from its tables of commands and fields."""
  yield '# trainer\n\n## Commands\n\n`jax-dsgd COMMAND --help` lists the flags.\n'
  yield '| Command | What it does |\n|---|---|'
  yield from (f'| `{name}` | {x.summary} |' for name, x in cli.COMMANDS.items())
  yield "\n## Config fields\n\nAn object is `{'name': function, argument: value, ...}`."
  yield 'A run may resume with other values of fields marked †.\n'
  yield '| Field | Type | Default | Meaning |\n|---|---|---|---|'
  for name, field in schema.FIELDS.items():
    mark = ' †' if field.may_change else ''
    yield f'| `{name}`{mark} | {field.type.text} | `{field.default!r}` | {field.meaning} |'
  yield '\n## Functions\n\n```{eval-rst}'
  yield from (describe(trainer, name) for name in reversed(trainer.__all__))
  yield '```\n'


def describe(module: ModuleType, name: str) -> str:
  """Returns the directive that documents a member."""
  if inspect.isclass(getattr(module, name)):
    return f'.. autoclass:: {module.__name__}.{name}\n   :members:\n'
  return f'.. autofunction:: {module.__name__}.{name}\n'


def families(module: ModuleType) -> dict[str, list[str]]:
  """Returns the public members by family, as the list in the docstring of the module has them."""
  left = [
    name
    for name in module.__all__
    if inspect.isfunction(getattr(module, name))
    or inspect.isclass(getattr(module, name))
  ]
  found: dict[str, list[str]] = {}
  items = re.findall(r'^\* (.*?)(?=^\* |^$)', module.__doc__ or '', re.M | re.S)
  for item in items:
    title = re.split(r'[:,]', item)[0].replace('`', '')
    names = [name for name in re.findall(r'`(\w+)`', item) if name in left]
    if names:
      found[title] = list(dict.fromkeys(names))
      left = [name for name in left if name not in names]
  if left:
    found['Types and parts' if found else 'Members'] = left
  return found

"""Writes the pages that follow from the code: algorithms, modules, experiments and notebooks."""

from __future__ import annotations

import ast
import importlib
import inspect
import io
import itertools
import operator
import pathlib
import re
import textwrap
from collections.abc import Iterable, Iterator, Mapping
from types import ModuleType
from typing import Any

import cards
import docstrings
import matplotlib.figure
import runtimes
import trainer_reference

import jax_dsgd
from experiments import figures, tables
from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import names as config_names

DOCS = pathlib.Path(__file__).parent
ROOT = DOCS.parent
FOLDERS = ('algorithms', 'experiments', 'notebooks', 'reference')
# What the other modules are made of; `import jax_dsgd` does not show them.
PARTS = ('collectives', 'exchange')
# The list of families in the docstring of a module
_ITEMS = re.compile(r'^\* (.*?)(?=^\* |^$)', re.M | re.S)

ALGORITHMS = (
  '\nPublished methods, each as one function that returns an optax transform.\n'
  + cards.COLUMNS
)
FAMILY = """
The figures show runs of the tests: how far the models are from the optimum, on
eight workers with quadratic losses. The workers' minima differ, except for algorithms
that assume IID data.
"""
EXPERIMENTS = """
Each experiment is a file in ``configs/`` that compares methods on one problem.
Its page has the claim, the results, what was tuned, and the command.
:doc:`/rerun` says how to rerun them.
"""
NOTEBOOKS = """
Each notebook runs in Colab or Jupyter in a few minutes at most, without an accelerator.
Read the first six in order, which takes about an hour. The others are further topics.
"""
# The sections of the first page, with their members as a user names them
MAIN_FUNCTIONS = {
  'Methods': (
    'quantized_all_reduce',
    'error_feedback',
    'local_steps',
    'compression',
    'sign_momentum',
    'gossip',
  ),
  'Adding a method to a program': (
    'runtime.on_mesh',
    'runtime.emulate',
    'runtime.Workers.wrap_optimizer',
    'runtime.Workers.wrap_step',
    'keras.distribute',
  ),
  'Choosing and checking a method': (
    'planning.plan_method',
    'audit',
    'verify',
    'diagnostics',
    'testing.check',
  ),
}
# The other modules by their readers, each group with its introduction
AUDIENCES = {
  'For those who compose': (
    'Use these modules to combine methods and their parts, and to run, measure and save them.',
    'transforms compressors memories topologies runtime keras checkpoint ledger plots',
  ),
  'For those who write a method': (
    'Use these modules to communicate between workers, and to test, simulate or learn a method.',
    'collectives exchange testing servers codes simulation learned',
  ),
  'For those who run clusters': (
    'Use these modules to plan a run, to split a model, and to train on pods or across sites.',
    'trainer processes actors planning clusters parallel',
  ),
}
METHODS = """
Most programs need only the functions on this page. Start with `dsgd.quantized_all_reduce` around
your optimizer, as in :doc:`/add_to_your_program`. It is the safest method. `dsgd.error_feedback`
saves more bytes, and `dsgd.local_steps` the most. The names assume ``import jax_dsgd as dsgd``.

In the formulas, x stands for the parameters and W for the number of workers. A *step* is the update
that an optimizer returns. It is *normalized* if its length does not grow with the gradient, as in
Adam. *Dense* training all-reduces the uncompressed gradients. *Link bytes* are the bytes that cross
one worker's network link.
"""
MODULES = """
Most programs need only the page :doc:`methods`. The published methods are in
:doc:`/algorithms/index`.
"""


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
  return '\n'.join([heading(title), text, '', page_table(summaries)])


def page_table(summaries: Mapping[str, str]) -> str:
  """Returns a table of pages, and puts them into the sidebar."""
  rows = {f':doc:`{name}`': summary for name, summary in summaries.items()}
  return '\n'.join([table(rows), contents(summaries)])


def table(summaries: Mapping[str, str]) -> str:
  """Returns a table of links and their summaries."""
  rows = (
    f'   * - {link}\n     - {docstrings.prose(summary)}'
    for link, summary in summaries.items()
  )
  return '\n'.join(['.. list-table::', '   :widths: 25 75', '', *rows, ''])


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
  """Yields the page and the figure of each config, and the page that lists them."""
  titles = {}
  for config in cards.config_files():
    name = config.stem
    text = ast.get_docstring(ast.parse(config.read_text())) or ''
    titles[name] = summary_of(text)
    results = [tables.of_result(x) for x in tables.of_config(name)]
    if figure := figures.of_config(name):
      yield f'experiments/{name}.svg', svg(figure)
      results.append(f'![The results of {name}]({name}.svg)')
    # The results replace the paragraph that says where they are.
    claim, *rest = re.split(r'^Results: (?:.+\n?)+', text, flags=re.M)
    parts = [f'# {name}', rst_block(claim), *results, *map(rst_block, rest)]
    yield f'experiments/{name}.md', '\n\n'.join(parts) + '\n'
  yield 'experiments/index.rst', index('Experiments', EXPERIMENTS, titles)


def rst_block(text: str) -> str:
  """Returns a part of a config's docstring as a block of a Markdown page."""
  if not text.strip():
    return ''
  return f'```{{eval-rst}}\n{docstrings.to_rst(text, table_indent=2)}```'


def svg(figure: matplotlib.figure.Figure) -> str:
  """Returns a figure as SVG, with the same text in every build."""
  file = io.StringIO()
  with matplotlib.rc_context({'svg.hashsalt': 'jax_dsgd'}):
    figure.savefig(file, format='svg', metadata={'Date': None})
  return file.getvalue()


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
  yield 'algorithms/runtimes.md', runtimes.page(families(jax_dsgd.algorithms))
  yield 'algorithms/index.rst', '\n'.join([*text, contents(pages)])


def module_pages() -> Iterator[tuple[str, str]]:
  """Yields the main functions, a page for each other module, and the page that lists them."""
  yield 'reference/methods.rst', '\n'.join(front_page())
  modules = [x for x in jax_dsgd.__all__ if inspect.ismodule(member_of(x))]
  summaries = {}
  for name in sorted({*modules, 'keras', *PARTS} - {'algorithms'}):
    module = importlib.import_module(f'jax_dsgd.{name}')
    summaries[name] = summary_of(module.__doc__)
    text = [heading(name), f'.. automodule:: {module.__name__}', '']
    if name == 'transforms':
      yield from family_pages(module)
      continue
    for family, names in families(module).items():
      text.append(heading(family, '-'))
      text += [describe(module, member) for member in names]
    yield f'reference/{name}.rst', '\n'.join(text)
  summaries['trainer'] = (
    'The functions of the trainer, its models and its data.'
  )
  yield 'reference/trainer.md', '\n'.join(trainer_page())
  yield 'reference/index.rst', '\n'.join(module_index(summaries))


def module_index(summaries: Mapping[str, str]) -> Iterator[str]:
  """Yields the lines of the index: the main functions, and then each audience's modules."""
  yield from (heading('Modules'), MODULES)
  yield heading('Main functions', '-')
  yield front_table()
  left = dict(summaries)
  for title, (text, names) in AUDIENCES.items():
    pages = {name: left.pop(name) for name in names.split()}
    yield from (heading(title, '-'), text, '', page_table(pages))
  if left:
    raise ValueError(f'AUDIENCES must list the modules {[*left]}')


def front_page() -> Iterator[str]:
  """Yields the lines of the first page."""
  yield from (heading('Main functions'), METHODS, front_table())
  for title, names in MAIN_FUNCTIONS.items():
    yield heading(title, '-')
    for name in names:
      kind = 'method' if '.' in member_of(name).__qualname__ else 'function'
      yield f'.. auto{kind}:: {docstrings.full_name(name)}\n'


def front_table() -> str:
  """Returns a table of the functions on the first page."""
  return table(
    {
      f'`dsgd.{name}`': summary_of(member_of(name).__doc__)
      for name in itertools.chain(*MAIN_FUNCTIONS.values())
    }
  )


def member_of(name: str) -> Any:
  """Returns a member of the package by its dotted name."""
  return operator.attrgetter(name)(jax_dsgd)


def family_pages(module: ModuleType) -> Iterator[tuple[str, str]]:
  """Yields a page for each family of a large module, and one with a table of each."""
  short = module.__name__.rpartition('.')[2]
  # The tables replace the list in the docstring.
  prose = _ITEMS.sub('', module.__doc__ or '')
  text = [heading(short), f'.. py:module:: {module.__name__}', '']
  text.append(docstrings.to_rst(prose))
  pages = []
  for family, names in families(module).items():
    pages.append(f'{short}_{family.lower().replace(" ", "_")}')
    members = (describe(module, name) for name in names)
    yield f'reference/{pages[-1]}.rst', '\n'.join([heading(family), *members])
    summaries = {
      f':py:obj:`~{short}.{name}`': summary_of(getattr(module, name).__doc__)
      for name in names
    }
    text += [heading(family, '-'), table(summaries)]
  yield f'reference/{short}.rst', '\n'.join([*text, contents(pages)])


def trainer_page() -> Iterator[str]:
  """Yields the lines of the trainer's functions, and of those that a config can name."""
  yield '# trainer\n\n[Trainer reference](../trainer.md) lists the commands and config fields.'
  yield '\n## Functions\n\n```{eval-rst}'
  yield from (describe(trainer, name) for name in reversed(trainer.__all__))
  yield '```\n'
  for kind, title in trainer_reference.KINDS.items():
    yield f'## {title}\n\n```{{eval-rst}}'
    for name, function in sorted(config_names.candidates(kind).items()):
      yield f'.. autofunction:: {function.__module__}.{name}\n   :no-index:\n'
    yield '```\n'


def describe(module: ModuleType, name: str) -> str:
  """Returns the directive that documents a member, or a link if the first page does."""
  target = f'{module.__name__}.{name}'
  front = [
    docstrings.full_name(x) for x in itertools.chain(*MAIN_FUNCTIONS.values())
  ]
  if target in front:
    return link_to_front(target)
  if not inspect.isclass(getattr(module, name)):
    return f'.. autofunction:: {target}\n'
  text = f'.. autoclass:: {target}\n   :members:\n'
  if methods := [x for x in front if x.startswith(f'{target}.')]:
    excluded = ', '.join(x.removeprefix(f'{target}.') for x in methods)
    links = '\n'.join(map(link_to_front, methods))
    text += textwrap.indent(f':exclude-members: {excluded}\n\n{links}', '   ')
  return text


def link_to_front(target: str) -> str:
  """Returns a link to the first page, with the anchor that a member has in its own module."""
  return (
    f'.. raw:: html\n\n   <span id="{target}"></span>\n\n'
    f':py:func:`~{target}` is described in :doc:`methods`.\n'
  )


def families(module: ModuleType) -> dict[str, list[str]]:
  """Returns the public members by family, as the list in the docstring of the module has them."""
  left = [
    name
    for name in module.__all__
    if inspect.isfunction(getattr(module, name))
    or inspect.isclass(getattr(module, name))
  ]
  found: dict[str, list[str]] = {}
  for item in _ITEMS.findall(module.__doc__ or ''):
    title = re.split(r'[:,]', item)[0].replace('`', '')
    names = [name for name in re.findall(r'`(\w+)`', item) if name in left]
    if names:
      found[title] = list(dict.fromkeys(names))
      left = [name for name in left if name not in names]
  if left:
    found['Types and parts' if found else 'Members'] = left
  return found

"""The links and commands of the manual work."""

import ast
import contextlib
import pathlib
import re
import shlex

import pytest

from docs import included
from experiments import tables
from jax_dsgd import trainer

ROOT = pathlib.Path(__file__).parents[2]
DOCS = ROOT / 'docs'
HUBS = [DOCS / f'{x}.md' for x in ('references', 'topics', 'appendix')]
SIDEBAR = re.findall(r'^(\w+)$', (DOCS / 'index.md').read_text(), re.M)
FRONT = [ROOT / 'README.md', *(DOCS / f'{x}.md' for x in SIDEBAR[: -len(HUBS)])]
PAGES = {*tables.pages(), *ROOT.glob('*.md'), ROOT / '.github' / 'RELEASING.md'}


def linked(page):
  """The files that a page links to; generated pages have no extension."""
  targets = re.findall(r'\]\(([^)#:]+\.\w+)[)#]', page.read_text())
  return {(page.parent / x).resolve() for x in targets}


def commands(page):
  text = page.read_text().replace('\\\n', ' ')
  lines = re.findall(r'^ *jax-dsgd (.*)', text, re.M)
  return [shlex.split(x, comments=True) for x in lines]


def test_links_lead_somewhere_and_to_every_page():
  assert not {x for page in PAGES for x in linked(page) if not x.exists()}
  reached = {x for page in [FRONT[0], *HUBS] for x in linked(page)}
  sidebar = {*FRONT, *HUBS}
  assert PAGES - reached - sidebar == set(included.files().values())


def test_the_site_shows_every_page_outside_docs():
  assert {x for x in PAGES if x.parent != DOCS} == set(included.files())


def test_links_of_an_included_file_lead_to_pages_of_the_site():
  text = '[a](../README.md#plans) ![b](../../docs/_static/x.png) [c](#d) [e](https://f.g)'
  shown = included.with_site_links(text, ROOT / 'experiments' / 'papers')
  assert (
    shown
    == '[a](benchmarks.md#plans) ![b](_static/x.png) [c](#d) [e](https://f.g)'
  )


@pytest.mark.parametrize('page', FRONT, ids=lambda page: page.name)
def test_the_commands_of_a_page_name_configs_and_their_fields(page):
  for words in commands(page):
    words = [x if '=' in x else f'{x}=True' for x in words]
    flags = dict(x[2:].split('=', 1) for x in words if x.startswith('--config'))
    name = flags.pop('config', '.')
    if '.' in name:  # none, a placeholder, or the reader's own file
      continue
    for key, text in flags.items():
      with contextlib.suppress(ValueError, SyntaxError):
        flags[key] = ast.literal_eval(text)
    fields = {key.removeprefix('config.'): x for key, x in flags.items()}
    assert trainer.load_config(name, fields).steps > 0

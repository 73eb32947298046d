"""Forwards the addresses of sections that have moved, and of pages that are gone."""

from __future__ import annotations

import json
import pathlib
from collections.abc import Iterator
from typing import Any

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util import logging

_TABLE = pathlib.Path(__file__).with_suffix('.txt')
_SCRIPT = """\
{ const target = %s[location.hash]; if (target) location.replace(target); }"""


def _rows() -> list[list[str]]:
  """Returns the old page and anchor, and the new ones."""
  lines = _TABLE.read_text().splitlines()
  return [x.replace('#', ' ').split() for x in lines if not x.startswith('#')]


def add_script(app: Sphinx, page: str, *_: Any) -> None:
  """Makes a page forward its old anchors; a server never sees them."""
  targets = {
    f'#{old}': f'{app.builder.get_relative_uri(page, new_page)}#{new}'
    for old_page, old, new_page, new in _rows()
    if old_page == page
  }
  if targets:
    app.add_js_file(None, body=_SCRIPT % json.dumps(targets))


def removed_pages(app: Sphinx) -> Iterator[tuple[str, dict[str, Any], str]]:
  """Yields a page for each that is gone. Without an anchor, it leads where its first row does."""
  first_rows = {row[0]: row for row in reversed(_rows())}
  for page, (*_, new_page, anchor) in first_rows.items():
    if page not in app.env.found_docs:
      target = f'{app.builder.get_relative_uri(page, new_page)}#{anchor}'
      body = (
        f'<p>This page has <a href="{target}">moved</a>.</p><script>'
        f'if (!location.hash) location.replace("{target}");</script>'
      )
      yield page, {'title': 'Moved', 'body': body}, 'page.html'


def check(app: Sphinx, env: Any) -> None:
  """Warns of a target that no longer exists."""
  del app
  for *_, page, anchor in _rows():
    sections = env.get_doctree(page).findall(nodes.section)
    if not any(anchor in section['ids'] for section in sections):
      logging.getLogger(__name__).warning(f'{_TABLE}: no {page}#{anchor}')

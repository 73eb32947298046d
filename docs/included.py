"""Shows Markdown files from outside docs/ as pages of the site.

A page that begins with the line `This page is [PATH](../PATH).` gets the text of that file in place
of the line. The file keeps links that work in a checkout, and they are rewritten for the site here.
"""

from __future__ import annotations

import os
import pathlib
import re
from typing import Any

DOCS = pathlib.Path(__file__).resolve().parent
_POINTER = re.compile(r'This page is \[(\S+)\]\(\.\./\1\)\.\n')
# The path of a relative link or image, without its anchor
_PATH = re.compile(r'(?<=\]\()[\w./-]+(?=[)#])')


def files() -> dict[pathlib.Path, pathlib.Path]:
  """Returns the page that shows each included file."""
  pointers = {x: _POINTER.match(x.read_text()) for x in DOCS.glob('*.md')}
  return {DOCS.parent / x[1]: page for page, x in pointers.items() if x}


def with_site_links(text: str, folder: pathlib.Path) -> str:
  """Returns the text of a file in `folder`, with links as a page in docs/ needs them."""
  pages = files() | {DOCS.parent / 'colabs': DOCS / 'notebooks' / 'index'}

  def rewrite(match: re.Match[str]) -> str:
    target = (folder / match[0]).resolve()
    return os.path.relpath(pages.get(target, target), DOCS)

  return _PATH.sub(rewrite, text)


def expand(app: Any, page: str, source: list[str]) -> None:
  """Inserts the file that a page points to, and points links to such files at their pages."""
  if '/' in page:  # generated
    return
  pointer = _POINTER.match(source[0])
  if not pointer:
    source[0] = with_site_links(source[0], DOCS)
    return
  file = DOCS.parent / pointer[1]
  app.env.note_dependency(str(file))
  text = with_site_links(file.read_text(), file.parent)
  source[0] = text + source[0][pointer.end() :]

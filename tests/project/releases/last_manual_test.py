"""The code in the last release's manual still runs, apart from the breaks in the changelog.

`pages_test.py` runs the blocks that today's manual still has, so this runs only the others.
"""

import json
import lzma
import pathlib

import pytest

from tests.project import pages_test

RELEASE = pathlib.Path(__file__).parent / '849b53c3'
# Words of a break in the changelog -> the blocks that it breaks, as (page, number from 0).
# List also the later blocks of the page that need them.
BREAKS: dict[str, list[tuple[str, int]]] = {}


def listed_breaks():
  """Returns the blocks of `BREAKS` whose words the changelog has among its breaks."""
  changelog = (pages_test.ROOT / 'CHANGELOG.md').read_text()
  section = changelog.split('\n### Breaking changes\n')[1].split('\n#')[0]
  return {x for words in BREAKS if words in section for x in BREAKS[words]}


def programs():
  """Returns the numbered blocks of each page, up to the last one that has left the manual."""
  pages = json.loads(lzma.decompress((RELEASE / 'manual.json.xz').read_bytes()))
  today = {x for page in pages_test.PAGES for x in pages_test.code_of(page)}
  broken = listed_breaks()
  found = {}
  for page, codes in pages.items():
    blocks = [(i, x) for i, x in enumerate(codes) if (page, i) not in broken]
    while blocks and blocks[-1][1] in today:
      blocks.pop()
    if blocks:
      found[page] = blocks
  return found


PROGRAMS = programs()


@pytest.mark.parametrize('page', PROGRAMS)
def test_the_blocks_that_left_the_manual_still_run(page):
  """What they print may differ, since the recipes of the methods may improve."""
  names = {}
  for number, code in PROGRAMS[page]:
    exec(compile(code, f'{page}, block {number}', 'exec'), names)

"""The table of systems in README resolves, and its links lead somewhere."""

import pathlib
import re

import pytest

import jax_dsgd

ROOT = pathlib.Path(__file__).parents[2]
README = (ROOT / 'README.md').read_text()


def systems():
  section = README.split('## The 42 systems')[1].split('\n## ')[0]
  rows = re.findall(
    r'^\| (.+) \| arXiv (\d{4}\.\d{5}) \| (.+) \|$', section, re.MULTILINE
  )
  return [[cell.strip() for cell in row] for row in rows]


def test_all_systems_are_listed_once():
  listed = [arxiv for _, arxiv, _ in systems()]
  assert len(listed) == len(set(listed)) == 42


@pytest.mark.parametrize('row', systems(), ids=lambda row: row[0])
def test_what_to_call_exists_and_cites_the_paper(row):
  _, arxiv, names = row
  for name in re.findall(r'`([\w.]+)`', names):
    target = jax_dsgd
    for part in name.split('.'):
      target = getattr(target, part)
    assert f'arXiv {arxiv}' in re.sub(r'\s+', ' ', target.__doc__)


def test_every_link_leads_somewhere():
  links = re.findall(r'\]\(([^)#]+)\)', README)
  assert links and all((ROOT / link).exists() for link in links)

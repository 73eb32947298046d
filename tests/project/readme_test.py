"""The headlines of README follow from the results, and its links lead to all pages."""

import pathlib
import re

from experiments import records

ROOT = pathlib.Path(__file__).parents[2]
README = (ROOT / 'README.md').read_text()
TEXT = ' '.join(README.split())


def mean(result, row, column):
  return records.mean_and_std(records.read(result).cell(row, column))[0]


def ratios(result, column, baseline, rows):
  return [
    mean(result, baseline, column) / mean(result, x, column) for x in rows
  ]


def gaps(result, baseline, rows):
  dense = mean(result, baseline, 'test loss')
  return [mean(result, x, 'test loss') - dense for x in rows]


def test_the_claims_about_loss_and_bytes_are_those_of_the_leaderboard():
  one_bit = 'vote_muon', 'signs_muon', 'gossip_muon'
  fewer = ratios('leaderboard', 'link bytes', 'muon', one_bit)
  assert (
    f'with {min(fewer):.0f} to {max(fewer):.0f} times fewer bytes on' in TEXT
  )
  assert 'within 0.03 of the dense loss' in TEXT
  assert max(gaps('leaderboard', 'muon', one_bit)) < 0.03

  families = *one_bit, 'top_k_muon'
  above = gaps('leaderboard-non-iid', 'muon', families)
  assert f'end {min(above):.2f} to {max(above):.2f} above dense Muon' in TEXT
  assert max(gaps('leaderboard-non-iid', 'adamw', families)) < 0


def test_the_speedups_over_ddp_are_those_of_the_result():
  slow, fast = 'Time at 10 Mbit/s', 'Time at 1,000 Mbit/s'
  dense, low_rank = (
    ratios('network_recipes', slow, f'DDP Muon, {x}', ['Muon, vote'])[0]
    for x in ('all-reduce', 'PowerSGD')
  )
  assert (
    f"{dense:.2g} times sooner than PyTorch's DDP, and {low_rank:.2g}" in TEXT
  )
  names = [row[0] for row in records.read('network_recipes').rows]
  assert (
    max(ratios('network_recipes', fast, 'DDP Muon, all-reduce', names)) == 1
  )


def test_links_lead_somewhere_and_to_every_page():
  links = {ROOT / x for x in re.findall(r'\]\(([^)#]+)', README)}
  assert not {link for link in links if not link.exists()}
  assert set(ROOT.glob('docs/*.md')) - links == {ROOT / 'docs' / 'index.md'}

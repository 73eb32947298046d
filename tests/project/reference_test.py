"""The reference pages say what the code does."""

import importlib

import pytest

from docs import trainer_reference


def test_the_reference_of_the_trainer_is_current():
  stored = trainer_reference.PAGE.read_text(encoding='utf-8')
  assert stored == trainer_reference.page(), (
    'run: python -m docs.trainer_reference'
  )


def test_cards_count_link_bytes(monkeypatch):
  """Signs are the smaller message, but every worker receives those of the 7 others."""
  pytest.importorskip('sphinx')
  monkeypatch.syspath_prepend(trainer_reference.PAGE.parent)
  cards = importlib.import_module('cards')
  dense, signs, low_rank = (
    cards.measure(name).sent
    for name in ('allreduce_sgd', 'signum', 'power_sgd')
  )
  assert dense == pytest.approx(4 * 2 * 7 / 8, rel=0.01)
  assert signs == pytest.approx(7 / 8, rel=0.02)
  assert low_rank < signs

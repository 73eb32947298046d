"""The planner's choice beside measured times."""

import pytest

from experiments import records
from experiments.benchmarks.slow_links import choice, recipes
from experiments.recheck.cells import by_title


@pytest.mark.parametrize('link', recipes.LINKS, ids=str)
def test_the_stored_predictions_are_those_of_todays_planner(link):
  stored, row = records.read('network_choice'), choice.of_race(link)
  for title in ('Choice', 'Predicted', 'Fastest row'):
    assert stored.cell(row['Parameters and link'], title) == by_title(
      row, title
    )

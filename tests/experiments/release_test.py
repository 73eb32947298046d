"""What the stored results must satisfy before a release. `make stale` runs this file."""

import pytest

from experiments import programs, records
from experiments.benchmarks.slow_links import choice, recipes
from experiments.leaderboard import boards
from experiments.stale import runs
from experiments.workloads import board, suite

pytestmark = pytest.mark.slow
# These name algorithms of the catalog, whose recurrences never change.
CATALOG = {'local_updates', 'paper_wagma'}


def test_every_result_that_names_a_method_knows_its_runs():
  for name in set(records.names()) - CATALOG:
    record = records.read(name)
    if programs.names_method(str([record.rows, record.columns])):
      assert name in runs.TABLES
  for name in runs.TABLES:
    assert programs.runs(name, records.read(name)), name


def test_the_required_rows_have_runs():
  for name, rows in runs.REQUIRED_ROWS.items():
    keys = programs.runs(name, records.read(name))
    assert set(rows) <= {key.partition(';')[0] for key in keys}, name


def test_the_tuned_costs_stay_low():
  limits = {'local_steps, period 16': 3, 'local_steps, period 32': 4.5}
  may_diverge = ('error_feedback, delay 1', 'least_squares')
  for entry, points in board.points().items():
    if board.ENTRIES[entry][1] == 8:
      assert [*points] == [
        x for x, y in suite.ALL.items() if y.refused_by != entry
      ]
      for name, (_, cost) in points.items():
        assert cost < limits.get(entry, 2.5) or (entry, name) == may_diverge


def test_the_costs_as_given_stay_low():
  table = records.read(board.AS_GIVEN.name)
  assert table.cell('**worst**', 'quantized_all_reduce') < 1.12
  limits = dict(
    error_feedback=1.3, compression=1.3, gossip=1.7, sign_momentum=1.7,
    local_steps=1.45,
  )  # fmt: skip
  known_losses = {
    # That model is too small for the vote to measure a gain.
    ('ill_conditioned', 'sign_momentum'): 2.4,
    ('generation', 'local_steps'): 2.1,
    **{('rare_classes', method): 2.1 for method in limits},
    ('rare_classes', 'local_steps'): 2.7,
  }
  for name in board.AS_GIVEN.workloads:
    for method, limit in limits.items():
      assert table.cell(name, method) < known_losses.get((name, method), limit)
  assert table.cell('**median**', 'local_steps') < 1.1


def test_the_leaderboard_has_the_present_task_and_entries():
  results = boards.scratch()
  stored = records.read(results.name)
  assert {row[0] for row in stored.rows} == set(results.entries)
  ranked = [name for name in results.entries if stored.cell(name, 'rank')]
  assert sorted(results.finished()) == sorted(ranked)


@pytest.mark.parametrize('link', recipes.LINKS, ids=str)
def test_the_stored_predictions_are_those_of_todays_planner(link):
  stored = records.read('network_choice')
  row = {
    key if isinstance(key, str) else key.title: cell
    for key, cell in choice.of_race(link).items()
  }
  for title in ('Choice', 'Predicted', 'Fastest row'):
    assert stored.cell(row['Parameters and link'], title) == row[title]

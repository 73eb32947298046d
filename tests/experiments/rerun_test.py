"""The result files of the configs, against their sweeps."""

import dataclasses
import json

import numpy as np
import pytest

from experiments import figures, records, rerun, summaries
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.results.runs import Run


def _row(fields, name):
  (row,) = (row for row in fields['rows'] if row[0] == name)
  return {x.title: y for x, y in zip(fields['columns'], row, strict=True)}


@pytest.mark.parametrize('name', summaries.SUMMARIES)
def test_a_result_has_the_runs_and_the_columns_of_its_sweep(name):
  summary = summaries.SUMMARIES[name]
  record = records.read(name)
  settings = sweeps.settings(str(records.ROOT / 'configs' / f'{name}.py'))
  assert [row[0].split(',')[0] for row in record.rows] == [
    x.variant for x in settings
  ]
  assert len(record.seeds) == summary.seeds
  assert not record.copied
  assert record.columns == summaries.columns(summary)


def test_runs_on_a_cluster_are_compared_at_the_same_second():
  def run(name, losses, **extra):
    lines = [
      {'simulated_seconds': 10.0 * t, 'bytes_on_link': 100.0 * t}
      | {'test_loss': loss, 'accuracy': 0.5, **extra}
      for t, loss in enumerate(losses, 1)
    ]
    return Run(name, {'workers': 4}, {0: lines})

  runs = [
    run('bsp', [4, 3, 2], bytes_received=500),
    run('fast', [3, 2, 1, 0.5]),
    run('slow', [5, 4, 3, 2]),
  ]
  fields = summaries.fields(summaries.SUMMARIES['stragglers'], runs)
  bsp, fast, slow = (_row(fields, run.name) for run in runs)
  assert (fast['test loss'], fast['link bytes']) == (1, 300)
  times = [x["time to BSP's loss"] for x in (bsp, fast, slow)]
  assert times == [30, 20, None]
  assert bsp["server's link bytes"] == 4 * 500
  assert fast["server's link bytes"] is None


def test_rounds_and_bytes_are_those_of_the_first_loss_below_the_target():
  lines = [
    {'step': 25 * t, 'bytes_on_link': 7.0 * t, 'test_loss': loss}
    for t, loss in enumerate([3.0, 2.4, 2.6, 2.0], 1)
  ]
  run = Run('a', {'algorithm': {'period': 25}}, {0: lines})
  row = _row(summaries.fields(summaries.SUMMARIES['fed_avg'], [run]), 'a')
  assert list(row.values()) == ['a', 2, 14, 2.0]


def test_the_overview_shows_the_stored_curves():
  line = figures.overview().axes[0].lines[0]
  board = records.read('leaderboard')
  assert line.get_label().startswith('dense Muon')
  assert line.get_xdata()[-1] == board.cell('muon', 'link bytes')[0]
  assert line.get_ydata()[-1] == pytest.approx(
    np.mean(board.cell('muon', 'test loss'))
  )


def test_a_figure_names_the_diverged_run_that_it_leaves_out(monkeypatch):
  record = records.read('digits')
  name, curve = next(iter(record.curves.items()))
  curve['test_loss'][-1] = np.multiply(3, curve['test_loss'][0]).tolist()
  monkeypatch.setattr(records, 'read', lambda *_: record)
  figure = figures.of_config('digits')
  drawn = {line.get_label() for line in figure.axes[0].lines}
  assert set(record.curves) - drawn == {name}
  assert figure.get_suptitle().endswith(f'diverged and not drawn: {name}')


def test_runs_of_an_unknown_commit_are_not_reused(tmp_path):
  folder = tmp_path / 'digits' / '00_variant=allreduce' / 'seed=0'
  folder.mkdir(parents=True)
  (folder / 'summary.json').write_text('{}')
  with pytest.raises(SystemExit, match='runs of an unknown commit'):
    rerun.main(['digits', f'--workdir={tmp_path}'])


def _falsified(record, title, change):
  """Returns a record with another cell in the last row."""
  rows = json.loads(json.dumps(record.rows))
  index = [column.title for column in record.columns].index(title)
  rows[-1][index] = change(rows[-1][index])
  return dataclasses.replace(record, rows=rows)


@pytest.mark.slow
def test_a_rerun_confirms_its_file_and_no_falsified_one(tmp_path):
  name = 'quadratics'
  assert rerun.check(name, tmp_path, seeds=1) == []

  stored = records.read(name)
  for title, change in {
    'link bytes': lambda nbytes: nbytes + 1,
    'averaged model': lambda losses: np.add(losses, 2 * np.std(losses)),
  }.items():
    fields = vars(_falsified(stored, title, change))
    records.write(name, folder=tmp_path, **fields)
    (line,) = rerun.check(name, tmp_path, seeds=1, folder=tmp_path)
    assert line.startswith(f'local_sgd, {title}: stored')

"""Stored results have a cell that is measured anew, and a cell that moved is listed."""

import pytest

from experiments import records
from experiments.recheck import __main__ as command
from experiments.recheck import cells, running
from experiments.stale import runs


def test_a_result_has_a_cell_unless_a_release_requires_its_hashes():
  found = cells.load_all()
  assert {*found, *runs.REQUIRED_TABLES} == set(records.names())
  for name, cell in found.items():
    assert cell.read(records.read(name))[0] is not None, name


@pytest.mark.parametrize(
  'stored, noise, holds, moved',
  [
    ([2.0, 2.1, 2.2], {}, 1.81, 2.21),  # the first seed, and two deviations
    (2.0, {}, 2.009, 2.02),
    (2.0, {}, 2.0, float('nan')),
    (1000, {}, 1000, 1001),
    (2.0, {'within': 0.1}, 1.91, 1.8),
    (2.0, {'factor': 1.5}, 2.9, 1.3),
    ('-0.020', {}, -0.0205, 0.02),
    ('0.82 to 1.10', {}, 1.0, 1.2),
    ('yes', {}, 'yes', 'no'),
  ],
)
def test_a_cell_holds_only_within_its_noise(stored, noise, holds, moved):
  record = records.Record(
    command='none',
    kind='measured',
    commit='none',
    hardware={},
    columns=[records.Column('run'), records.Column('loss', '', '.2f')],
    rows=[['a', None], ['b', stored]],
  )
  cell = cells.Cell('b', 'loss', None, **noise)
  assert cell.compare(record, holds)[0]
  assert not cell.compare(record, moved)[0]


@pytest.mark.slow
def test_the_command_confirms_a_result_and_no_falsified_one(tmp_path, capsys):
  name = 'paper_psp'
  with pytest.raises(SystemExit, match='0'):
    command.main([name, f'--workdir={tmp_path / "true"}'])
  assert capsys.readouterr().out.startswith(f'{name} holds: ')

  record = records.read(name)
  stored, _ = cells.load_all()[name].read(record)
  stored[:] = [x + 5 for x in stored]
  records.write(name, folder=tmp_path, **vars(record))
  assert running.recheck(name, tmp_path, tmp_path).startswith('moved: ')


@pytest.mark.parametrize(
  'outcome, status', [('skipped', 0), ('moved', 1), ('failed', 1)]
)
def test_the_summary_lists_results_that_do_not_hold(
  monkeypatch, capsys, outcome, status
):
  outcomes = {'digits': 'holds: x', 'methods': f'{outcome}: y'}
  monkeypatch.setattr(running, 'recheck', lambda name, _: outcomes[name])
  with pytest.raises(SystemExit, match=str(status)):
    command.main(list(outcomes))
  assert capsys.readouterr().out.endswith(f'hold: 1\n{outcome}: methods\n')


def test_an_unknown_result_is_one_line():
  with pytest.raises(SystemExit, match=r"^recheck: .*'digitz'.*$"):
    command.main(['digitz'])


def test_a_superseded_result_is_read_and_rewritten_where_it_lies(tmp_path):
  fields = vars(records.read('network_digits'))
  records.write('old', folder=tmp_path / records.SUPERSEDED, **fields)
  records.write('old', folder=tmp_path, **fields | {'note': 'new'})
  assert records.read('old', tmp_path).note == 'new'
  assert not records.names(tmp_path)

"""Stored runs know their programs, and the tables mark those that have changed."""

import re

import jax
import optax
import pytest

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.benchmarks import reporting
from experiments.stale import __main__ as command
from experiments.stale import runs
from experiments.workloads import board, suite, training
from jax_dsgd.transforms._methods import recipe

# These name algorithms of the catalog, whose recurrences never change.
CATALOG = {'families', 'local_updates', 'paper_wagma'}
WORKLOADS = ['regression', 'sparse']  # with Adam, and with SGD


def test_every_result_that_names_a_method_knows_its_runs():
  for name in set(records.names()) - CATALOG:
    record = records.read(name)
    if programs.names_method(str([record.rows, record.columns])):
      assert name in runs.TABLES
  for name in runs.TABLES:
    found = programs.runs(name, records.read(name))
    assert any(x.rows for x in found.values()), name


@pytest.mark.sampled
@pytest.mark.parametrize('name', sorted(runs.TABLES))
def test_the_program_of_a_stored_run_is_lowered(name):
  *_, run = programs.runs(name, records.read(name)).values()
  assert re.fullmatch('[0-9a-f ]{12,}', run.program())


@pytest.mark.parametrize('name', ['compose', 'workloads-compositions'])
def test_a_composition_is_a_run_even_if_its_name_has_no_call(name):
  record = records.read(name)
  assert set(programs.runs(name, record)) == {x for x, *_ in record.rows} - {
    'dense'
  }


def test_a_hash_follows_the_steps_and_not_names_or_metrics():
  def hashed(name='scale', factor=2.0, metric=1.0, **options):
    def scale(x):
      return optax.tree.scale(factor, x)

    scale.__name__ = name
    tx = optax.GradientTransformation(
      lambda _: {name: 0.0},
      lambda x, state, _: (jax.jit(scale)(x), {name: state[name] + metric}),
    )
    return programs.of_steps(tx, 2, **options)

  assert hashed() == hashed('other') == hashed(metric=3.0) != hashed(factor=3.0)
  assert hashed(whole_state=True) != hashed(metric=3.0, whole_state=True)


@pytest.fixture
def suite_run(tmp_path, monkeypatch):
  """Returns a function that completes a small board, and returns what it has trained."""
  entries = {x: board.ENTRIES[x] for x in ('error_feedback', 'local_steps')}
  monkeypatch.setattr(board, 'ENTRIES', entries)
  monkeypatch.setattr(runs.cells, 'data', str)
  dense = board.TUNED.dense
  records.write(dense, folder=tmp_path, **vars(records.read(dense)))

  def run(loss=1.0):
    calls = []

    def trainer(workload, task, method, workers):
      calls.append((workload, method))
      return lambda rate, steps, seed: training.Result(loss + seed / 100, 100)

    monkeypatch.setattr(training, 'trainer', trainer)
    board.run(WORKLOADS, '', tmp_path, tmp_path)
    return calls

  run()
  return run


def test_a_changed_constant_marks_and_reruns_exactly_its_cells(
  suite_run, tmp_path
):
  page = f'<!-- results: {board.NAME} -->\n<!-- end -->'
  assert tables.MARK not in tables.refreshed(page, tmp_path)
  record = records.read(board.NAME, tmp_path)
  with recipe.varied(linear_outer_gains=((2, 1.0), (8, 1.5))):
    marked = tables.stale_cells(board.NAME, tmp_path)
    assert {record.columns[j].title for _, j in marked} == {'local_steps'}
    assert {record.rows[i][0].strip('*') for i, _ in marked} == {
      'sparse',
      *(x + y for x in ('median', 'worst') for y in ('', ', tuning set')),
      'times fewer bytes, median',
    }
    assert (
      tables.refreshed(page, tmp_path).count(tables.MARK) == len(marked) + 1
    )
    assert suite_run() == [(suite.ALL['sparse'], dsgd.local_steps)]
    assert not tables.stale_cells(board.NAME, tmp_path)


@pytest.mark.parametrize(('loss', 'remaining'), [(1.001, 2), (1.02, 4)])
def test_a_run_without_a_hash_is_stale_until_it_is_reproduced(
  loss, remaining, hashes, suite_run, tmp_path
):
  assert not suite_run(loss)
  stored = vars(records.read(board.NAME, tmp_path)) | {'programs': {}}
  records.write(board.NAME, folder=tmp_path, **stored)
  assert len(programs.stale_runs(board.NAME, tmp_path)) == 4
  command.renew(board.NAME, 'sparse', tmp_path)
  assert len(programs.stale_runs(board.NAME, tmp_path)) == remaining
  assert vars(records.read(board.NAME, tmp_path)) | {'programs': {}} == stored


def test_cached_hashes_hold_only_for_their_source(tmp_path, monkeypatch):
  def read():
    return programs._known.__wrapped__(tmp_path, recipe.DEFAULT)

  programs._known(tmp_path, recipe.DEFAULT)['run'] = 'a'
  programs.save_known(tmp_path)
  assert read() == {'run': 'a'}
  monkeypatch.setattr(programs, '_SOURCE', 'edited')
  assert not read()


def test_a_benchmark_stamps_the_rows_that_it_records(tmp_path, monkeypatch):
  monkeypatch.setattr(reporting, 'is_recording', lambda: True)
  monkeypatch.setattr(records, 'FOLDER', tmp_path)
  rows = [{'Method': x, 'Time': 1.0} for x in ('dense', 'sign_momentum')]
  reporting.Table('muon_step', 'muon', rows).show()
  assert not tables.stale_cells('muon_step', tmp_path)
  with recipe.varied(abstain_below=0.2):
    assert tables.stale_cells('muon_step', tmp_path) == {(1, 1)}


def test_the_command_lists_stale_runs_with_their_minutes(monkeypatch, capsys):
  run = programs.Run(str, [0], cpu_seconds=120)
  monkeypatch.setattr(programs, 'stale_runs', lambda _: {'a': run, 'b': run})
  with pytest.raises(SystemExit, match='1'):
    command.main(['methods'])
  assert re.search('methods +2 of 5 +4 +python', capsys.readouterr().out)
  with pytest.raises(SystemExit, match='stale: a result must be'):
    command.main(['method'])

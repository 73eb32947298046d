"""Stored runs know their programs, and `experiments.stale` lists those that have changed."""

import re
import sys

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

WORKLOADS = ['regression', 'sparse']  # with Adam, and with SGD
# A change of a constant, and the one run that it reaches
OF_LOCAL_STEPS = {'linear_outer_gains': ((2, 1.0), (8, 1.5))}
CHANGED = 'local_steps; sparse'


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
  monkeypatch.setattr(runs, '_mnist_folder', str)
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


def test_a_changed_constant_lists_and_reruns_exactly_its_runs(
  suite_run, tmp_path, monkeypatch
):
  assert not programs.stale_runs(board.NAME, tmp_path)
  first = dsgd.__version__
  monkeypatch.setattr(dsgd, '__version__', '9.0.0')
  with recipe.varied(**OF_LOCAL_STEPS):
    assert list(programs.stale_runs(board.NAME, tmp_path)) == [CHANGED]
    assert not programs.stale_runs(board.NAME, tmp_path, ['error_feedback'])
    assert suite_run() == [(suite.ALL['sparse'], dsgd.local_steps)]
    assert not programs.stale_runs(board.NAME, tmp_path)
  assert f'release {first} and 9.0.0;' in tables.of_result(board.NAME, tmp_path)


def test_a_new_jax_makes_runs_unchecked_and_none_stale(
  hashes, suite_run, tmp_path, monkeypatch
):
  monkeypatch.setattr(jax, '__version__', 'new')
  hashes[8] = 'lowered differently'
  assert not programs.stale_runs(board.NAME, tmp_path)
  assert len(programs.unchecked_runs(board.NAME, tmp_path)) == 4
  with pytest.warns(UserWarning, match='even if their program has changed'):
    assert not suite_run(loss=2.0)
  # A run that is not reproduced is no longer in doubt.
  command.renew(board.NAME, CHANGED, tmp_path)
  assert list(programs.stale_runs(board.NAME, tmp_path)) == [CHANGED]


@pytest.mark.slow
def test_hashes_are_carried_to_a_new_jax_and_stale_runs_stay_stale(
  suite_run, tmp_path, monkeypatch
):
  with recipe.varied(**OF_LOCAL_STEPS):
    suite_run()
  # Only this process has the new JAX.
  monkeypatch.setattr(jax, '__version__', 'new')
  monkeypatch.setattr(programs, 'of_steps', lambda *_: 'lowered differently')
  monkeypatch.setattr(runs, '_hash', runs._hash.__wrapped__)
  command.carry(board.NAME, sys.executable, tmp_path)
  assert not programs.unchecked_runs(board.NAME, tmp_path)
  assert list(programs.stale_runs(board.NAME, tmp_path)) == [CHANGED]
  assert suite_run() == [(suite.ALL['sparse'], dsgd.local_steps)]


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


def test_a_benchmark_stamps_the_rows_that_it_records(tmp_path, monkeypatch):
  monkeypatch.setattr(reporting, 'is_recording', lambda: True)
  monkeypatch.setattr(records, 'FOLDER', tmp_path)
  rows = [{'Method': x, 'Time': 1.0} for x in ('dense', 'sign_momentum')]
  reporting.Table('muon_step', 'muon', rows).show()
  assert not programs.stale_runs('muon_step', tmp_path)
  with recipe.varied(abstain_below=0.2):
    assert list(programs.stale_runs('muon_step', tmp_path)) == ['sign_momentum']


def test_the_command_lists_stale_runs_with_their_minutes(monkeypatch, capsys):
  run = programs.Run(str, cpu_seconds=120)
  monkeypatch.setattr(
    programs, 'stale_runs', lambda *_, **__: {'a': run, 'b': run}
  )
  with pytest.raises(SystemExit, match='1'):
    command.main(['methods'])
  assert re.search('methods +2 of 6 +4 +python', capsys.readouterr().out)
  with pytest.raises(SystemExit, match='stale: a result must be'):
    command.main(['method'])


def test_a_release_requires_only_its_tables_and_rows(monkeypatch, capsys):
  monkeypatch.setattr(programs, '_is_of_other_jax', lambda _: False)
  monkeypatch.setattr(runs, '_hash', lambda *_: 'changed')
  monkeypatch.setattr(runs, 'REQUIRED_TABLES', ['workloads-savings'])
  monkeypatch.setattr(runs, 'REQUIRED_ROWS', {'methods': ['gossip']})
  with pytest.raises(SystemExit, match='1'):
    command.main(['--required'])
  _, *lines, _ = capsys.readouterr().out.splitlines()
  listed = [line.split()[0] for line in lines]
  assert listed == ['workloads-savings', 'methods', 'gossip']


def test_hashes_of_another_jax_do_not_pass(monkeypatch, capsys):
  monkeypatch.setattr(jax, '__version__', 'new')
  with pytest.raises(SystemExit, match='1'):
    command.main(['--required'])
  assert re.search('stale results: 0.*\nunchecked', capsys.readouterr().out)

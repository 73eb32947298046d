"""The suite of workloads: its measure, its stored dense runs, and its command."""

import gzip
import math

import jax
import numpy as np
import pytest

import jax_dsgd as dsgd
from experiments import records
from experiments.workloads import (
  board,
  costs,
  figure,
  lengths,
  margins,
  own,
  suite,
  tasks,
  training,
)

WORKLOAD = suite.TUNING['regression']
pytestmark = pytest.mark.usefixtures('hashes')


def scripted(factor):
  """The loss is factor / steps at the best learning rate, which is larger in shorter runs."""

  def run(learning_rate, steps, seed):
    best = WORKLOAD.start * (4 if steps < WORKLOAD.steps else 1)
    miss = 1 + abs(math.log2(learning_rate / best))
    return training.Result(factor * miss * (1 + seed / 1000) / steps, 100)

  return run


def test_dense_is_tuned_at_each_length_and_the_methods_are_not(
  tmp_path, monkeypatch
):
  calls = []

  def trainer(workload, task, method, workers=8):
    calls.append(method)
    return scripted(1 if method is training.dense else workers / 4)

  monkeypatch.setattr(training, 'trainer', trainer)
  for _ in range(2):  # The second finds all runs.
    board.run(['regression'], '', tmp_path, tmp_path)
  assert len(calls) == 1 + len(board.ENTRIES)
  table = records.read(board.NAME, tmp_path)
  assert table.cell('regression', 'gossip') == pytest.approx(2, rel=1e-3)
  worst = table.cell('**worst, tuning set**', 'error_feedback, 32 workers')
  assert worst == pytest.approx(8, rel=1e-3)
  assert table.cell('**worst, test set**', 'gossip') is None
  saving, _ = board.points(tmp_path)['error_feedback, 32 workers']['regression']
  assert saving == pytest.approx((31 / 32) / (7 / 8))


def test_a_table_names_a_divergence(tmp_path, monkeypatch):
  def trainer(workload, task, method, workers=8):
    return scripted(1 if method is training.dense else math.inf)

  monkeypatch.setattr(training, 'trainer', trainer)
  board.run(['regression'], '', tmp_path, tmp_path, only=['gossip'])
  assert (
    records.read(board.NAME, tmp_path).cell('**worst**', 'gossip') == 'diverges'
  )


def test_the_figure_shows_the_headlines():
  left, right = figure.draw().axes
  lines = [list(x.get_xdata()) for x in right.lines]
  for bar, found in zip(left.patches, figure.headlines().values(), strict=True):
    assert bar.get_width() == found.saving
    assert found.as_given in lines and found.tuned in lines


@pytest.mark.parametrize('worst', [4.0, board.DIVERGES])
def test_the_figure_labels_a_run_that_diverged(worst, monkeypatch):
  found = figure.Headline(9, [1.0, 2.0], [1.0, worst])
  monkeypatch.setattr(figure, 'headlines', lambda: {'gossip': found})
  labels = [x.get_text() for x in figure.draw().axes[1].texts]
  assert labels == [board.DIVERGES] * (worst == board.DIVERGES)


def test_a_seed_that_diverges_gives_the_highest_cost():
  reference = costs.reference(WORKLOAD, scripted(1))
  assert reference.cost([1e-9, 1e-9, math.inf]) == pytest.approx(16)


def test_no_dense_curve_is_flat_and_the_test_set_is_held_out():
  references = board.references()
  assert list(references) == list(suite.ALL)
  assert suite.TEST and not suite.TEST.keys() & suite.TUNING.keys()
  assert {k for k, x in references.items() if x.least_progress < 2} == set()


def test_each_length_is_compared_with_tuned_dense_runs(tmp_path, monkeypatch):
  calls = []

  def trainer(workload, task, method, workers=8):
    calls.append(method)
    return scripted(1 if method is training.dense else 3)

  monkeypatch.setattr(training, 'trainer', trainer)
  monkeypatch.setattr(lengths, 'PERIODS', {32: (8,)})
  for _ in range(2):  # The second finds all runs.
    lengths.run(tmp_path, tmp_path)
  assert len(calls) == 4
  rows = records.read(lengths.NAME, tmp_path).rows
  assert [x[0].split(',')[0] for x in rows] == ['Muon', 'AdamW']
  for row in rows:
    assert row[1:] == pytest.approx([3, 3, 3], rel=1e-3)


@pytest.mark.slow
def test_dense_training_does_not_depend_on_the_workers_and_is_what_is_stored():
  workload, stored = (
    suite.ALL['least_squares'],
    board.references()['least_squares'],
  )
  task = workload.task('')
  steps = round(costs.LENGTHS[0] * workload.steps)
  for workers in (1, 8):
    run = training.trainer(workload, task, training.dense, workers)
    losses = [run(stored.learning_rates[0], steps, x).loss for x in costs.SEEDS]
    np.testing.assert_allclose(losses, stored.losses[0], rtol=1e-3)


def test_as_given_nothing_is_tuned_and_a_workload_has_its_own_workers(
  tmp_path, monkeypatch
):
  calls = set()

  def trainer(workload, task, method, workers):
    def run(rate, steps, seed):
      calls.add((rate, workers))
      is_dense = method is training.dense
      return training.Result(
        (1 if is_dense else 2) / steps, 100 if is_dense else 4
      )

    return run

  workload = board.AS_GIVEN.workloads['many_workers']._replace(task=str)
  monkeypatch.setitem(board.AS_GIVEN.tuning, 'many_workers', workload)
  monkeypatch.setattr(training, 'trainer', trainer)
  board.run(
    ['many_workers'],
    '',
    tmp_path,
    tmp_path,
    track=board.AS_GIVEN,
    only=['gossip'],
  )
  assert calls == {(0.001, 32)}
  points = board.points(tmp_path, board.AS_GIVEN)
  assert points.pop('gossip') == {
    'many_workers': pytest.approx((25, 2), rel=1e-3)
  }
  assert not any(points.values())


def test_the_tails_are_shown_beside_the_cost(tmp_path, monkeypatch):
  def trainer(workload, task, method, workers):
    factor = 1 if method is training.dense else 2
    return lambda rate, steps, seed: training.Result(
      factor / steps, 100, tail={'tail loss': factor * steps + seed}
    )

  workload = board.AS_GIVEN.workloads['wikitext']._replace(task=str, steps=160)
  monkeypatch.setitem(board.AS_GIVEN.tuning, 'wikitext', workload)
  monkeypatch.setattr(training, 'trainer', trainer)
  board.run(
    ['wikitext'], '', tmp_path, tmp_path, track=board.AS_GIVEN, only=['gossip']
  )
  rows = {x: y for x, *y in records.read(board.AS_GIVEN.tails, tmp_path).rows}
  assert rows.pop('dense') == [1, [161, 162, 163]]
  assert rows.pop('gossip') == [pytest.approx(2), [321, 322, 323]]
  assert list(rows.values()) == [[None, None]] * 5


def test_the_dense_curves_of_the_workloads_with_a_tail_are_not_flat():
  references = board.references(track=board.AS_GIVEN)
  for name in ('next_item', 'wikitext'):
    assert references[name].tail and references[name].least_progress > 2


def test_the_tail_is_the_rarest_four_fifths_of_the_outputs():
  class Identity:
    apply = staticmethod(lambda params, x: x)

  # Of 100 outputs, output i has rank i. The first target is not in the tail.
  logits = np.tile(-np.arange(100.0), (4, 1))
  logits[1, 20] = 0.5  # Only this rare target is among the first 20.
  examples = logits, np.array([19, 20, 20, 99])
  task = tasks._with_tail(Identity, examples, examples, has_recall=True)
  losses = np.log(np.exp(logits).sum(1)) - logits[range(4), examples[1]]
  assert jax.tree.map(float, task.tail(None, *examples)) == pytest.approx(
    {'tail loss': losses[1:].mean(), 'tail recall@20': 1 / 3}
  )


def test_wikitext_is_read_beside_mnist_and_ranked_by_the_training_text(
  tmp_path,
):
  texts = {'test': 'b a a a <unk> <unk>', 'valid': 'a b c'}
  for split, text in texts.items():
    file = tmp_path / f'wikitext2_{split}.txt.gz'
    file.write_bytes(gzip.compress(text.encode()))
  task = tasks.wikitext(f'{tmp_path}/mnist/', count=3, length=2)
  assert [x[0].tolist() for x in task.train] == [[2, 0], [0, 0]]
  assert [x[0].tolist() for x in task.test] == [[0, 2], [2, 1]]


@pytest.mark.slow
def test_an_own_method_gets_the_row_of_an_equal_one_of_ours(
  tmp_path, monkeypatch
):
  """On one workload without MNIST. The second call trains nothing."""
  track = board.TUNED._replace(test={'sparse': suite.TUNING['sparse']})
  monkeypatch.setattr(own, '_TRACKS', {'tuned': track})
  monkeypatch.setattr(own.calibration, 'COLUMNS', {})
  mine, *ours = own.rows('jax_dsgd:quantized_all_reduce', '', tmp_path, True)
  assert [
    x['method'] for x in ours if [*x.values()][1:] == [*mine.values()][1:]
  ] == ['quantized_all_reduce']
  monkeypatch.setattr(own.training, 'trainer', None)
  assert (
    own.rows('jax_dsgd:quantized_all_reduce', '', tmp_path, True)[0] == mine
  )


@pytest.mark.slow
@pytest.mark.parametrize('track', board.TRACKS.values(), ids=board.TRACKS)
def test_the_vote_accepts_each_workload_on_which_it_runs(track, monkeypatch):
  monkeypatch.undo()  # The hashes of `hashes` trace nothing.
  for name, workload in track.workloads.items():
    if 'sign_momentum' in track.entries(name):
      board.program('sign_momentum', name, track.name)
    else:
      with pytest.raises(ValueError, match='weight decay'):
        training.program(workload, dsgd.sign_momentum)


@pytest.mark.slow
def test_the_vote_has_margins_only_with_a_momentum(monkeypatch):
  monkeypatch.undo()
  found = margins.of_entry('sign_momentum')
  assert found.pop('no momentum') is None and min(found.values()) > 0.2
  assert margins.program('sign_momentum')

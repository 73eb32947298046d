"""What the result file of each config holds: its seeds, columns and curves."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from experiments import records
from jax_dsgd.trainer.results.runs import Run

SECONDS = 'simulated_seconds'
BYTES = 'bytes_on_link'
_POINTS = 13  # of a stored curve, at most


class Measure(NamedTuple):
  """A column, and its values [seeds] for a run, given the first run of the sweep."""

  column: records.Column
  values: Callable[[Run, Run], np.ndarray | None]


class Summary(NamedTuple):
  """How the sweep of a config becomes a table.

  Attributes:
    note: the sentence that opens the caption.
    measures: the columns after the name of the run.
    seeds: how many each setting runs with.
    curve: the metric that the figure shows.
    along: the metrics on its x axes. With simulated seconds first, all runs are
      cut at the last second that they share.
    flags: further flags of the sweep.
  """

  note: str
  measures: Sequence[Measure]
  seeds: int = 5
  curve: str = 'test_loss'
  along: Sequence[str] = ('step', BYTES)
  flags: Sequence[str] = ()


def _percent(title: str) -> records.Column:
  return records.Column(title, '%', '.1f', 100)


def _megabytes(title: str) -> records.Column:
  return records.Column(title, 'MB', ',.3f', 1e-6)


def _last(metric: str, column: records.Column) -> Measure:
  """Returns the measure that is a metric at the last evaluation."""
  return Measure(column, lambda run, first: run.last(metric))


def _to_target(
  metric: str, target: float, column: records.Column, per_round: bool = False
) -> Measure:
  """Returns a metric at the first evaluation that reaches a target in every seed."""

  def values(run, first):
    reached = run.reached(metric, target)
    if reached is None or not per_round:
      return reached
    return reached / run.config['algorithm']['period']

  return Measure(column, values)


def _rounds_to(target: float, text: str) -> Measure:
  column = records.Column(f'rounds to {text}', '', '.1f')
  return _to_target('step', target, column, per_round=True)


def _bytes_to(target: float, text: str) -> Measure:
  return _to_target(BYTES, target, _megabytes(f'link bytes to {text}'))


def _seconds_to_first(run: Run, first: Run) -> np.ndarray | None:
  """Returns when each seed reaches the last test loss of the first run with that seed."""
  seconds = []
  for seed, lines in run.seeds.items():
    target = first.seeds[seed][-1]['test_loss']
    reached = [x for x in _evaluations(lines) if x['test_loss'] <= target]
    if not reached:
      return None
    seconds.append(reached[0][SECONDS])
  return np.array(seconds)


def _server_bytes(run: Run, first: Run) -> np.ndarray | None:
  """Returns the bytes on a parameter server's link, in the busier direction."""
  answers = run.last('bytes_received')
  if np.isnan(answers).any():
    return None
  return run.config['workers'] * np.maximum(answers, run.last(BYTES))


def _fewer(run: Run, first: Run) -> np.ndarray:
  return first.last(BYTES) / run.last(BYTES)


def _first_accuracy(run: Run, first: Run) -> np.ndarray:
  return run.column('accuracy')[1][:, 0]


_LOSS = _last('test_loss', records.Column('test loss', '', '.3f'))
_ACCURACY = _last('accuracy', _percent('test accuracy'))
_WORST = _last('accuracy_worst', _percent('worst local model'))
_LINK = _last(BYTES, _megabytes('link bytes'))
_SENT = (_LINK, Measure(records.Column('times fewer bytes', '', '.1f'), _fewer))
_SERVER = Measure(_megabytes("server's link bytes"), _server_bytes)
_TRAINING = _last('loss', records.Column('training loss', '', '.3f'))
_TIMED = (SECONDS, BYTES)
_NATS = 'in nats per character'

SUMMARIES = {
  'adds': Summary(
    'Accuracy of the next character on 5,023 test examples. The bytes of subnets are modeled.',
    [
      *(_rounds_to(0.4, '40 %'), _bytes_to(0.4, '40 %')),
      *(_rounds_to(0.45, '45 %'), _bytes_to(0.45, '45 %')),
      *(_ACCURACY, _LINK),
    ],
    curve='accuracy',
  ),
  'adds_label_skew': Summary(
    'On 10,000 test examples. The bytes of subnets are modeled.',
    [Measure(_percent('after a tenth'), _first_accuracy), _ACCURACY, _LINK],
    curve='accuracy',
  ),
  'async_local_sgd': Summary(
    "At the last evaluation within DiLoCo's 800 simulated "
    f'seconds, {_NATS}. The last column is the time to that loss of DiLoCo with the '
    'same seed.',
    [
      *(_LOSS, _LINK, _SERVER),
      Measure(
        records.Column("time to DiLoCo's loss", 's', '.0f'), _seconds_to_first
      ),
    ],
    along=_TIMED,
  ),
  'billion': Summary(
    f'The small models after 480 steps, {_NATS}.', [_LOSS, *_SENT]
  ),
  'block_cyclic': Summary(
    'After 1,600 steps, on 359 test images. Each block of two classes is '
    'classified by its own model.',
    [
      _ACCURACY,
      *(
        _last(f'accuracy_part{i}', _percent(f'{2 * i} and {2 * i + 1}'))
        for i in range(5)
      ),
      _LINK,
    ],
    curve='accuracy',
  ),
  'compose': Summary(
    'After 320 steps, on 359 test images.', [_LOSS, _ACCURACY, *_SENT], seeds=3
  ),
  'digits': Summary(
    'After 1,000 steps. Each seed has its own split and 359 test images.',
    [_ACCURACY, _WORST, *_SENT],
  ),
  'dlrm': Summary(
    'After one pass over 100,000 impressions, which all seeds share.',
    [
      _last(
        'normalized_entropy', records.Column('normalized entropy', '', '.3f')
      ),
      _LINK,
    ],
    along=(),
  ),
  'dtfl': Summary(
    'On 359 test images, for 60 rounds. Link bytes are those of the '
    'parameters, without activations.',
    [
      _rounds_to(0.9, '90 %'),
      _to_target(SECONDS, 0.9, records.Column('time to 90 %', 's', '.0f')),
      _last(SECONDS, records.Column('time of all rounds', 's', ',.0f')),
      *(_ACCURACY, _LINK),
    ],
    along=('step', SECONDS),
  ),
  'failures': Summary(
    f'After 900 simulated seconds, {_NATS}. Goodput is the share of all '
    "learners' time that went into merged work.",
    [_LOSS, _LINK, _last('useful_time', _percent('goodput'))],
    along=_TIMED,
  ),
  'fashion': Summary(
    'After 400 steps. Each seed has its own split.', [_ACCURACY, *_SENT]
  ),
  'fed_avg': Summary(
    f'The test loss is {_NATS}. The runs end after 600, 60 and 20 rounds.',
    [_rounds_to(2.5, '2.5'), _bytes_to(2.5, '2.5'), _LOSS],
  ),
  'finetune': Summary(
    'distilgpt2 after 32 steps, on 2,048 test tokens.', [_LOSS, *_SENT], seeds=1
  ),
  'gossip': Summary(
    'After 1,000 steps. Each seed has its own split and 359 test images.',
    [_ACCURACY, _WORST, *_SENT],
    curve='test_loss_worst',
  ),
  'large_batch': Summary('After 8 epochs.', [_ACCURACY, *_SENT]),
  'local_updates': Summary(f'After 960 steps, {_NATS}.', [_LOSS, *_SENT]),
  'low_communication': Summary(f'After 600 steps, {_NATS}.', [_LOSS, *_SENT]),
  'methods': Summary(f'After 400 steps, {_NATS}.', [_LOSS, *_SENT], seeds=1),
  'pipeline': Summary(
    f'After 400 steps, {_NATS}. The training loss is the mean of the last 50 '
    'steps. Link bytes are the sum over the three stages.',
    [_TRAINING, _LOSS, *_SENT],
  ),
  'pipeline_finetune': Summary(
    'distilgpt2 after 6 epochs. The training loss is the mean of the last '
    'epoch. Link bytes are the sum over the three stages.',
    [_TRAINING, _LOSS, *_SENT],
    seeds=1,
  ),
  'pretrain': Summary(
    'The small Llama after 480 steps, in nats per byte.',
    [_LOSS, *_SENT],
    seeds=1,
  ),
  'quadratics': Summary(
    'The loss above its minimum after 2,000 steps. Each seed has other quadratics.',
    [
      _last('test_loss', records.Column('averaged model', '', '.4f')),
      _last('test_loss_worst', records.Column('worst local model', '', '.4f')),
      *_SENT,
    ],
  ),
  'shakespeare': Summary(f'After 1,500 steps, {_NATS}.', [_LOSS, *_SENT]),
  'sharded': Summary(
    f'After 960 steps, {_NATS}, on emulated workers without shards.',
    [_LOSS, *_SENT],
    flags=('--config.runtime=emulate', '--config.shards=1'),
  ),
  'stragglers': Summary(
    'After about 145 simulated seconds, on 359 test images. The last column '
    'is the time to the final loss of BSP with the same seed.',
    [
      *(_LOSS, _ACCURACY, _LINK, _SERVER),
      Measure(
        records.Column("time to BSP's loss", 's', '.0f'), _seconds_to_first
      ),
    ],
    along=_TIMED,
  ),
}


def columns(summary: Summary) -> list[records.Column]:
  """Returns the heads of the table."""
  return [records.Column('run'), *(x.column for x in summary.measures)]


def fields(summary: Summary, runs: Sequence[Run]) -> dict[str, Any]:
  """Returns the fields of a record that follow from the runs of a sweep."""
  if tuple(summary.along[:1]) == (SECONDS,):
    # The last events of the runs are not at exactly the same time.
    end = 1.001 * min(run.last(SECONDS).min() for run in runs)
    runs = [until(run, end) for run in runs]
  rows = [
    [run.name, *(_cell(x, run, runs[0]) for x in summary.measures)]
    for run in runs
  ]
  return {
    'kind': 'measured+simulated' if SECONDS in summary.along else 'measured',
    'seeds': list(runs[0].seeds),
    'note': summary.note,
    'columns': columns(summary),
    'rows': rows,
    'curves': {run.name: _curve(summary, run) for run in runs if summary.along},
  }


def _evaluations(lines: Sequence[Mapping[str, Any]]) -> list[Any]:
  return [line for line in lines if line.get('test_loss') is not None]


def until(run: Run, end: float) -> Run:
  """Returns a run with only its evaluations up to a simulated second."""
  seeds = {
    seed: [line for line in _evaluations(lines) if line[SECONDS] <= end]
    for seed, lines in run.seeds.items()
  }
  return run._replace(seeds=seeds)


def _cell(measure: Measure, run: Run, first: Run) -> Any:
  """Returns one value per seed, or one for all if they agree. Bytes are integers."""
  values = measure.values(run, first)
  if values is None:
    return None
  if measure.column.unit == 'MB':
    values = np.rint(values).astype(int)
  return values[0] if (values == values[0]).all() else values


def _curve(summary: Summary, run: Run) -> dict[str, Any]:
  """Returns a few points: the x of the first seed, then y [points, seeds]."""
  _, y = run.column(summary.curve, along=summary.along[0])
  shared = np.flatnonzero(np.isfinite(y).all(0))
  chosen = np.linspace(0, len(shared) - 1, _POINTS).round().astype(int)
  points = shared[np.unique(chosen)]
  curve: dict[str, Any] = {
    name: run.column(summary.curve, along=name)[0][points]
    for name in summary.along
  }
  curve[summary.curve] = [[float(f'{x:.4g}') for x in y[:, i]] for i in points]
  return curve

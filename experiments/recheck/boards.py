"""The cells of the leaderboards, the workloads and the learned optimizers."""

from __future__ import annotations

import functools
import glob
from pathlib import Path
from typing import Any

import jax

import jax_dsgd as dsgd
from experiments import records
from experiments.recheck import cells
from experiments.recheck.cells import cell
from experiments.records import Record


def _first_seed(which: str, name: str, stored: Record, folder: Path) -> float:
  """Returns the final loss of an entry with its tuned values."""
  from experiments.leaderboard import boards, training

  results = getattr(boards, which)()
  values = results.values(name, results.read()[name])
  for text in filter(None, results.task.sources or ()):
    cells.require(glob.glob(text), text)
  trainer = training.Trainer(results.task)
  return trainer.run(results.entries[name], values, results.seeds[0]).losses[-1]


for _name, _board, _entry in (
  ('leaderboard', 'scratch', 'adamw_local_steps'),
  ('leaderboard-non-iid', 'non_iid', 'muon_error_feedback_non_iid'),
):
  cell(_name, _entry, 'test loss')(
    functools.partial(_first_seed, _board, _entry)
  )


@cell('leaderboard-seconds', 'muon_local_steps', 'internet')
def _seconds(stored: Record, folder: Path) -> float:
  """Simulates the stored run of the main board again."""
  from experiments.leaderboard import board, boards

  results, name = boards.scratch(), 'muon_local_steps'
  done = results.finished()
  seconds = results.seconds(name, done[name], 'internet')
  target = board.target_losses(done)[-1]
  return board.seconds_to(target, seconds[0], done[name].losses[0])


@cell(
  'leaderboard-dion', 'Dion, full rank, decay 0.95', 'test loss', within=0.015
)
def _dion(stored: Record, folder: Path) -> float:
  from experiments.leaderboard import dion_ablation

  return dion_ablation.final_loss('Dion, full rank, decay 0.95')


def _gap(
  study: str, entry: str, setting: str, stored: Record, folder: Path
) -> float:
  """Runs one setting of a study's entry again, and returns its gap to the stored dense runs."""
  from experiments.leaderboard import studies

  paths = [str(cells.data('mnist'))] if study == 'labels' else []
  kept = {
    key: run
    for key, run in stored.data.items()
    if not key.startswith(f'{entry}; {setting}; ')
  }
  name = studies.result_name(study)
  # The entry's other settings are not rerun, even if they are stale.
  stamps = {
    key: {'hash': studies.program(study, *run[:2]), 'jax': jax.__version__}
    for key, run in kept.items()
    if run[0] == entry
  }
  fields = vars(stored) | {'data': kept, 'programs': stamps}
  records.write(name, folder=folder, **fields)
  studies.run(study, paths, folder, only=[entry], folder=folder)
  return float(records.read(name, folder).cell(entry, setting))


for _study, _entry, _setting, _noise in (
  ('labels', 'muon_error_feedback_non_iid', 'sorted by label', 0.5),
  ('workers', 'muon_error_feedback', '32 workers', 0.01),
):
  cell(f'leaderboard-{_study}', _entry, _setting, within=_noise)(
    functools.partial(_gap, _study, _entry, _setting)
  )


def _short_workload(method: Any, result: str) -> tuple[float, list[float]]:
  """Returns a method's cost and test losses on the shortest workload."""
  from experiments.workloads import board, costs, training

  track = board.TRACKS[result]
  workload = track.workloads['short']
  dense = board.references(track=track)['short']
  task = workload.task(str(cells.data('mnist')))
  train = training.trainer(workload, task, method or training.dense)
  runs = [train(dense.learning_rate, workload.steps, x) for x in costs.SEEDS]
  losses = [run.loss for run in runs]
  return dense.cost(losses), losses


def _cost(result: str, stored: Record, folder: Path) -> float:
  cost, _ = _short_workload(dsgd.local_steps, result)
  return cost


def _dense_loss(result: str, stored: Record, folder: Path) -> float:
  _, losses = _short_workload(None, result)
  return losses[0]


for _name in ('workloads', 'workloads-as-given'):
  cell(_name, 'short', 'local_steps', within=0.1)(
    functools.partial(_cost, _name)
  )
  cell(f'{_name}-dense', 'short', 'Test loss')(
    functools.partial(_dense_loss, _name)
  )


@cell(
  'workloads-lengths',
  'Muon, 30,304 parameters, period 8',
  '96 steps',
  within=0.1,
)
def _cost_by_length(stored: Record, folder: Path) -> float:
  from experiments.workloads import costs, lengths

  dense = stored.data['Muon 32; dense']
  (losses,) = lengths.local_runs('Muon', 32, 8, dense, (96,))
  return 96 / costs.dense_length(losses, lengths.DENSE_STEPS, dense['losses'])


@cell('workloads-margins', 'local_steps', 'heavy ball', within=0.1)
def _margin(stored: Record, folder: Path) -> float:
  from experiments.workloads import margins

  return margins.of_entry('local_steps')['heavy ball']


@cell('workloads-calibration', 'error_feedback', 'Rare class, 8')
def _rare_class(stored: Record, folder: Path) -> float:
  from experiments.workloads import calibration

  shares = calibration.of_cell('error_feedback', 'Rare class, 8')
  return sum(shares) / len(shares)


@cell('workloads-compositions', 'gossip once per round', 'lstm: cost')
def _gossip_in_rounds(stored: Record, folder: Path) -> float:
  from experiments.workloads import compositions

  return compositions.of_cell('gossip once per round', 'lstm', '')[0]


@cell('workloads-scaling', 'local_steps', 'Tuned, 2', within=0.1)
def _two_workers(stored: Record, folder: Path) -> float:
  from experiments.workloads import scaling

  return scaling.of_cells('local_steps', 2, str(cells.data('mnist')))[1]


@cell('workloads-savings', 'gossip', 'Times fewer bytes', within=0.1)
def _audited_saving(stored: Record, folder: Path) -> float:
  from experiments.workloads import savings

  jax.config.update('jax_num_cpu_devices', savings.WORKERS)
  return savings.of_entry('gossip')


@cell('workloads-switching', 'sign_momentum', '`from_dense`, step 144')
def _switch(stored: Record, folder: Path) -> float:
  from experiments.workloads import switching

  return switching.of_seed('sign_momentum', stored.seeds[0])[0]


@cell('workloads-alarms', 'IID, defaults', 'Data differ')
def _false_alarms(stored: Record, folder: Path) -> float:
  """Repeats the runs that come closest to a false alarm."""
  from experiments.workloads import alarms, suite

  task = suite.ALL['lion'].task(str(cells.data('mnist')))
  return sum(map(bool, alarms.of_entry('lion', task, 'local_steps')['IID']))


def _published(recipe: str, text: str, stored: Record, folder: Path) -> float:
  from experiments.workloads import published

  return published.loss(recipe, 'error_feedback', cells.data(text).parent)


for _name, _text in (
  ('nanogpt', 'tinyshakespeare.txt'),
  ('distilgpt2', 'wikitext2_test.txt.gz'),
):
  cell(f'workloads-{_name}', 'error_feedback', 'Validation loss', within=0.015)(
    functools.partial(_published, _name, _text)
  )


@cell('workloads-resnet', 'local_steps', 'Test accuracy', within=0.005)
def _resnet(stored: Record, folder: Path) -> float:
  from experiments.workloads import resnet

  resnet.run(['local_steps'], str(cells.data('mnist')), folder)
  return records.read(resnet.NAME, folder).cell('local_steps', 'Test accuracy')


def _learned(metric: str, stored: Record, folder: Path) -> float:
  """Trains the digits with the shipped LOpt-A, which needs no tuning."""
  from experiments.meta import compare
  from jax_dsgd.trainer.config import loading

  config = loading.load(str(records.ROOT / 'configs' / 'lopt_a.py'))
  settings = config.get_config('results').to_dict()
  settings['tasks'] = {'digits': settings['tasks']['digits']}
  settings['methods'] = {'lopt_a': settings['methods']['lopt_a']}
  result = compare.compare(settings, str(folder))['digits']['lopt_a']
  return result[metric][0]


for _metric in ('mean', 'test'):
  cell(f'learned_{_metric}', 'lopt_a', 'digits')(
    functools.partial(_learned, _metric)
  )

"""The runs of the methods behind each table, and those that a release requires."""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator
from typing import Any

import jax_dsgd as dsgd
from experiments import programs, records, rerun
from experiments.benchmarks import (
  cpu_updates,
  delay,
  gpu_updates,
  muon,
  peak_memory,
  real_sizes,
  sites_speeds,
)
from experiments.benchmarks.slow_links import choice, network, recipes
from experiments.leaderboard import boards, studies, training, variants
from experiments.on_gpu import quality, speed, works
from experiments.programs import AXIS, Run
from experiments.records import Record
from experiments.workloads import (
  ablations,
  board,
  calibration,
  compositions,
  costs,
  lengths,
  margins,
  published,
  savings,
  scaling,
  switching,
)
from experiments.workloads import training as workloads
from jax_dsgd.transforms._methods import recipe

Runs = Iterator[tuple[str, Run]]


def of_result(name: str, record: Record) -> dict[str, Run]:
  """Returns the runs behind a table, by the keys of their stamps."""
  return dict(TABLES[name](record)) if name in TABLES else {}


@functools.cache
def _hash(_: recipe.Recipe, program: Callable[..., str], *args: Any) -> str:
  return program(*args)


def _once(program: Callable[..., str], *args: Any) -> Callable[[], str]:
  """Returns a `Run.program`. Tables that share a program lower it once."""
  return lambda: _hash(recipe.current.get(), program, *args)


def _by_row(
  program: Callable[..., str],
  labels: int = 1,
  is_run: Callable[[str], bool] = programs.names_method,
) -> Callable[[Record], Runs]:
  """For a table with one run per row, whose first cells are the arguments of `program`."""

  def runs(record):
    for row in record.rows:
      args = [str(x).strip('`') for x in row[:labels]]
      if is_run(args[0]):
        yield '; '.join(args), Run(_once(program, *args))

  return runs


# The workloads


def _workloads(track: board.Track, record: Record) -> Runs:
  for key, stored in record.data.items():
    entry, name = key.split('; ')
    program = _once(board.program, entry, name, track.name)
    repeat = functools.partial(_repeat_workload, track, entry, name, stored)
    yield key, Run(program, repeat=repeat)


def _tails(record: Record) -> Runs:
  """The table shows runs of the untuned track."""
  track = board.AS_GIVEN
  names = sorted({x.title.partition(':')[0] for x in record.columns[1:]})
  for entry in track.columns:
    for name in names:
      program = _once(board.program, entry, name, track.name)
      yield f'{entry}; {name}', Run(program, result=track.name)


def _mnist_folder() -> str:
  folder = os.environ.get('JAX_DSGD_DATA', '')
  path = os.path.join(folder, 'mnist')
  if not (folder and os.path.isdir(path)):
    raise FileNotFoundError('--data must name a folder that holds mnist/')
  return path


def _repeat_workload(
  track: board.Track, entry: str, name: str, stored: dict[str, Any]
) -> bool:
  workload = track.workloads[name]
  task = workload.task(_mnist_folder())
  train = workloads.trainer(workload, task, *track.entries(name)[entry])
  rate = board.references(track=track)[name].learning_rate
  run = train(rate, workload.steps, costs.SEEDS[0])
  has_bytes = run.link_bytes == stored['link_bytes']
  return has_bytes and programs.is_reproduced(stored['losses'], run.loss)


def _lengths(record: Record) -> Runs:
  for key in record.data:
    optimizer, _, period = key.split()
    if period != 'dense':
      yield key, Run(_once(lengths.program, optimizer, int(period)))


# The leaderboards


def _leaderboard(make: Callable[..., Any], result: str, record: Record) -> Runs:
  for name, *_ in record.rows:
    if not variants.is_of_method(name):
      continue
    run = Run(_once(_of_entry, make, name), result=result)
    if seeds := record.data.get(name, {}).get('runs'):
      run = run._replace(
        cpu_seconds=sum(x['cpu_seconds'] for x in seeds),
        repeat=functools.partial(_repeat_entry, make, name),
      )
    yield name, run


def _of_entry(make: Callable[..., Any], name: str) -> str:
  results = make([name])
  return variants.program(results.entries[name], results.task)


def _repeat_entry(make: Callable[..., Any], name: str) -> bool:
  results = make([name])
  stored = results.read()[name]
  if not stored.is_done:
    return False
  run = training.Trainer(results.task).run(
    results.entries[name], results.values(name, stored), results.seeds[0]
  )
  has_bytes = run.link_bytes == stored.runs[0]['link_bytes']
  return has_bytes and programs.is_reproduced(
    stored.losses[:, -1], run.losses[-1]
  )


def _study(name: str, record: Record) -> Runs:
  for key, (entry, setting, *_) in record.data.items():
    if variants.is_of_method(entry):
      yield key, Run(_once(studies.program, name, entry, setting))


# The benchmarks


def _across_sites(workers: int, *delays: int) -> Callable[..., str]:
  """Returns the hash of a variant of the config `methods`, and of its delayed forms."""
  fields = [{}, *({'algorithm.delay': x} for x in delays)]
  return lambda method, *_: ' '.join(
    rerun.program(method, {'workers': workers, 'batch_size': workers} | x)
    for x in fields
  )


def _of_site_memory(method: str, optimizer: str) -> str:
  inner = real_sizes.OPTIMIZERS[optimizer](1e-3)
  tx = getattr(dsgd, method)(inner, axis_name=AXIS)
  return programs.of_steps(tx, 2, programs.LARGE, whole_state=True)


def _of_muon_step(method: str) -> str:
  tx = getattr(dsgd, method)(dsgd.transforms.muon_adamw(1e-3), axis_name=AXIS)
  return programs.of_steps(tx, muon.WORKERS, programs.LARGE, whole_state=True)


def _on_cpus(method: str, case: str) -> str:
  return programs.of_wrapped_step(
    cpu_updates.method(method, case), cpu_updates.WORKERS
  )


def _on_gpus(row: str) -> str:
  tx = gpu_updates.METHODS[row]()
  return programs.of_wrapped_step(tx, gpu_updates.WORKERS, platform='cuda')


def _by_job(program: Callable[[str], str], record: Record) -> Runs:
  """For a table of `experiments.on_gpu`, whose data are the results of its jobs."""
  for key in filter(programs.names_method, record.data):
    yield key, Run(_once(program, key))


def _of_real_size(row: str) -> str:
  size, rest = row.split(': ')
  return real_sizes.program(size, *rest.split(', '))


def _choice(record: Record) -> Runs:
  """The first rows are computed from the stored race, and the others have their own runs."""
  for row in filter(programs.names_method, recipes.METHODS[network.LIBRARY]):
    yield row, Run(_once(network.program, row), result=recipes.NAME)
  for method in choice.METHODS:
    yield method, Run(_once(network.program, f'Muon, {method}'))


TABLES: dict[str, Callable[[Record], Runs]] = {
  **{k: functools.partial(_workloads, x) for k, x in board.TRACKS.items()},
  board.AS_GIVEN.tails: _tails,
  lengths.NAME: _lengths,
  ablations.NAME: _by_row(ablations.program),
  margins.NAME: _by_row(margins.program),
  calibration.NAME: _by_row(calibration.program),
  compositions.NAME: _by_row(compositions.program, is_run=bool),
  savings.NAME: _by_row(savings.program),
  scaling.NAME: _by_row(scaling.program),
  switching.NAME: _by_row(switching.program),
  **{
    f'workloads-{x}': _by_row(functools.partial(published.program, x))
    for x in published.RECIPES
  },
  'leaderboard': functools.partial(_leaderboard, boards.scratch, ''),
  'leaderboard-seconds': functools.partial(
    _leaderboard, boards.scratch, 'leaderboard'
  ),
  'leaderboard-non-iid': functools.partial(_leaderboard, boards.non_iid, ''),
  **{
    studies.result_name(x): functools.partial(_study, x)
    for x in studies.STUDIES
  },
  'methods': _by_row(rerun.program),
  'compose': _by_row(
    functools.partial(rerun.program, config='compose'),
    is_run=lambda x: x != 'dense',
  ),
  'sites_delay': _by_row(_across_sites(delay.SITES, 1), labels=2),
  'sites_delay_loss': _by_row(_across_sites(delay.EMULATED['workers'], 1)),
  'sites_speeds': _by_row(_across_sites(len(sites_speeds.SPEEDS[0]))),
  'sites_speeds_loss': _by_row(_across_sites(len(sites_speeds.SPEEDS[0]))),
  'sites_memory': _by_row(_of_site_memory, labels=2),
  'muon_step': _by_row(_of_muon_step),
  'cpu_updates': _by_row(_on_cpus, labels=2),
  'gpu_methods': _by_row(_on_gpus),
  'gpu_compilation': _by_row(lambda x: _on_gpus(f'dsgd.{x}, clipped')),
  'real_sizes': _by_row(_of_real_size),
  'peak_memory': _by_row(peak_memory.program),
  recipes.NAME: _by_row(network.program),
  'network_choice': _choice,
  **{
    name: functools.partial(_by_job, part.program)
    for part in (works, quality, speed)
    for name in filter(records.exists, part.tables({}))
  },
}

# A release requires today's hashes for the tables on which the manual's advice rests,
REQUIRED_TABLES = (
  *board.TRACKS,
  savings.NAME,
  scaling.NAME,
  lengths.NAME,
  calibration.NAME,
  margins.NAME,
  'gpu_methods',
)
# and for the rows of other tables whose figures the README quotes.
REQUIRED_ROWS = {
  'workloads-nanogpt': ('quantized_all_reduce', 'error_feedback'),
  'workloads-distilgpt2': ('quantized_all_reduce', 'error_feedback'),
  'leaderboard-workers': ('muon_local_steps',),
  recipes.NAME: (
    'Muon, quantized_all_reduce',
    'Muon, error_feedback',
    'Muon, local_steps',
  ),
}

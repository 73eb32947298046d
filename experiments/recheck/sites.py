"""The cells of the benchmarks across sites, on Ray, and on slow links."""

from __future__ import annotations

import ast
import contextlib
import statistics
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from experiments import records
from experiments.recheck.cells import by_title, cell
from experiments.records import Record


def _cache_compilations(folder: Path) -> None:
  """Lets emulated sites and paired runs share their compiled programs."""
  from jax_dsgd.trainer import start_up

  start_up.cache_compilations(str(folder))


@cell('network_recipes', 'Muon, local_steps', 'Steps')
def _recipes(stored: Record, folder: Path) -> float:
  from experiments.benchmarks.slow_links import network, tasks

  method = 'Muon, local_steps'
  index = [row[0] for row in stored.rows].index(method)
  run = {'task': 'text', 'library': network.LIBRARY, 'method': method}
  run |= {'rate': network.FASTEST, 'seed': stored.seeds[0]}
  run |= {'learning_rate': stored.data['Learning rate'][index]}
  (done,) = network.complete(folder, lambda rows: iter([] if rows else [run]))
  return tasks.PERIOD * len(done['losses'])


@cell('network_choice', '1.2 M, 30 Mbit/s', 'Choice over fastest', factor=1.3)
def _choice(stored: Record, folder: Path) -> float:
  from experiments.benchmarks.slow_links import choice, network

  rows = network.complete(folder, choice.missing_runs)
  row = choice.of_larger_model(choice.LINKS[0], rows)
  return by_title(row, 'Choice over fastest')


@cell('predictions', (100, 1000), 'Measured / predicted')
def _predictions(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import predictions

  rows = [x for x in predictions.measure_on_hosts(100) if x['nbytes'] == 10**6]
  return statistics.median(x['measured'] / x['predicted'] for x in rows)


# Ray's own traffic grows with the duration of a round.
@cell(
  'sites_rounds', 'sites on Ray, 4 bits', 'Ratio to the ledger', within=0.03
)
def _rounds(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import sites

  done = sites.run_part('sites', folder)
  return done['bytes'] / done['ledger']


# Ray's own traffic grows with the duration of a checkpoint.
@cell('sites_transfers', ('40 MB', 2), 'Checkpoint', within=0.03)
def _transfers(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import transfers

  done = transfers.on_hosts('40 MB:2')
  return done['checkpoint'] / done['model']


# Rounding differs between processors, and quantization amplifies it.
@cell('sites_faults_unequal', 'Test loss without faults', 'Value', within=0.01)
def _faults(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import sites

  return sites.without_faults(600, folder)['test_loss']


@cell('sites_faults_nat', 'Test loss without faults', 'Value', within=0.01)
def _faults_behind_nat(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import sites

  return sites.without_faults(220, folder)['test_loss']


@cell('sites_churn', '`local_steps`', 'Cost of eight outages')
def _churn(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import churn

  _cache_compilations(folder)
  run = churn.learner_and_steps('local_steps', seed=stored.seeds[0])
  churned, _ = churn.final_loss(*run, outages=churn.OUTAGES)
  undisturbed, _ = churn.final_loss(*run)
  return churned - undisturbed


# Rounding differs between processors, and signs amplify it.
@cell(
  'sites_delay', ('`sign_momentum`', 2.25), 'Delayed test loss', within=0.01
)
def _delay(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import delay

  _cache_compilations(folder)
  return delay.timed_loss('sign_momentum', 1)


@cell('sites_delay_loss', '`error_feedback`', 'Delayed test loss')
def _delay_loss(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import delay

  return delay.final_loss('error_feedback', 1, stored.seeds[0])


# Sleep sets the speeds, and the time of computation counts as lost.
@cell(
  'sites_speeds',
  '`compression`',
  "Share of the sites' throughputs",
  factor=1.15,
)
def _speeds(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import sites_speeds
  from jax_dsgd import actors

  with actors.Ray(resources={}) as pool:
    return sites_speeds.throughput('compression', pool)


@cell('sites_speeds_loss', '`compression`', 'Cost of unequal shares')
def _speeds_loss(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import sites_speeds

  _cache_compilations(folder)
  (row,) = sites_speeds.loss_table(stored.seeds[:1], ['compression']).rows
  return by_title(row, 'Cost of unequal shares')[0]


@cell('sites_memory', ('`compression`', 'AdamW'), 'Peak on the device')
def _memory(stored: Record, folder: Path) -> float:
  words = [sys.executable, '-m', 'tests.actors.sites_memory']
  with subprocess.Popen(
    words, cwd=records.ROOT, stdout=subprocess.PIPE, text=True
  ) as process:
    first_row = next(iter(process.stdout or ()))
    process.kill()
  peaks = ast.literal_eval(first_row.removeprefix('compression AdamW '))
  return peaks['device']


@contextlib.contextmanager
def _stragglers() -> Iterator[tuple[Any, Any]]:
  """Yields the benchmark `stragglers` with its default flags, and a local Ray."""
  from absl import flags

  from experiments.benchmarks import stragglers
  from jax_dsgd import actors

  flags.DEFINE_float('seconds', stragglers.SECONDS, 'As in the benchmark.')
  flags.FLAGS.mark_as_parsed()
  with actors.Ray() as pool:
    yield stragglers, pool


# Ray's overhead per task depends on the machine.
@cell('ray_throughput', 'synchronous', 'Error', within=0.1)
def _throughput(stored: Record, folder: Path) -> float:
  with _stragglers() as (stragglers, pool):
    return by_title(next(stragglers.throughput(pool)), 'Error')


# The stored speedups of single seeds range from 3.0 to 4.2.
@cell('ray_target', 'Prague', 'Speedup', factor=1.3)
def _target(stored: Record, folder: Path) -> float:
  systems = zip(stored.rows, stored.data['Learning rate'], strict=True)
  with _stragglers() as (stragglers, pool):
    synchronous, prague = (
      stragglers.seconds_to_target(row[0], learning_rate, stored.seeds[0], pool)
      for row, learning_rate in systems
    )
  return synchronous / prague


# Ray's heartbeats count too. A model that passed through the driver would add 4,900 kB.
@cell('ray_driver', 'Prague', 'Model of 4.9 MB', factor=1.5)
def _driver(stored: Record, folder: Path) -> float:
  with _stragglers() as (stragglers, pool):
    return by_title(next(stragglers.driver(pool)), 'Model of 4.9 MB')


@cell('ray_kills', 'Prague', 'Exact replay')
def _kills(stored: Record, folder: Path) -> str:
  with _stragglers() as (stragglers, pool):
    return by_title(next(stragglers.kills(pool)), 'Exact replay')


@cell('ray_subnets', 0.25, "Bytes sent over the ledger's")
def _subnets(stored: Record, folder: Path) -> float:
  with _stragglers() as (stragglers, pool):
    row = next(stragglers.subnets(pool))
  return by_title(row, "Bytes sent over the ledger's")

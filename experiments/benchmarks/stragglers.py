"""Runs every policy on Ray with one straggler, beside what the simulator predicts.

  python -m experiments.benchmarks.stragglers --figure=stragglers.png

Eight processes train an MLP on the digits. Their gradients are real, and each step
is stretched to `--seconds`, on one of them to five times as long. So the cores of
this machine do not decide the result. `experiments/benchmarks/sites.md` has the tables.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import pathlib
import re
import signal
import socket
import struct
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import numpy as np
import optax
from absl import flags, logging

from experiments.benchmarks import figures, reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import (
  actors,
  algorithms,
  clusters,
  codes,
  runtime,
  servers,
  simulation,
  topologies,
)
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import jobs
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.tasks import traces

_PARTS = ('throughput', 'target', 'driver', 'subnets', 'kills')

_AXIS: Any = {'axis_name': 'workers'}
SECONDS = 0.25  # the default of --seconds
_BATCH = 32
_TARGET = 0.3  # test loss
_SEEDS = (0, 1, 2)
_LEARNING_RATES = (0.35, 0.5, 0.7, 1.0, 1.4)
# A threshold of 1 loses throughput on equal machines.
_PRAGUE = simulation.group_generator(3, threshold=4)
_RIVALS = {
  'synchronous': (algorithms.allreduce_sgd, simulation.bulk()),
  'Prague': (algorithms.prague_sgd, _PRAGUE),
}
Rows = Iterator[reporting.Row]


def _job(
  method: Any, *, workers: int = 8, seed: int = 0, width: int = 64
) -> Any:
  """Returns the function with which each process builds a job."""
  settings = base.get_base().to_dict() | {
    'runtime': 'ray',
    'workers': workers,
    'clients': workers,
    'batch_size': workers * _BATCH,
    'seed': seed,
    'model': {'name': 'mlp', 'hidden': (width,)},
  }
  field = 'code' if isinstance(method, codes.TreeCode) else 'method'
  return lambda: dataclasses.replace(jobs.job(settings), **{field: method})


def _cluster(
  workers: int = 8, scale: float = 1.0, **options: Any
) -> clusters.Cluster:
  law = clusters.log_normal(scale * flags.FLAGS.seconds, 0.1)
  return clusters.with_stragglers(
    workers, fraction=1 / workers, law=law, **options
  )


def _systems() -> dict[str, tuple[Any, Any, int, clusters.Cluster]]:
  """Returns the method, the policy, the steps and the cluster of each system."""
  sim = simulation
  second = flags.FLAGS.seconds
  sgd = algorithms.allreduce_sgd(0.5, **_AXIS)
  fed_avg = algorithms.fed_avg(0.2, 5, **_AXIS)
  cube = topologies.one_peer_hypercube(8)
  one = _cluster()
  fifth = _cluster(scale=0.2)  # for tasks of several local steps
  return {
    'synchronous': (sgd, sim.bulk(), 6, one),
    'Prague': (algorithms.prague_sgd(0.5, **_AXIS), _PRAGUE, 200, one),
    'WAGMA': (
      algorithms.wagma_sgd(0.5, cube, group_size=2, period=5, **_AXIS),
      sim.wait_avoiding_groups(2, 5),
      10,
      one,
    ),
    'fastest-k': (sgd, sim.fastest(7), 20, one),
    'adaptive fastest-k': (
      sgd,
      sim.adaptive_fastest([32, 64], error=1, floor=8, contraction=0.2),
      25,
      one,
    ),
    'dynamic batching': (sgd, sim.dynamic_batching(256, least=4), 30, one),
    'CodedReduce': (codes.tree_code(2, 2, 1, seed=0), None, 19, _cluster(6)),
    'FedAvg, sampled': (
      fed_avg,
      sim.availability_weighted(3, score=sim.at_random),
      24,
      fifth,
    ),
    'AW-PSP': (
      fed_avg,
      sim.availability_weighted(3),
      30,
      _cluster(scale=0.2, up=8),
    ),
    'quorum': (
      algorithms.decoupled_diloco(optax.adam(1e-3), fragments=None, **_AXIS),
      sim.quorum(4, grace=0.3 * second),
      16,
      fifth,
    ),
    **_parameter_servers(one, fifth),
  }


def _parameter_servers(
  one: clusters.Cluster, fifth: clusters.Cluster
) -> dict[str, Any]:
  sim = simulation
  second = flags.FLAGS.seconds
  pushed = servers.async_sgd(0.05)
  sizes = np.full(8, _BATCH)
  return {
    'BSP': (pushed, sim.bsp(), 24, one),
    'SSP': (pushed, sim.ssp(2), 150, one),
    'PSP': (pushed, sim.psp(2), 400, one),
    'ASP': (pushed, sim.asp(), 130, one),
    'adaptive Hogbatch': (
      pushed,
      sim.adaptive_hogbatch(sizes, least=sizes // 4, most=2 * sizes),
      300,
      one,
    ),
    'DyLU': (
      servers.async_local_sgd(optax.sgd(0.05), 8),
      sim.dynamic_local_updates(20, least=2, grace=0.2 * second),
      180,
      fifth,
    ),
  }


def _predict(
  job: actors.Job, policy: Any, steps: int, cluster: clusters.Cluster
) -> Any:
  """Simulates a run from the injected delays alone."""
  if job.code is not None:
    return simulation.simulate_tree(cluster, job.code, rounds=steps)
  if isinstance(job.method, servers.ParameterServer):
    return traces.of_pushes(
      cluster,
      policy,
      job.method,
      params=job.params,
      pushes=steps,
      batch=_BATCH,
      seed=0,
    )
  policy = policy.with_steps(actors.period_of(job))
  return simulation.simulate_rounds(cluster, policy, rounds=steps, batch=_BATCH)


def _equal(x: Any, y: Any) -> str:
  return 'yes' if jax.tree.all(jax.tree.map(np.array_equal, x, y)) else 'NO'


def throughput(pool: actors.Ray) -> Rows:
  """Examples per second that went into the model, simulated and measured."""
  for name, (method, policy, steps, cluster) in _systems().items():
    job = _job(method, workers=cluster.size)
    records = actors.Records(log_every=steps)
    run = actors.train(
      job, policy, steps=steps, pool=pool, cluster=cluster, records=records
    )
    rates = []
    for trace in (_predict(job(), policy, steps, cluster), run.trace):
      examples = steps * cluster.size * _BATCH  # of a tree code
      if policy is not None:
        examples = (trace.steps * trace.examples).sum()
      rates.append(examples / trace.seconds[-1])
    yield {
      'System': name,
      Column('Simulated', 'examples/s', '.0f'): rates[0],
      Column('Measured', 'examples/s', '.0f'): rates[1],
      Column('Error', '', '+.0%'): rates[0] / rates[1] - 1,
      'Exact replay': _equal(actors.replay(job, run.trace), run.params),
    }


def seconds_to_target(
  name: str, learning_rate: float, seed: int, pool: Any
) -> float:
  """Returns when a system's test loss first is at the target; inf after 80 slow steps."""
  make, policy = _RIVALS[name]
  job = _job(make(learning_rate, **_AXIS), seed=seed)
  return _seconds_to_target(job, policy, pool)


def _seconds_to_target(job: Any, policy: simulation.Policy, pool: Any) -> float:
  times = []

  def on_log(line):
    if line['test_loss'] <= _TARGET:
      times.append(line['training_seconds'])

  records = actors.Records(
    log_every=1 if policy.central else 3,  # About once per step of a worker
    on_log=on_log,
    should_stop=lambda: times or pool.now() > 400 * flags.FLAGS.seconds,
  )
  with contextlib.suppress(FloatingPointError):
    actors.train(
      job, policy, steps=10_000, pool=pool, cluster=_cluster(), records=records
    )
  return min(times, default=np.inf)


def target(pool: actors.Ray) -> Rows:
  """Seconds to the target loss on 3 seeds, with learning rates tuned on 2 others."""
  means = []
  for name in _RIVALS:

    def seconds(learning_rate, seeds, pool, name=name):
      return [seconds_to_target(name, learning_rate, s, pool) for s in seeds]

    best = min(
      _LEARNING_RATES, key=lambda x: sum(seconds(x, (3, 4), actors.Emulated()))
    )
    times = seconds(best, _SEEDS, pool)
    means.append(np.mean(times))
    yield {
      'System': name,
      Detail('Learning rate'): best,
      Column('Wall time', 's', '.1f'): times,
      Column('Speedup', '', '.1f'): means[0] / means[-1],
    }


def own_traffic() -> np.ndarray:
  """Returns the bytes on this process's TCP sockets, and the shared memory that it touched."""
  total = 0
  for name in os.listdir('/proc/self/fd'):
    if not pathlib.Path('/proc/self/fd', name).is_socket():
      continue
    with (
      contextlib.suppress(OSError),
      socket.socket(fileno=os.dup(int(name))) as copy,
    ):
      info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)
      total += sum(struct.unpack_from('QQ', info, 120))  # acked and received
  status = pathlib.Path('/proc/self/status').read_text()
  (shared,) = re.findall(r'RssShmem:\s+(\d+)', status)
  return np.array([total, 1024 * int(shared)])


def driver(pool: actors.Ray) -> Rows:
  """Bytes through the driver per task, between checkpoints, by the kernel's counters."""
  for name in ('Prague', 'synchronous', 'ASP'):
    method, policy, _, _ = _systems()[name]
    row: dict[Column | str, Any] = {'System': name}
    for width, model in ((16, '4.8 kB'), (16384, '4.9 MB')):
      counters = []
      records = actors.Records(
        log_every=100, should_stop=lambda x=counters: x.append(own_traffic())
      )
      run = actors.train(
        _job(method, width=width), policy, steps=40, pool=pool, records=records
      )
      on_sockets, shared = (counters[-1] - counters[0]) / run.trace.steps.sum()
      row[Column(f'Model of {model}', 'kB', '.1f')] = (
        on_sockets + shared
      ) / 1e3
      row[Detail(f'Shared memory at {model}', 'kB', '.1f')] = shared / 1e3
    yield row


def subnets(pool: actors.Ray) -> Rows:
  """Bytes that an ADDS client sends per round, in its messages and by the ledger."""
  for budget in (0.25, 0.5):
    method = algorithms.adds(
      0.1, 5, models.hidden_units(1), budget=budget, **_AXIS
    )
    job = _job(method)
    sent = actors.train(job, steps=10, pool=pool).metrics[-1]['bytes_sent'] / 10
    counted = simulation.message_bytes(
      method, job().params, runtime.emulate(8), rounds=10, local_steps=5
    )
    yield {
      Column('Budget'): budget,
      Detail('Sent', 'B', ',.0f'): float(sent),
      Detail('Ledger', 'B', ',.0f'): float(counted),
      Column("Bytes sent over the ledger's", '', '.2f'): float(sent / counted),
    }


def kills(pool: actors.Ray) -> Rows:
  """Ten workers are killed at random times. A task is lost if it began but was never used."""
  rng = np.random.default_rng(0)
  for name in ('Prague', 'SSP'):
    method, policy, _, cluster = _systems()[name]
    times = sorted(rng.uniform(0, 160 * flags.FLAGS.seconds, 10))
    killed = set()

    def kill(times=times, killed=killed, cluster=cluster):
      alive = [
        x for w, x in pool.processes.items() if w >= 0 and x not in killed
      ]
      if times and pool.now() > times[0] and alive:
        times.pop(0)
        victim = int(rng.choice(alive))
        killed.add(victim)
        os.kill(victim, signal.SIGKILL)
        return False
      return not times and len(alive) == cluster.size

    with mock.patch.object(pool, 'submit', wraps=pool.submit) as submit:
      records = actors.Records(
        log_every=10_000,
        should_stop=kill,
        on_start=lambda step: submit.reset_mock(),
      )
      job = _job(method)
      run = actors.train(
        job, policy, steps=10_000, pool=pool, cluster=cluster, records=records
      )
    yield {
      'System': name,
      Detail('Restarts'): run.restarts,
      Column('Tasks begun'): submit.call_count,
      Column('Tasks used'): run.trace.steps.sum(),
      'Exact replay': _equal(actors.replay(job, run.trace), run.params),
    }


def main(_: Any) -> None:
  """Prints one table per part."""
  command.log_from(logging.WARNING)
  with actors.Ray() as pool:
    for part in (throughput, target, driver, subnets, kills):
      if part.__name__ in flags.FLAGS.part:
        print(part.__doc__, flush=True)
        table = reporting.Table(
          f'ray_{part.__name__}',
          f'stragglers --part={part.__name__}',
          list(part(pool)),
          kind='measured+simulated' if part is throughput else 'measured',
          seeds=_SEEDS if part is target else [0],
        )
        table.show()
        if part is throughput and flags.FLAGS.figure:
          figures.stragglers(table.record()).savefig(flags.FLAGS.figure)


if __name__ == '__main__':
  flags.DEFINE_multi_enum('part', _PARTS, _PARTS, 'What to measure.')
  flags.DEFINE_float('seconds', SECONDS, 'The mean time of a fast step.')
  flags.DEFINE_string(
    'figure', None, 'A PNG of predicted against measured time.'
  )
  command.run_plain(reporting.recordable(main, free=['part', 'figure']))

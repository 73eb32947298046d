"""Real Ray actors train, replay, and survive kills. `tests/actors` has the laws."""

import contextlib
import dataclasses
import functools
import os
import pathlib
import re
import signal
import socket
import subprocess
import sys
import time

import chex
import numpy as np
import pytest

from jax_dsgd import actors, algorithms, simulation
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.engines import on_ray
from tests.actors import jobs

pytest.importorskip('ray')
pytestmark = pytest.mark.multihost
ROOT = pathlib.Path(__file__).parents[2]
PRAGUE = jobs.SYSTEMS['prague'][1]


@contextlib.contextmanager
def started(tmp_path, *words):
  """Runs Python in a session of its own, since Ray leaves threads in its driver."""
  log = tmp_path / 'log'
  with log.open('w') as stream:
    process = subprocess.Popen(
      [sys.executable, *words],
      cwd=ROOT,
      env=os.environ | {'RUN_OF_TEST': str(tmp_path)},
      stdout=stream,
      stderr=stream,
      start_new_session=True,
    )
  try:
    yield process, log
    if process.wait(400) >= 0:  # After a kill, Ray takes a minute to end.
      until(lambda: not session(process.pid), log)
  finally:
    for pid in session(process.pid):
      with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    process.wait()


def session(leader):
  """The command line of each living process of a session."""
  found = {}
  for folder in pathlib.Path('/proc').glob('[0-9]*'):
    with contextlib.suppress(OSError):
      if os.getsid(int(folder.name)) == leader:
        found[int(folder.name)] = (folder / 'cmdline').read_text()
  return {pid: line for pid, line in found.items() if line}


def until(condition, log):
  end = time.monotonic() + 300
  while not condition():
    assert time.monotonic() < end, log.read_text()
    time.sleep(0.1)


def run_alone(tmp_path, function):
  code = f'from tests.system import ray_test; ray_test.{function.__name__}()'
  with started(tmp_path, '-c', code) as (process, log):
    pass
  assert process.returncode == 0, log.read_text()
  return log.read_text()


def train(pool, job, policy, steps=100_000, **records):
  run = actors.train(
    job,
    policy,
    steps=steps,
    pool=pool,
    cluster=jobs.cluster(job.workers, 0.02),
    records=actors.Records(**records),
  )
  chex.assert_trees_all_equal(actors.replay(job, run.trace), run.params)
  return run


def systems():
  from experiments.benchmarks import stragglers  # Actors need not import it.

  with actors.Ray() as pool:
    train(pool, jobs.job(jobs.PUSHED, workers=2), simulation.ssp(1), 10)
    job = jobs.job(jobs.SYSTEMS['quorum'][0], workers=2)
    assert (
      train(pool, job, simulation.quorum(1, grace=9), 6).trace.steps.min() < 6
    )
    assert not train(pool, job, simulation.fastest(1), 3).trace.active.all()

    # Ray would return a model of this size through the driver.
    params = jobs.PARAMS | {'unused': np.zeros(20_000, np.float32)}
    job = jobs.job(jobs.PRAGUE, workers=2, params=params)
    traffic = []
    train(
      pool,
      job,
      None,
      21,
      should_stop=lambda: traffic.append(stragglers.own_traffic()),
    )
    assert 0 < sum(traffic[-1] - traffic[0]) / 40 < 30_000

    commands = session(os.getsid(0)).values()
    assert any('--node_ip_address=127.0.0.1' in line for line in commands)
    assert not any('dashboard/dashboard.py' in line for line in commands)
    with pytest.raises(ValueError, match="^2 workers .* has {'GPU': 0}$"):
      train(actors.Ray(resources={'GPU': 1}), job, None)
    with pytest.raises(ZeroDivisionError):
      train(pool, jobs.job(jobs.SGD, workers=2, read=lambda *_: 1 / 0), None)


@pytest.mark.slow
def test_systems_run_on_loopback_and_leave_no_process(tmp_path):
  run_alone(tmp_path, systems)


def faults():
  def script(pool):
    for actor, how in ((0, 'SIGKILL'), (1, 'SIGSTOP'), (-1, 'SIGKILL')):
      before = pool.processes[actor]
      os.kill(before, signal.Signals[how])
      while pool.processes.get(actor, before) == before:
        yield False
    yield True

  def slow_to_compile(params, batch, key):
    if os.getpid() != driver:
      time.sleep(4)
    return jobs.loss(params, batch, key)

  driver = os.getpid()
  with actors.Ray(timeout=3, restarts=1) as pool:
    job = jobs.job(jobs.PUSHED, workers=2, loss=slow_to_compile)
    run = train(pool, job, simulation.bsp(), should_stop=script(pool).__next__)
    assert run.restarts == 3

    def kill():
      if 0 in pool.processes:
        with contextlib.suppress(ProcessLookupError):
          os.kill(pool.processes[0], signal.SIGKILL)

    with pytest.raises(
      actors.LostError, match='worker 0 died, after 1 restart'
    ):
      train(pool, jobs.job(jobs.PRAGUE, workers=2), PRAGUE, should_stop=kill)


@pytest.mark.slow
def test_killed_and_hung_actors_are_named_and_rejoin(tmp_path):
  log = run_alone(tmp_path, faults)
  assert re.findall('(?m)^(?:worker|the server) .*', log)[:5] == [
    'worker 0 died, and is restarted',
    'worker 0 has rejoined',
    'worker 1 did not answer within the timeout of 3 s, and is restarted',
    'worker 1 has rejoined',
    'the server died, and is restarted',
  ]


def pretend_to_have_gpus():
  """Lets actors pass the check for a GPU that only Ray counts."""
  import ray

  def skip_the_check():
    from jax_dsgd.actors._shared import connection

    connection.require_accelerator = lambda: None

  hook = {'worker_process_setup_hook': skip_the_check}
  ray.init = functools.partial(ray.init, runtime_env=hook)


def without_gpus():
  job = jobs.job(jobs.PUSHED, workers=1)
  line = '[^\n]*JAX finds no GPU on [^\n]* resources={} to run on CPU$'
  with actors.Ray() as pool:
    with pytest.raises(ValueError, match=f'^{line}'):
      train(pool, job, simulation.asp(), 2)
    method = algorithms.allreduce_sgd(0.1, axis_name='workers')
    job = dataclasses.replace(job, method=method)
    # The processes of a site of several machines have a placement group.
    for hosts in (1, 2):
      with pytest.raises(ValueError, match=f'^on site 0: {line}'):
        actors.train_across_sites(
          job, steps=2, pool=pool, shards=hosts, hosts=hosts
        )


@pytest.mark.slow
def test_a_worker_that_finds_no_gpu_is_refused(tmp_path, monkeypatch):
  monkeypatch.setenv('RAY_OVERRIDE_RESOURCES', '{"GPU": 2}')
  run_alone(tmp_path, without_gpus)


def two_nodes():
  from ray import cluster_utils

  def read(shard, step, examples):
    with open(f'{os.environ["RUN_OF_TEST"]}/{shard}', 'a') as file:
      print(os.getppid(), os.environ.get('CUDA_VISIBLE_DEVICES'), file=file)
    return jobs.read(shard, step, examples)

  pretend_to_have_gpus()
  nodes = cluster_utils.Cluster()
  nodes.add_node(num_cpus=0, num_gpus=2, include_dashboard=False)
  nodes.add_node(num_cpus=0, num_gpus=1)
  params = jobs.PARAMS | {'unused': np.zeros(20_000, np.float32)}
  job = jobs.job(jobs.PRAGUE, workers=3, read=read, params=params)
  with actors.Ray(nodes.address) as pool:
    train(pool, job, PRAGUE, 20)
  nodes.shutdown()


@pytest.mark.slow
def test_each_worker_of_two_nodes_gets_its_own_gpu(tmp_path, ray_on_loopback):
  run_alone(tmp_path, two_nodes)
  places = [(tmp_path / str(w)).read_text().split()[:2] for w in range(3)]
  assert sorted(gpu for _, gpu in places) == ['0', '0', '1']
  assert len({raylet for raylet, _ in places}) == 2


@pytest.mark.slow
def test_a_killed_driver_resumes(tmp_path):
  workdir = tmp_path / 'run'
  fields = {
    'runtime': 'ray',
    'workers': 2,
    'cluster.law.seconds': 0.02,
    'checkpoint_every': 20,
  }

  def command(steps):
    flags = loading.as_flags('stragglers', 'psp', fields | {'steps': steps})
    words = ['-m', 'jax_dsgd.trainer', 'train', f'--workdir={workdir}']
    return started(tmp_path, *words, *flags)

  with command(100_000) as (process, log):
    until(lambda: 'step 80/' in log.read_text(), log)
    process.kill()
  steps = int(re.findall(r'step (\d+)/', log.read_text())[-1]) + 40
  with command(steps) as (process, log):
    pass
  assert f'{steps} pushes in' in log.read_text()
  assert 'step 20/' not in log.read_text()
  config = loading.read(loading.load('stragglers'), 'psp')
  loading.override(config, fields | {'steps': steps})
  assert 'bit for bit' in on_ray.check(config, str(workdir))


@pytest.mark.parametrize(
  'address', ['127.0.0.1:{}', '127.0.0.1', '127.0.0.1:x']
)
def test_an_unreachable_address_gets_one_line(address):
  with socket.socket() as unused:
    unused.bind(('127.0.0.1', 0))
    pool = actors.Ray(address.format(unused.getsockname()[1]))
    with pool, pytest.raises(ValueError, match='^address must be .*127.*$'):
      train(pool, jobs.job(jobs.SGD), None)

"""Real sites on Ray are killed, hang and come late. `tests/actors/sites_test.py` has the rules."""

import dataclasses
import functools
import io
import logging
import os
import re
import shutil
import signal
import socket
import tempfile
import time

import chex
import numpy as np
import pytest

from jax_dsgd import actors
from jax_dsgd.trainer.config import loading
from jax_dsgd.trainer.results import metrics
from tests.system.ray_test import pretend_to_have_gpus, session, started, until

pytest.importorskip('ray')
pytestmark = [pytest.mark.multihost, pytest.mark.slow]


def run_alone(tmp_path, function):
  code = (
    f'from tests.system import sites_test; sites_test.{function.__name__}()'
  )
  with started(tmp_path, '-c', code) as (process, log):
    pass
  assert process.returncode == 0, log.read_text()
  return log.read_text()


def job_of(method, workers, **fields):
  def read(shard, step, examples):
    time.sleep(0.02)
    return np.random.default_rng((shard, step)).normal(
      shard, size=(examples, 64)
    )

  defaults = {
    'params': np.zeros((512, 64), np.float32),  # Ray does not send this inline.
    'loss': lambda x, batch, key: ((x - batch.mean(0)[None]) ** 2).sum() / 2,
    'read': read,
  }
  return actors.Job(
    method=method, workers=workers, batch_size=2, **defaults | fields
  )


def streaming():
  import optax

  from jax_dsgd import algorithms

  return algorithms.diloco(optax.sgd(0.1), 4, delay=2, axis_name='workers')


def faults():
  def script(pool):
    for site, how in ((0, 'SIGKILL'), (1, 'SIGSTOP')):
      os.kill(pool.processes[site], signal.Signals[how])
      for members in (1, 2):
        yield False
        while lines[-1]['members'] != members:
          yield False
    yield True

  lines = []
  job = job_of(streaming(), 2)
  with actors.Ray(timeout=4) as pool:
    run = actors.train_across_sites(job, steps=9, pool=pool, shards=(2, 1))
    emulated = actors.train_across_sites(job, steps=9, pool=actors.Emulated())
    chex.assert_trees_all_close(run.params, emulated.params, atol=1e-6)

    records = actors.Records(
      log_every=4, on_log=lines.append, should_stop=script(pool).__next__
    )
    run = actors.train_across_sites(
      job, steps=10**6, pool=pool, records=records
    )
    assert (
      run.restarts == 2 and run.trace.steps.max(1).sum() == lines[-1]['step']
    )

    def missing(*_):
      raise FileNotFoundError('no data here')

    with pytest.raises(ValueError, match='^on site 0: no data here$'):
      job = job_of(streaming(), 1, read=missing)
      actors.train_across_sites(job, steps=1, pool=pool)


def test_killed_and_hung_sites_are_named_and_join_again(tmp_path):
  log = run_alone(tmp_path, faults)
  lines = re.findall(r'(?:site \d d|the members )[^,\n]*', log)
  assert lines == [
    'site 0 died',
    'the members are the sites [1]',
    'the members are the sites [0',
    'site 1 did not answer within the timeout of 4 s',
    'the members are the sites [0]',
    'the members are the sites [0',
  ]


def one_slow_site():
  from jax_dsgd import algorithms

  first = {}

  def read(shard, step, examples):
    # A site reads its own shard first, and later also that of the other.
    time.sleep(0.3 * first.setdefault(os.getpid(), shard))
    return np.zeros((examples, 64), np.float32)

  method = algorithms.local_sgd(0.1, 2, axis_name='workers')
  job = dataclasses.replace(
    job_of(method, 2, read=read), batch_size=4, balance=4
  )
  with actors.Ray() as pool:
    run = actors.train_across_sites(job, steps=12, pool=pool)
  print('examples', run.trace.examples.tolist())
  fast, slow = run.trace.examples[-1]
  assert fast > slow


def test_balance_gives_a_slowed_site_the_smaller_share(tmp_path):
  assert 'examples' in run_alone(tmp_path, one_slow_site)


def of_two_processes():
  import jax
  import optax

  import jax_dsgd as dsgd

  axis = {'axis_name': 'workers'}
  adam = optax.adam(0.01)
  rng = np.random.default_rng(0)
  params = {'w': rng.normal(size=(64, 48)).astype('f4'), 'b': np.ones(7, 'f4')}

  def job(
    method, read=lambda *x: np.random.default_rng(x).normal(size=(4, 64))
  ):
    return actors.Job(
      method=method,
      params=params,
      loss=lambda x, batch, key: ((batch @ x['w'])[:, :7] - x['b'][None]).var(),
      read=read,
      evaluate=lambda x: {'size': optax.tree.norm(x)},
      workers=2,
      batch_size=4,
    )

  def script():
    os.kill(int(re.findall(r'site 1 is process (\d+)', log.getvalue())[-1]), 9)
    for members in (1, 2):
      yield False
      while lines[-1]['members'] != members:
        yield False
    yield True

  log, lines = io.StringIO(), []
  logging.basicConfig(stream=log, level='INFO')
  train = functools.partial(actors.train_across_sites, shards=4, hosts=2)
  with actors.Ray() as pool, tempfile.TemporaryDirectory() as workdir:
    # Both phases of an exchange, and gossip's permutations and references
    method = optax.chain(
      dsgd.error_feedback(adam, **axis), dsgd.gossip(optax.identity(), **axis)
    )
    records = actors.Records(
      workdir, log_every=4, on_log=lines.append, should_stop=script().__next__
    )
    run = train(
      job(method), steps=10**6, pool=pool, records=records, whole_state=False
    )
    assert run.restarts == 1, log.getvalue()
    first = train(job(method), steps=4, pool=actors.Emulated()).metrics[0]
    for name in ('loss', 'size', 'bytes_on_link'):
      assert lines[0][name] == pytest.approx(first[name], rel=1e-5)
    assert lines[0]['site0_bytes'] == pytest.approx(
      first['site0_bytes'], rel=0.1
    )

    short = train(job(method), steps=2, pool=pool)
    size = float(optax.tree.norm(short.params))
    assert short.metrics[-1]['size'] == pytest.approx(size, rel=1e-6)

    # Its checkpoint resumes on sites of one process, and theirs on sites of two.
    steps = lines[-1]['step']
    records = actors.Records(workdir)
    again = train(
      job(method), steps=steps, pool=actors.Emulated(), records=records
    )
    chex.assert_trees_all_equal(again.params, run.params)
    options = {'steps': steps + 2, 'records': records, 'whole_state': True}
    train(job(method), pool=actors.Emulated(), **options)
    shutil.copytree(workdir, f'{workdir}/copy')
    options['steps'] += 2
    expected = train(job(method), pool=actors.Emulated(), **options)

    def failing(shard, step, examples):
      if step == steps + 4 and jax.process_index() == 1:
        raise OSError('only here')
      return job(method).read(shard, step, examples)

    options |= {
      'steps': steps + 9,
      'records': actors.Records(f'{workdir}/copy'),
    }
    with pytest.raises(OSError, match=f'step {steps + 4} is saved'):
      train(job(method, failing), pool=pool, **options)
    options['steps'] = steps + 4
    saved = train(job(method), pool=actors.Emulated(), **options)
    chex.assert_trees_all_close(saved.params, expected.params, atol=1e-5)


def test_a_site_of_two_processes_is_lost_and_saved_as_a_whole(tmp_path):
  run_alone(tmp_path, of_two_processes)


def on_machines():
  import ray
  from ray import cluster_utils

  def machine():
    with actors.without_cloud_detection():
      return nodes.add_node(num_cpus=0, num_gpus=2, object_store_memory=10**8)

  def sites_by_machine():
    records = ray._private.state.actors().values()
    live = [x['Address']['NodeID'] for x in records if x['State'] == 'ALIVE']
    return [live.count(x.node_id) for x in machines]

  def until_members(count, placed):
    while (lines[-1]['members'], sites_by_machine()) != (count, placed):
      yield False

  def script():
    yield from until_members(2, [2])  # As there is only one, they share it.
    machines.append(machine())
    yield from until_members(2, [1, 1])
    nodes.remove_node(machines.pop())
    yield from until_members(1, [1])
    for _ in range(30):
      assert sites_by_machine() == [1]
      yield False
    machines.append(machine())
    yield from until_members(2, [1, 1])
    yield True

  pretend_to_have_gpus()
  with actors.without_cloud_detection():
    nodes = cluster_utils.Cluster()
    nodes.add_node(num_cpus=0, include_dashboard=False)
  machines, lines = [machine()], []
  records = actors.Records(
    log_every=4, on_log=lines.append, should_stop=script().__next__
  )
  with actors.Ray(nodes.address) as pool:
    job = job_of(streaming(), 2)
    run = actors.train_across_sites(
      job, steps=10**6, pool=pool, records=records
    )
  assert run.restarts == 1
  nodes.shutdown()


def test_a_site_waits_for_a_machine_of_its_own(tmp_path, ray_on_loopback):
  assert 'site 1 moves to a machine that is idle' in run_alone(
    tmp_path, on_machines
  )


def test_a_node_comes_back_after_its_raylet_has_ended(
  tmp_path, ray_on_loopback
):
  with socket.create_server(('127.0.0.1', 0)) as free:
    port = free.getsockname()[1]
  words = ['-m', 'jax_dsgd.trainer', 'node', '--head', f'--port={port}']
  words += ['--node-ip-address=127.0.0.1', '--num-cpus=0']
  with started(tmp_path, *words) as (process, log):
    until(lambda: 'block forever' in log.read_text(), log)
    commands = session(process.pid).items()
    (raylet,) = (
      pid for pid, x in commands if x.split('\0')[0].endswith('raylet')
    )
    os.kill(raylet, signal.SIGTERM)  # `ray start --block` ignores this.
    until(lambda: log.read_text().count('block forever') == 2, log)
    process.terminate()
  assert process.returncode == 0
  with started(tmp_path, *words, '--no-such-flag') as (process, log):
    pass
  assert process.returncode == 2 and 'No such option' in log.read_text()


def late_machine():
  from ray import cluster_utils

  def stops():
    if len(nodes.list_all_nodes()) == 1:
      nodes.add_node(num_cpus=0, resources={'far': 1})
    return lines[-1]['members'] == 2

  with actors.without_cloud_detection():
    nodes = cluster_utils.Cluster()
    nodes.add_node(num_cpus=0, resources={'near': 1}, include_dashboard=False)
  lines = []
  with actors.Ray(nodes.address, resources=[{'near': 1}, {'far': 1}]) as pool:
    actors.train_across_sites(
      job_of(streaming(), 2),
      steps=10**6,
      pool=pool,
      min_sites=1,
      records=actors.Records(
        log_every=4, on_log=lines.append, should_stop=stops
      ),
    )
  assert lines[0]['members'] == 1
  nodes.shutdown()


def test_a_machine_that_comes_after_the_start_joins(tmp_path, ray_on_loopback):
  assert 'site 1 has joined' in run_alone(tmp_path, late_machine)


def test_a_killed_driver_resumes_with_fewer_sites(tmp_path):
  workdir = tmp_path / 'run'
  fields = {'runtime': 'ray', 'checkpoint_every': 20, 'eval_every': 1000}
  fields['algorithm.learning_rate'] = 0.1

  def command(**more):
    flags = loading.as_flags('digits', 'topk', fields | more)
    words = ['-m', 'jax_dsgd.trainer', 'train', f'--workdir={workdir}']
    return started(tmp_path, *words, *flags)

  with command(workers=2, steps=100_000, log_every=10) as (process, log):
    until(lambda: 'step 80/' in log.read_text(), log)
    process.kill()
  steps = int(re.findall(r'step (\d+)/', log.read_text())[-1]) + 20
  with command(workers=1, steps=steps, log_every=10) as (process, log):
    pass
  assert f'{steps} steps in' in log.read_text()
  lines = metrics.read(str(workdir))
  assert [x['step'] for x in lines] == list(range(10, steps + 1, 10))
  assert lines[0]['members'] == 2 and lines[-1]['members'] == 1


def frozen_base():
  import jax.numpy as jnp

  base = jnp.ones(64)
  job = job_of(
    streaming(),
    1,
    loss=lambda x, batch, key: ((x[0] + base - batch.mean(0)) ** 2).sum(),
  )
  with actors.Ray() as pool:
    run = actors.train_across_sites(job, steps=4, pool=pool, shards=2)
  emulated = actors.train_across_sites(job, steps=4, pool=actors.Emulated())
  chex.assert_trees_all_close(run.params, emulated.params, atol=1e-6)


def test_a_loss_may_close_over_an_array(tmp_path):
  run_alone(tmp_path, frozen_base)

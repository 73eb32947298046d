"""Processes that are missing, differ, hang, die or are told to stop end in time, and say why."""

import os
import pathlib
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time

import jax
import jax.numpy as jnp
import pytest
from jax._src import distributed
from jax._src.clusters import cloud_tpu_cluster

from jax_dsgd import collectives, processes, runtime
from jax_dsgd.processes import _cluster, _rendezvous, _watch

ROOT = pathlib.Path(__file__).resolve().parents[2]
PROGRAM = ROOT / 'tests' / 'programs' / 'several_processes.py'


def free_port():
  with socket.socket() as free:
    free.bind(('localhost', 0))
    return free.getsockname()[1]


def roll_call(configs, **options):
  """Calls from a thread per process, and returns the errors. `configs` are (index, config)."""
  coordinator = f'localhost:{free_port()}'
  errors = []

  def call(index, config):
    facts = {'config': config}
    try:
      connections = _rendezvous.call(coordinator, 3, index, facts, 1, **options)
      for connection in connections.values():
        connection.close()
      errors.append('')
    except RuntimeError as error:
      errors.append(str(error))

  threads = [threading.Thread(target=call, args=x) for x in configs]
  for thread in threads:
    thread.start()
  for thread in threads:
    thread.join()
  return errors


@pytest.mark.parametrize(
  ('configs', 'error'),
  [
    ('0a 1a 2a', ''),
    ('0a 2a', '2 of 3 processes are here; missing 1 after 1 s'),
    ('1a', 'but nobody answers there after 1 s'),
    (
      '0a 1b 2a',
      'all processes must have the same config, got a on 0, 2; b on 1',
    ),
    ('0a 1a 1a', 'process 1 must be started once, got it on'),
  ],
)
def test_all_end_with_one_line_if_they_do_not_fit(configs, error):
  errors = roll_call([(int(x[0]), x[1]) for x in configs.split()])
  assert len(errors) == len(configs.split())
  assert len(set(errors)) == 1
  assert error in errors[0] and bool(error) == bool(errors[0])


def test_a_program_that_has_already_started_is_recognized():
  def answer(connection, *_):
    connection.sendall(b'\x00\x00\x18\x04\xff\n')  # Not JSON

  with socketserver.TCPServer(('localhost', 0), answer) as server:
    threading.Thread(target=server.serve_forever, daemon=True).start()
    coordinator = f'localhost:{server.server_address[1]}'
    try:
      with pytest.raises(RuntimeError, match='has already started runs there'):
        _rendezvous.call(coordinator, 2, 1, {}, 0.5)
      _rendezvous.call(coordinator, 2, 1, {}, 0.5, rejoins=True)
    finally:
      server.shutdown()


def main(port, end, index):
  """What each of two processes does: steps that communicate, until one hangs or dies."""
  processes.start(f'localhost:{port}', 2, int(index))
  workers = runtime.on_mesh(runtime.make_mesh(workers=2), 'workers')
  mean = workers.spmd(lambda x: collectives.mean(x, 'workers'))
  x = workers.replicate(jnp.ones(3))
  client = distributed.global_state.client
  # As on TPUs, where the coordinator need not have the first chips.
  jax.process_index = lambda: 1 - int(index)
  with processes.Watch(seconds=4 if end == 'hangs' else 300) as watch:
    for step in range(10_000):
      watch.mark(step, 'batch')
      if (index, step) == ('1', 20):
        if end == 'dies':
          while len(client.key_value_dir_get(_watch._PLACES)) < 2:
            time.sleep(0.1)
          os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(1000)
      if (end, step) == ('dies', 20):
        time.sleep(1000)  # As in a checkpoint, where nothing fails at once.
      watch.mark(step, 'train step')
      x = jax.block_until_ready(mean(x))


class Processes:
  """Two processes of one command, each with its own environment, and their output in files."""

  def __init__(self, folder, command, environments):
    self.logs = [folder / f'{index}.log' for index in range(2)]
    self.children = []
    for log, environment in zip(self.logs, environments, strict=True):
      environment = os.environ | {
        'PYTHONPATH': str(ROOT),
        'JAX_PLATFORMS': 'cpu',
        'JAX_NUM_CPU_DEVICES': '1',
        **environment,
      }
      with log.open('w') as stream:
        self.children.append(
          subprocess.Popen(
            [sys.executable, *map(str, command)],
            cwd=folder,
            env=environment,
            stdout=stream,
            stderr=stream,
          )
        )

  def texts(self):
    return [log.read_text() for log in self.logs]

  def wait_for(self, text, seconds=90):
    deadline = time.monotonic() + seconds
    while not all(text in output for output in self.texts()):
      assert time.monotonic() < deadline, '\n'.join(self.texts())
      time.sleep(0.1)

  def exit_codes(self, seconds=60):
    """Waits for all, and kills those that do not end."""
    try:
      return [child.wait(seconds) for child in self.children]
    finally:
      for child in self.children:
        child.kill()
        child.wait()


def start_main(folder, end):
  environments = [{'JAX_PROCESS_ID': '0'}, {'JAX_PROCESS_ID': '1'}]
  return Processes(folder, [__file__, free_port(), end], environments)


class Store:
  """What JAX's service keeps for the processes."""

  def __init__(self):
    self.client = self
    self.values = {}

  def key_value_set(self, key, value, allow_overwrite=False):
    assert allow_overwrite or key not in self.values
    self.values[key] = value

  def key_value_dir_get(self, folder):
    return [x for x in self.values.items() if x[0].startswith(f'{folder}/')]


@pytest.mark.parametrize('count', [2, 3])
def test_the_slowest_of_three_is_named_once(count, monkeypatch, capsys):
  """The others wait for its batches in the train step. Of two, nobody knows who waits."""
  now = 0.0
  monkeypatch.setattr(time, 'monotonic', lambda: now)
  store = Store()
  watches = [processes.Watch(seconds=100) for _ in range(count)]
  for step in range(30):
    for index, watch in enumerate(watches):
      watch._index = index
      now = 10.0 * step
      watch.mark(step, 'batch')
      now += 9 if index == 1 else 1
      watch.mark(step, 'train step')
    now = 10.0 * step + 9
    for watch in reversed(watches):
      watch._exchange(store, step)
  warning = (
    f"warning: process 1 ({socket.gethostname()}) has spent 117 s in 'batch' until step 12, "
    'most others 13 s\n'
  )
  assert capsys.readouterr().err == (warning if count == 3 else '')


def test_a_process_reports_as_soon_as_it_is_watched(monkeypatch):
  """Process 0 notices only the death of a process that has reported."""
  watch = processes.Watch()
  watch._interval = 1000
  reported = threading.Event()
  monkeypatch.setattr(watch, '_exchange', lambda *_: reported.set())
  watch._thread.start()
  assert reported.wait(20)
  watch._ended.set()
  watch._thread.join()


@pytest.mark.slow
@pytest.mark.multihost
def test_a_process_that_hangs_is_named_by_all(tmp_path):
  started = start_main(tmp_path, 'hangs')
  assert started.exit_codes() == [1, 1]
  host = socket.gethostname()
  for text in started.texts():
    assert (
      f"error: no progress for 4 s: process 1 ({host}) at step 20, 'batch'; "
      f"process 0 ({host}) at step 20, 'train step'"
    ) in text


@pytest.mark.slow
@pytest.mark.multihost
def test_a_death_is_noticed_where_nothing_fails(tmp_path):
  started = start_main(tmp_path, 'dies')
  assert started.exit_codes() == [1, -signal.SIGKILL]  # JAX would abort.
  error = f'error: process 1 ({socket.gethostname()}) does not answer since'
  assert error in started.texts()[0]


def under_slurm(index):
  """What `srun --ntasks=2` sets."""
  return {
    'SLURM_JOB_ID': '4711',
    'SLURM_STEP_NODELIST': 'localhost',
    'SLURM_NTASKS': '2',
    'SLURM_PROCID': str(index),
    'SLURM_LOCALID': str(index),
  }


def under_open_mpi(index):
  """What `mpirun -n 2` of Open MPI 5 sets."""
  return {
    'PMIX_NAMESPACE': 'prterun-host-25767@1',
    'OMPI_COMM_WORLD_LOCAL_SIZE': '2',
    'OMPI_COMM_WORLD_SIZE': '2',
    'OMPI_COMM_WORLD_RANK': str(index),
    'OMPI_COMM_WORLD_LOCAL_RANK': str(index),
  }


@pytest.mark.slow
@pytest.mark.multihost
def test_a_program_of_ones_own_survives_a_kill_and_stops_after_sigterm(
  tmp_path,
):
  def start(cluster):
    port = {'JAX_COORDINATOR_PORT': str(free_port())}
    return Processes(tmp_path, [PROGRAM], [cluster(i) | port for i in range(2)])

  started = start(under_slurm)
  started.wait_for('step 1100,')
  assert (tmp_path / 'checkpoints' / '500' / 'checksums.json').exists()
  started.children[1].kill()
  begin = time.monotonic()
  assert started.exit_codes() == [1, -9]
  assert time.monotonic() - begin < 30
  host = socket.gethostname()
  error = started.texts()[0].splitlines()[-1]
  assert f'error: process 1 ({host}) does not answer since step' in error

  # The same program continues. Both stop at the same step.
  started = start(under_open_mpi)
  started.wait_for('step ')
  started.children[1].send_signal(signal.SIGTERM)
  assert started.exit_codes() == [0, 0]
  steps = [
    [line.split()[1] for line in text.splitlines() if line.startswith('step ')]
    for text in started.texts()
  ]
  assert steps[0] == steps[1]
  assert int(steps[0][0][:-1]) >= 500
  assert (tmp_path / 'checkpoints' / steps[0][-1][:-1]).is_dir()


def on_gke(monkeypatch):
  """What GKE sets in a pod of the second of two TPU slices."""
  monkeypatch.setenv('TPU_WORKER_HOSTNAMES', 'host-2,host-3')
  monkeypatch.setenv('TPU_WORKER_ID', '1')
  monkeypatch.setenv('MEGASCALE_COORDINATOR_ADDRESS', 'localhost')
  monkeypatch.setenv('MEGASCALE_NUM_SLICES', '2')
  monkeypatch.setenv('MEGASCALE_SLICE_ID', '1')


def on_tpu_vms(monkeypatch):
  """What the metadata server tells a machine of the second of two TPU slices."""
  slices = [
    'MEGASCALE_COORDINATOR_ADDRESS: localhost:8080',
    "MEGASCALE_NUM_SLICES: '2'",
    "MEGASCALE_SLICE_ID: '1'",
  ]
  metadata = {
    'agent-worker-number': '1',
    'worker-network-endpoints': 'a:1:10.0.0.3,b:2:10.0.0.4',
    'tpu-env': '\n'.join(slices),
  }
  monkeypatch.delenv('TPU_SKIP_MDS_QUERY', raising=False)
  monkeypatch.setattr(
    cloud_tpu_cluster, 'get_metadata', lambda key: (metadata[key], 200)
  )


@pytest.mark.parametrize('cluster', [on_gke, on_tpu_vms])
def test_the_hosts_of_two_tpu_slices_find_each_other(cluster, monkeypatch):
  monkeypatch.setattr(cloud_tpu_cluster, 'running_in_cloud_tpu_vm', True)
  cluster(monkeypatch)
  found = _cluster.find(None, None, None, 1)[:3]
  assert found == ('localhost:8482', 4, 3)


@pytest.fixture
def foreground():
  """A script's background jobs inherit a SIGINT that is ignored."""
  inherited = signal.signal(signal.SIGINT, signal.default_int_handler)
  yield
  signal.signal(signal.SIGINT, inherited)


@pytest.mark.parametrize('number', [signal.SIGTERM, signal.SIGINT])
def test_a_single_process_stops_after_a_signal_too(number, foreground):
  processes.start()
  with processes.Watch(seconds=0.01) as watch:
    watch.mark(0, 'batch')
    time.sleep(0.1)
    assert not watch.should_stop()
    signal.raise_signal(number)
    assert watch.should_stop()
  assert signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
  assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


def test_a_second_ctrl_c_ends_the_program(foreground):
  with processes.Watch(), pytest.raises(KeyboardInterrupt):
    signal.raise_signal(signal.SIGINT)
    signal.raise_signal(signal.SIGINT)


def test_arguments_that_do_not_fit_are_refused(monkeypatch):
  with pytest.raises(ValueError, match='coordinator, count and index must all'):
    processes.start('localhost:1234')
  with pytest.raises(ValueError, match='start: index must be below 2, got 2'):
    processes.start('localhost:1234', 2, 2)
  monkeypatch.setenv('JAX_COORDINATOR_ADDRESS', 'localhost:1234')
  monkeypatch.setenv('JAX_NUM_PROCESSES', '2')
  monkeypatch.setenv('JAX_PROCESS_ID', '2')
  with pytest.raises(ValueError, match='start: index must be below 2, got 2'):
    processes.start()


if __name__ == '__main__':
  main(*sys.argv[1:], os.environ['JAX_PROCESS_ID'])

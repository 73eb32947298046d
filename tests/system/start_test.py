"""Processes find each other under any launcher and at any address, or say why not."""

import concurrent.futures
import contextlib
import inspect
import os
import socket
import subprocess
import sys
import time
from unittest import mock

import jax
import pytest
from jax.experimental import multihost_utils

from jax_dsgd import processes
from jax_dsgd.processes import _rendezvous

# Rank 1 of 2. The first two are from Open MPI 5.0 and MPICH.
OPEN_MPI = (
  'OMPI_COMM_WORLD_SIZE=2 OMPI_COMM_WORLD_RANK=1 OMPI_COMM_WORLD_LOCAL_RANK=0 '
  'OMPI_COMM_WORLD_LOCAL_SIZE=1 PMIX_RANK=1 PMIX_NAMESPACE=prterun-a-25767@1'
)
MPICH = 'PMI_SIZE=2 PMI_RANK=1 MPI_LOCALRANKID=0'
SLURM = 'SLURM_JOB_ID=1 SLURM_STEP_NODELIST=localhost SLURM_LOCALID=0'
ONE_TASK = f'{SLURM} SLURM_NTASKS=1 SLURM_STEP_NUM_TASKS=1 SLURM_PROCID=0'
LAUNCHERS = {
  'open_mpi': OPEN_MPI,
  'mpich': MPICH,
  'torchrun': 'WORLD_SIZE=2 RANK=1 LOCAL_RANK=0',
  # SLURM's variables describe mpirun's daemon, and not the ranks.
  'inside_slurm': f'{OPEN_MPI} {SLURM} SLURM_NTASKS=1 SLURM_PROCID=0',
}
ABORT = 'XLA_PYTHON_CLIENT_ABORT_COLLECTIVES_ON_FAILURE'
needs_ipv6 = pytest.mark.skipif(
  not socket.has_dualstack_ipv6(), reason='IPv6 is missing'
)


@pytest.fixture
def start(monkeypatch):
  """Sets variables, and returns what `start` passes to JAX. Nothing connects."""
  signature = inspect.signature(jax.distributed.initialize)
  passed = {}

  def initialize(*args, **kwargs):
    passed.update(signature.bind(*args, **kwargs).arguments)

  def call(*_, bind, rejoins):
    passed['roll call'] = bind
    return {}

  def run(variables, *args, **kwargs):
    passed.clear()
    for variable in variables.split():
      monkeypatch.setenv(*variable.split('='))
    processes.start(*args, **kwargs)
    return dict(passed)

  initialize.__signature__ = signature
  monkeypatch.setattr(jax.distributed, 'initialize', initialize)
  monkeypatch.setattr(_rendezvous, 'call', call)
  monkeypatch.setattr(multihost_utils, 'sync_global_devices', lambda name: None)
  return run


@pytest.mark.parametrize('launcher', LAUNCHERS)
def test_a_launcher_gives_a_cluster_or_an_error(launcher, start):
  with pytest.raises(ValueError, match='=2 announces .* JAX_COORDINATOR_ADDR'):
    start(LAUNCHERS[launcher])
  assert not start('', count=1)
  passed = start('JAX_COORDINATOR_ADDRESS=localhost:1234')
  assert (passed['num_processes'], passed['process_id']) == (2, 1)
  assert passed['local_device_ids'] == 0
  assert start('JAX_LOCAL_DEVICE_IDS=0,1')['local_device_ids'] is None


def test_a_rank_without_a_count_does_not_train_alone(start):
  with pytest.raises(ValueError, match='PMIX_RANK=1 .* and JAX_NUM_PROCESSES'):
    start('PMIX_RANK=1')
  assert start('', 'localhost:1234', 2)['process_id'] == 1
  assert start('PMIX_RANK=0', 'localhost:1234', 2)['process_id'] == 0


def test_open_mpi_on_one_host_needs_no_address(start):
  passed = start(f'{OPEN_MPI} OMPI_COMM_WORLD_LOCAL_SIZE=2')
  address = passed['coordinator_address']
  assert address.startswith('127.0.0.1:')
  assert passed['coordinator_bind_address'] == address
  assert start('OMPI_COMM_WORLD_RANK=0')['coordinator_address'] == address
  assert start('PMIX_NAMESPACE=another')['coordinator_address'] != address


def test_open_mpi_4_names_its_coordinator(start):
  passed = start(f'{OPEN_MPI} OMPI_MCA_orte_hnp_uri=4096.0;tcp6://[::1]:34911')
  assert passed['coordinator_address'] == '[::1]:61441'


def test_srun_may_also_set_the_variables_of_mpi(start):
  passed = start(f'{MPICH} {SLURM} SLURM_NTASKS=2 SLURM_PROCID=1')
  assert passed['coordinator_address'] == 'localhost:61441'


@pytest.mark.parametrize(
  'variables',
  [
    'RANK=4',
    'PMI_SIZE=1 PMI_RANK=0',
    f'{OPEN_MPI} OMPI_COMM_WORLD_SIZE=1 OMPI_COMM_WORLD_RANK=0 PMIX_RANK=0',
    'SLURM_JOB_ID=1 SLURM_NTASKS=4 SLURM_PROCID=0',  # A script without srun
    ONE_TASK,
    f'{ONE_TASK} PMI_SIZE=1 PMI_RANK=0',
    f'{ONE_TASK} JAX_COORDINATOR_ADDRESS=localhost:1234',
  ],
)
def test_a_single_process_runs_alone(variables, start):
  assert not start(variables)


@pytest.mark.parametrize('count', [1, 4])
def test_jax_restricts_the_gpus_only_of_several_tasks(count, start):
  """Four separate jobs may also form one program."""
  passed = start(ONE_TASK, 'localhost:1234', count, 0)
  assert passed['cluster_detection_method'] == 'deactivate'
  assert passed['local_device_ids'] is None
  several = 'SLURM_NTASKS=4 SLURM_STEP_NUM_TASKS=4'
  passed = start(several, 'localhost:1234', count, 0)
  assert passed['cluster_detection_method'] is None


def test_a_single_task_keeps_its_own_choice_of_gpus(start):
  """Only `jax.distributed.initialize` reads that variable."""
  assert start(f'{ONE_TASK} JAX_LOCAL_DEVICE_IDS=2,3')['num_processes'] == 1


@pytest.fixture
def start_elastic(start, monkeypatch):
  """Returns the variables after an elastic start, and then restores them."""
  monkeypatch.setattr(jax.config, 'update', lambda *_: None)

  def run(**variables):
    with mock.patch.dict(os.environ, variables, clear=True):
      start('', 'localhost:1234', 2, 0, elastic=10)
      return dict(os.environ)

  return run


def test_an_elastic_start_cancels_collectives_on_cpus_and_gpus(start_elastic):
  variables = start_elastic()
  # An unknown flag aborts the process.
  program = 'import jax; jax.jit(abs)(1)'
  environment = os.environ | variables
  subprocess.run([sys.executable, '-c', program], env=environment, check=True)
  assert set(variables.pop('XLA_FLAGS').split()) == {
    '--xla_cpu_collective_timeout_seconds=10',
    '--xla_gpu_nccl_terminate_on_error=false',
    '--xla_gpu_nccl_async_execution=true',
    '--xla_gpu_nccl_blocking_communicators=false',
  }
  assert variables == {ABORT: '1', 'XLA_PYTHON_CLIENT_USE_TFRT_GPU_CLIENT': '1'}


@pytest.mark.parametrize('in_a_file', [False, True])
def test_an_elastic_start_keeps_own_settings(
  in_a_file, start_elastic, tmp_path
):
  own = '--xla_dump_to=here --xla_gpu_nccl_async_execution=false'
  file = tmp_path / 'flags'
  file.write_text(own.replace(' ', '\n'))
  flags = str(file) if in_a_file else own
  variables = start_elastic(XLA_FLAGS=flags, **{ABORT: '0'})
  assert variables[ABORT] == '0'
  assert variables['XLA_FLAGS'].endswith(f'communicators=false {own}')
  assert variables['XLA_FLAGS'].count('async_execution') == 1


def test_jax_gets_the_addresses_and_its_own_timeouts(start):
  defaults = inspect.signature(jax.distributed.initialize).parameters
  names = [name for name in defaults if 'timeout' in name]
  passed = start('JAX_COORDINATOR_BIND_ADDRESS=[::1]:99', '::1:1234', 2, 0)
  assert passed['coordinator_address'] == '[::1]:1234'
  assert passed['coordinator_bind_address'] == passed['roll call'] == '[::1]:99'
  assert [passed[x] for x in names] == [defaults[x].default for x in names]
  timeouts = {'seconds': 900, 'heartbeat_timeout': 7, 'shutdown_timeout': 8}
  passed = start('', 'localhost:1234', 2, 0, **timeouts)
  assert [passed[x] for x in names] == [900, 7, 8]


def test_malformed_values_are_named(start):
  for address in ('localhost', 'localhost:65536', '[::1]'):
    with pytest.raises(ValueError, match='coordinator must be HOST:PORT'):
      start('', address, 2, 0)
  with pytest.raises(ValueError, match='JAX_PROCESS_ID must be an integer'):
    start('JAX_PROCESS_ID=$RANK')


def connect(address):
  for _ in range(1000):
    with contextlib.suppress(ConnectionRefusedError):
      return socket.create_connection(address)
    time.sleep(0.01)
  pytest.fail('process 0 does not listen')


@pytest.mark.parametrize('binds', [False, True])
@pytest.mark.parametrize(
  'host', ['127.0.0.1', pytest.param('::1', marks=needs_ipv6)]
)
def test_the_roll_call_ignores_strangers_and_frees_its_port(host, binds):
  with _rendezvous._bind((host, 0)) as free:
    address = free.getsockname()[:2]
  name = _rendezvous.join(address)
  lines = [b'', b'{"ind', b'{}\n', b'1\n', b'\xff\n', b'GET / HTTP/1.1\r\n']
  lines.append(b'{"index": 1, "host": "a", "facts": {"b": []}}\n')
  with contextlib.ExitStack() as stack:
    pool = stack.enter_context(concurrent.futures.ThreadPoolExecutor())
    bind = name if binds else None
    first = pool.submit(_rendezvous.call, name, 2, 0, {}, 20, bind=bind)
    connect(address).close()
    for line in lines:
      stack.enter_context(connect(address)).sendall(line)
    other = stack.enter_context(_rendezvous.call(name, 2, 1, {}, 20)[0])
    own = stack.enter_context(first.result()[1])
    assert own.getpeername()[1] == other.getsockname()[1]
    # Only a socket for all interfaces sees IPv4 as ::ffff:127.0.0.1.
    assert not binds or own.getsockname()[0] == host
    _rendezvous._bind(address).close()


def test_a_bind_address_in_use_is_named():
  with socket.create_server(('127.0.0.1', 0)) as server:
    bind = _rendezvous.join(server.getsockname())
    with pytest.raises(RuntimeError, match=f'listen at {bind}: Address alre'):
      _rendezvous.call('localhost:1234', 2, 0, {}, 1, bind=bind)

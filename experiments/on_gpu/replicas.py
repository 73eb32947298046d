"""Trains with each method on four processes, and checks that their replicas stay equal.

NCCL refuses two ranks on one GPU of one host. Each process therefore claims a host of its own,
and their messages go through sockets on loopback. With four GPUs, each process has its own.
"""

from __future__ import annotations

import functools
import hashlib
import socket

import jax
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments import programs
from experiments.on_gpu import bench as benches
from experiments.on_gpu.bench import Bench
from jax_dsgd.trainer.config import base

PROCESSES = 4
_AXIS = programs.AXIS
_STEPS = (
  64  # Local steps end a round here, and gossip refreshes the parameters.
)
_WIDTH = 256
_OPTIMIZERS = {
  'AdamW': lambda: optax.chain(
    optax.clip_by_global_norm(1.0), optax.adamw(3e-3)
  ),
  'Muon': lambda: dsgd.transforms.muon_adamw(0.01, hidden=['up', 'down']),
}
# Under `quantized_all_reduce`, each worker runs Muon's products on the mean gradient.
KEYS = (
  *(f'four processes; {x}; AdamW' for x in base.CALLS),
  'four processes; quantized_all_reduce; Muon',
)


def run(bench: Bench) -> None:
  """Runs the methods one after another, on the same processes."""
  keys = list(filter(bench.is_due, KEYS[-1:] if bench.tiny else KEYS))
  if not keys:
    return
  with socket.create_server(('127.0.0.1', 0)) as free:
    address = f'127.0.0.1:{free.getsockname()[1]}'
  processes = [
    bench.process(f'rank {rank}', **_variables(bench, address, rank))
    for rank in range(PROCESSES)
  ]
  for key in keys:
    with bench.attempt(key):
      jobs = [
        process.submit(_train, key, address, rank)
        for rank, process in enumerate(processes)
      ]
      bench.write(key, judge([bench.wait(x) for x in jobs]))


def judge(ranks: list[tuple[str, float, float]]) -> benches.Result:
  """Returns the result of a method, from each rank's digest and its first and last loss."""
  digests = {x[0] for x in ranks}
  _, first, last = ranks[0]
  if len(digests) > 1:
    return {'problem': f'the replicas have {len(digests)} different models'}
  if not last < first / 2:
    return {'problem': f'the loss went from {first:.2f} to {last:.2f}'}
  return {'found': f'equal bits; the loss fell from {first:.2f} to {last:.2f}'}


def program(key: str) -> str:
  """Returns the hash of a method around AdamW or Muon, as lowered for GPUs."""
  _, method, optimizer = key.split('; ')
  inner = _OPTIMIZERS[optimizer]()
  if optimizer == 'Muon':  # The model of the hashes has other names.
    inner = dsgd.transforms.muon_adamw(0.01)
  tx = getattr(dsgd, method)(inner, axis_name=_AXIS)
  return programs.of_wrapped_step(tx, PROCESSES, platform='cuda')


def _variables(bench: Bench, address: str, rank: int) -> dict[str, str]:
  variables = {
    'JAX_COORDINATOR_BIND_ADDRESS': address,
    'JAX_LOCAL_DEVICE_IDS': str(rank % max(bench.gpus, 1)),
    'NCCL_SOCKET_IFNAME': 'lo',
    'NCCL_IB_DISABLE': '1',
  }
  if bench.gpus < PROCESSES:
    variables['NCCL_HOSTID'] = f'rank{rank}'
  return variables


@functools.cache
def _workers(address: str, rank: int) -> dsgd.runtime.Workers:
  jax.config.update('jax_num_cpu_devices', 1)
  dsgd.processes.start(address, PROCESSES, rank)
  mesh = jax.sharding.Mesh(jax.devices(), (_AXIS,))
  return dsgd.runtime.on_mesh(mesh, _AXIS)


def _train(key: str, address: str, rank: int) -> tuple[str, float, float]:
  """Fits an MLP to a linear teacher. Returns the digest of this replica, and two losses."""
  _, method, optimizer = key.split('; ')
  workers = _workers(address, rank)
  tx = workers.wrap_optimizer(
    getattr(dsgd, method)(_OPTIMIZERS[optimizer](), axis_name=_AXIS)
  )
  draw = functools.partial(
    np.random.default_rng(0).standard_normal, dtype=np.float32
  )
  teacher = draw((_WIDTH, _WIDTH)) / 16
  params = {
    'up': draw((_WIDTH, 4 * _WIDTH)) / 16,
    'bias': np.zeros((1, 4 * _WIDTH), np.float32),
    'down': draw((4 * _WIDTH, _WIDTH)) / 32,
  }

  def loss_fn(params, x):
    hidden = jax.nn.gelu(x @ params['up'] + params['bias'])
    return ((hidden @ params['down'] - x @ teacher) ** 2).mean()

  @jax.jit
  @workers.wrap_step
  def step(params, state, batch):
    loss, grads = jax.value_and_grad(loss_fn)(params, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state, loss

  params = jax.device_put(params, workers.replicated)
  state, losses = tx.init(params), []
  rng = np.random.default_rng(1 + rank)
  for _ in range(_STEPS):
    batch = workers.place_local(rng.standard_normal((64, _WIDTH), np.float32))
    params, state, loss = step(params, state, batch)
    losses.append(float(loss))
  own = (np.asarray(x.addressable_data(0)) for x in jax.tree.leaves(params))
  digest = hashlib.sha256(b''.join(x.tobytes() for x in own)).hexdigest()
  return digest, losses[0], losses[-1]

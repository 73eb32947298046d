"""Calls that worked in release 0bd8b73, and that 0719e36 refused or changed.

`undone.tar.xz` holds what they wrote, so their numbers must not change. All paths
are relative to its folder.
"""

import contextlib
from unittest import mock

import jax
import jax.numpy as jnp

from jax_dsgd import processes, trainer
from jax_dsgd.processes import _elastic
from jax_dsgd.trainer import sweeps

_SHORT = {
  'workers': 2,
  'batch_size': 4,
  'steps': 4,
  'log_every': 2,
  'eval_every': 2,
  'checkpoint_every': 2,
}
_DIGITS = {
  'dataset': {'name': 'digits'},
  'split': {'name': 'iid'},
  'model': {'name': 'mlp', 'hidden': (2,)},
}
_LLAMA = _SHORT | {
  'eval_batches': 2,
  'sample_tokens': 0,
  'split': {'name': 'iid'},
  'dataset': {'name': 'text', 'tokenizer': 'characters', 'sequence_length': 8},
  'model': {'name': 'llama', 'width': 8, 'depth': 1, 'heads': 1},
}
_SERVER = {'cluster': {'name': 'uniform'}, 'policy': {'name': 'asp'}}
_SGD = {'name': 'optax:sgd', 'learning_rate': 0.1}
_SAM = {'name': 'sam', 'optimizer': _SGD, 'adv_optimizer': _SGD}
_NEGATE = {'name': 'scale', 'step_size': -1.0}
_FREE = {'name': 'schedule_free_adamw', 'learning_rate': 0.01}


def _around(inner):
  return {'algorithm': {'name': 'data_parallel', 'inner': inner}}


# By the name of the workdir: overrides of `digits:allreduce`
RUNS = {
  'muon': _LLAMA | _around({'name': 'muon', 'learning_rate': 0.05}),
  'rope_theta': _LLAMA | {'initial_weights': 'muon', 'model.rope_theta': 5e5},
  'heads': _LLAMA | {'initial_weights': 'muon', 'model.heads': 2},
  'local_steps': _LLAMA
  | _around({'name': 'sgd', 'learning_rate': 0.1})
  | {
    'pipelines': {'machines': [[0]], 'layers': [[1]], 'micro_batches': [2]},
    'local_steps': 2,
  },
  'evaluation': _SHORT
  | _DIGITS
  | _SERVER
  | {
    'algorithm': {'name': 'async_sgd', 'learning_rate': 0.1},
    'evaluation': {'name': 'trained_model_by_block', 'blocks': 2},
  },
  'schedule_free_server': _SHORT
  | _DIGITS
  | _SERVER
  | {'algorithm': {'name': 'async_local_sgd', 'inner': _FREE}},
  'schedule_free_twice': _SHORT
  | _DIGITS
  | _around({'name': 'chain', 'args': [_FREE, _NEGATE, _FREE]}),
  'sam': _SHORT
  | _DIGITS
  | _SERVER
  | {'algorithm': {'name': 'async_local_sgd', 'inner': _SAM}},
}


def config(name):
  if name == 'dylu':
    overrides = _DIGITS | {'log_every': 100}
    return trainer.load_config('async_local_sgd:delayed_dylu', overrides)
  return trainer.load_config('digits:allreduce', RUNS[name])


def sweep(seeds=1):
  """One setting of the sweep of `async_local_sgd`."""
  runs = sweeps.settings('async_local_sgd', _DIGITS | {'steps': 8}, seeds=seeds)
  return [run for run in runs if run.name.startswith('03_')]


def elastic_rows():
  """The rows of three workers, and of the two that survive."""

  def build(workers):
    ids = jnp.array([device.id for device in workers.mesh.devices])
    rows = workers.place({'position': 1000 * ids, 'moment': 1.0 + ids})
    return rows, lambda number, rows: (jax.tree.map(lambda x: x + 3, rows), ())

  alive = [contextlib.nullcontext(jax.devices()[:n]) for n in (3, 2, 2, 0)]
  with mock.patch.object(_elastic, '_alive', side_effect=alive):
    return [
      jax.tree.map(lambda x: x.tolist(), rows)
      for _, rows, _ in processes.elastic_steps(build, 3)
    ]

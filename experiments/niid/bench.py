"""Reruns one cell of Flower's NIID-Bench: FedAvg on Fashion-MNIST at Dirichlet(0.5).

  python -m experiments.niid.bench --workdir=runs/niid_bench

It saves a checkpoint after each round, and the same command resumes. When all
rounds of all seeds are done, it writes the result `niid_bench`.

The trainer runs all clients in lockstep, so each would compute as many steps as
the largest. Here they take their local steps one after another.

Reference: Li, Diao, Chen and He, "Federated Learning on Non-IID Data Silos: An
  Experimental Study", arXiv:2102.02079; settings and published accuracy from
  `baselines/niid_bench` of github.com/adap/flower.
"""

from __future__ import annotations

import functools
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from absl import flags, logging

from experiments import records
from experiments.niid import lenet
from jax_dsgd import algorithms, checkpoint, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import datasets, splits

_PUBLISHED = '88.09 ± 0.29'
_DEPARTURES = (
  "Initial weights and batch orders come from JAX's and NumPy's generators, "
  "with the distributions of PyTorch's.",
  'Convolutions are matrix products, so float32 sums have another order.',
)


class Settings(NamedTuple):
  """The hyperparameters. The defaults are those of the reference."""

  clients: int = 10
  alpha: float = 0.5
  split_seed: int = 42  # The reference has one split for all its runs.
  rounds: int = 50
  epochs: int = 10
  batch_size: int = 64
  learning_rate: float = 0.01
  momentum: float = 0.9
  weight_decay: float = 1e-5


def split(dataset: datasets.Dataset, settings: Settings) -> list[np.ndarray]:
  """Returns the clients' examples, as Flower drew them when it made its table.

  Its code has since changed to `default_rng`, as `splits.dirichlet` has it.
  """
  parts = splits.divide_classes(
    dataset.targets,
    settings.clients,
    np.random.RandomState(settings.split_seed),
    alpha=settings.alpha,
    capped=True,
  )
  return [np.sort(np.array(part, np.int32)) for part in parts]


def client_batches(
  part: np.ndarray, settings: Settings, rng: np.random.Generator
) -> np.ndarray:
  """Returns the examples of one round, [steps, batch_size]; -1 fills an epoch's last batch."""
  padding = np.full(-len(part) % settings.batch_size, -1)
  epochs = [[*rng.permutation(part), *padding] for _ in range(settings.epochs)]
  return np.array(epochs, np.int32).reshape(-1, settings.batch_size)


def _loss(params: PyTree, data: PyTree, batch: jax.Array) -> jax.Array:
  images, labels = data
  losses = optax.softmax_cross_entropy_with_integer_labels(
    lenet.apply(params, images[batch]), labels[batch]
  )
  return losses.mean(where=batch >= 0)


def round_function(
  sizes: Sequence[int], settings: Settings
) -> Callable[[PyTree, PyTree, Sequence[np.ndarray]], PyTree]:
  """Returns one round of `fed_avg`: (params, (images, labels), each client's batches) -> params."""
  # One step more than the largest client takes: in the last, all only average.
  period = settings.epochs * -(-max(sizes) // settings.batch_size) + 1
  tx = algorithms.fed_avg(
    settings.learning_rate,
    period,
    axis_name='clients',
    examples=sizes,
    momentum=settings.momentum,
  )

  @functools.partial(jax.jit, compiler_options=lenet.COMPILER_OPTIONS)
  def train_client(params, data, batches, steps):
    def step(i, carry):
      params, state = carry
      grads = jax.grad(_loss)(params, data, batches[i])
      grads = optax.tree.add_scale(grads, settings.weight_decay, params)
      updates, state = tx.update(grads, state, params, cut=transforms.Cut())
      return optax.apply_updates(params, updates), state

    return jax.lax.fori_loop(0, steps, step, (params, tx.init(params)))

  @jax.jit
  @functools.partial(jax.vmap, axis_name='clients')
  def average(params, state):
    # Skip the steps in which the client would wait for larger ones.
    state = state._replace(step=jnp.int32(period - 1))
    idle = transforms.Control(steps=jnp.int32(0))
    zeros = optax.tree.zeros_like(params)
    updates, _ = tx.update(zeros, state, params, control=idle)
    return optax.apply_updates(params, updates)

  def run_round(params, data, batches):
    clients = []
    for own in batches:
      # One shape for all clients, so one compilation; the rest is not run.
      padded = np.resize(own, (period, settings.batch_size))
      clients.append(train_client(params, data, padded, len(own)))
    stacked = jax.tree.map(lambda *x: jnp.stack(x), *clients)
    return jax.tree.map(lambda x: x[0], average(*stacked))

  return run_round


@jax.jit
def _accuracy(params: PyTree, images: jax.Array, labels: jax.Array) -> Any:
  """Returns the percentage of correct predictions."""
  batches = images.reshape(-1, np.gcd(len(images), 80), *images.shape[1:])
  logits = jax.lax.map(functools.partial(lenet.apply, params), batches)
  return 100 * jnp.mean(logits.argmax(-1).ravel() == labels)


def train(
  dataset: datasets.Dataset, settings: Settings, seed: int, workdir: str
) -> dict[str, Any]:
  """Trains or resumes one seed.

  Returns:
    The `params`, the `sizes` of the clients, and for each round the test
    `accuracy` in percent and the `cpu_seconds`.
  """
  parts = split(dataset, settings)
  sizes = [len(part) for part in parts]
  run_round = round_function(sizes, settings)
  # The reference has pixels in [0, 1], the data set in [-1, 1].
  data = jax.device_put(((dataset.inputs + 1) / 2, dataset.targets))
  test = jax.device_put(((dataset.test_inputs + 1) / 2, dataset.test_targets))
  run = {
    'params': jax.jit(lenet.init)(jax.random.key(seed)),
    'accuracy': jnp.zeros(settings.rounds),
    'cpu_seconds': jnp.zeros(settings.rounds),
  }
  # Folders named `seed_N` hold runs on the split of `default_rng`.
  folder = os.path.join(workdir, f'published_split_seed_{seed}')
  with checkpoint.Checkpoints(folder) as saved:
    done = saved.latest_step() or 0
    if done:
      run = saved.restore(run)
    for round_ in range(done, settings.rounds):
      start = time.process_time()
      rng = np.random.default_rng((seed, round_))
      batches = [client_batches(part, settings, rng) for part in parts]
      run['params'] = run_round(run['params'], data, batches)
      accuracy = float(_accuracy(run['params'], *test))
      seconds = time.process_time() - start
      run['accuracy'] = run['accuracy'].at[round_].set(accuracy)
      run['cpu_seconds'] = run['cpu_seconds'].at[round_].set(seconds)
      saved.save(round_ + 1, run)
      print(
        f'seed {seed}, round {round_ + 1} of {settings.rounds}: '
        f'{accuracy:.2f} %, {seconds:.0f} CPU seconds',
        flush=True,
      )
  return {**jax.device_get(run), 'sizes': sizes}


def result(runs: dict[int, dict[str, Any]]) -> dict[str, Any]:
  """Returns the fields of the result file, from the runs by seed."""
  curves = [run['accuracy'] for run in runs.values()]
  best = [x.max() for x in curves]
  last = [x[-1] for x in curves]
  first = [x[0] for x in curves]
  seeds = ','.join(map(str, runs))
  return {
    'command': f'python -m experiments.niid.bench --workdir=runs/niid_bench --seeds={seeds}',
    'kind': 'measured',
    'seeds': list(runs),
    'note': 'Test accuracy of FedAvg on Fashion-MNIST, with 10 emulated clients.',
    'columns': [
      records.Column('run'),
      records.Column('best round', '%', '.2f'),
      records.Column('last round', '%', '.2f'),
      records.Column('first round', '%', '.2f'),
    ],
    'rows': [
      ['published by Flower', _PUBLISHED, None, None],
      ['fed_avg', best, last, first],
    ],
    'curves': {
      f'seed {seed}': {
        'round': range(1, len(run['accuracy']) + 1),
        'accuracy': run['accuracy'],
      }
      for seed, run in runs.items()
    },
    'data': {
      'settings': Settings()._asdict(),
      'departures': _DEPARTURES,
      'client_sizes': [run['sizes'] for run in runs.values()],
      'cpu_seconds': [run['cpu_seconds'].sum() for run in runs.values()],
    },
  }


def main(_: Any) -> None:
  """Runs the seeds one after another, then writes the result."""
  command.log_from(logging.WARNING)
  workdir = flags.FLAGS.workdir
  seeds = flags.FLAGS.seeds
  if not workdir:
    raise errors.ConfigError('--workdir must name a folder for the checkpoints')
  if not (seeds and all(seed.isdecimal() for seed in seeds)):
    raise errors.ConfigError(f'--seeds must be integers >= 0, got {seeds}')
  try:
    dataset = datasets.fashion_mnist()
  except (FileNotFoundError, ValueError) as error:
    raise errors.ConfigError(str(error)) from error
  origin = records.origin()
  runs = {
    seed: train(dataset, Settings(), seed, workdir) for seed in map(int, seeds)
  }
  records.write('niid_bench', **origin, **result(runs))


if __name__ == '__main__':
  flags.DEFINE_list('seeds', ['42'], 'Seeds of the weights and batches.')
  command.run_plain(main)

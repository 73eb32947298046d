"""The part `quality`: what the taught methods cost in steps, on a GPT of 27 M parameters.

All programs compile side by side, and then take turns on the GPU, the most important first.
"""

from __future__ import annotations

import functools
import math
import pathlib
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd
from experiments.benchmarks import reporting
from experiments.on_gpu import bench as benches
from experiments.on_gpu import corpus, models
from experiments.on_gpu.bench import Bench, Result
from experiments.records import Column
from experiments.workloads import suite, tasks, training
from jax_dsgd.trainer.results import costs

WORKERS = 8
SEED = 0
DENSE = 'dense'
METHODS: dict[str, training.Method] = {
  DENSE: training.dense,
  'quantized_all_reduce': dsgd.quantized_all_reduce,
  'error_feedback': dsgd.error_feedback,
  'local_steps': dsgd.local_steps,
  'DiLoCo': functools.partial(dsgd.algorithms.diloco, period=30),
}
_FIRST_RATE = 2e-3
# The lengths of dense runs, over that of the main runs
_SHORTER = (0.5, 0.75)
# Muon's matrices. Queries, keys and values are matrices of their own.
_HIDDEN = (('*/query_key_value/kernel', (-2, -1), 3), 'layers/*')


class Sizes(NamedTuple):
  """The sizes of the model, of the main runs and of the corpus."""

  vocabulary: int = 16_384
  length: int = 512
  width: int = 512
  depth: int = 6
  batch_size: int = 64
  steps: int = 1920  # Half of them are whole rounds of all methods.
  test_size: int = 256
  corpus_bytes: float = math.inf


_TINY = Sizes(512, 16, 16, 1, 16, 60, 64, 1e6)


def _clipped_muon(
  rate: optax.Schedule, hidden: Any = _HIDDEN
) -> optax.GradientTransformation:
  muon = dsgd.transforms.muon_adamw(rate, hidden=hidden, weight_decay=0.1)
  return optax.chain(optax.clip_by_global_norm(1.0), muon)


class Setting(NamedTuple):
  """How the runs of a group of rows differ from the others.

  Attributes:
    optimizer: from the learning rate's schedule to the optimizer.
    methods: those that run.
    length: of the runs, over `Sizes.steps`.
    by_source: whether each worker reads only its own eighth of the packages.
    baseline: the setting whose dense runs it is compared with.
  """

  optimizer: suite.Optimizer
  methods: tuple[str, ...]
  length: float = 0.5
  by_source: bool = False
  baseline: str = 'AdamW'


_TAUGHT = 'quantized_all_reduce', 'error_feedback', 'local_steps'
SETTINGS = {
  'AdamW': Setting(models.clipped_adamw, tuple(METHODS), length=1),
  'Muon': Setting(_clipped_muon, (DENSE, *_TAUGHT), baseline='Muon'),
  'AdamW, own sources': Setting(models.clipped_adamw, _TAUGHT, by_source=True),
}


def run(bench: Bench) -> None:
  """Tunes dense training with AdamW, and runs everything else at its best learning rate."""
  sizes = _TINY if bench.tiny else Sizes()
  folder = bench.folder / 'corpus'
  with bench.process('corpus') as process:
    arguments = folder, sizes.vocabulary, sizes.corpus_bytes
    bench.wait(process.submit(corpus.write, *arguments))

  # The key of a dense run with AdamW goes on with its learning rate and its length.
  tuned = f'AdamW; {DENSE}'
  keys = [f'{x}; {y}' for x in SETTINGS for y in SETTINGS[x].methods]
  processes = {
    key: bench.process(key, **benches.FREEING)
    for key in keys
    if key == tuned or bench.is_due(key)
  }
  for key, process in processes.items():
    process.submit(_compiled, key, sizes, folder)

  def train(key, rate, length, title=''):
    title = title or key
    if title not in benches.succeeded(benches.read(bench.folder)):
      with bench.attempt(title):
        steps = round(length * sizes.steps)
        job = processes[key].submit(_train, key, sizes, folder, rate, steps)
        bench.write(title, bench.wait(job))
    return benches.read(bench.folder)[title].get('loss', math.inf)

  def dense(rate, length=1.0):
    return train(tuned, rate, length, f'{tuned}; {rate:g}; {length:g}')

  # The third learning rate lies beyond the better one of the first two.
  rates = [_FIRST_RATE, 2 * _FIRST_RATE]
  is_rising = dense(rates[1]) < dense(rates[0])
  rates.append(4 * _FIRST_RATE if is_rising else _FIRST_RATE / 2)
  rate = min(rates, key=dense)
  if dense(rate) == math.inf:
    return
  for length in _SHORTER:
    dense(rate, length)
  for key, process in processes.items():
    if key != tuned:
      train(key, rate, SETTINGS[key.split('; ')[0]].length)
    process.shutdown()  # The process frees its memory.


def program(key: str) -> str:
  """Returns the hash of a run's method and optimizer."""
  setting, method = key.split('; ')[:2]
  workload = _workload(SETTINGS[setting], Sizes())
  if setting == 'Muon':  # The model of the hashes has other names.
    muon = functools.partial(_clipped_muon, hidden=None)
    workload = workload._replace(optimizer=muon)
  return training.program(workload, METHODS[method], WORKERS)


def tables(results: Mapping[str, Result]) -> dict[str, list[reporting.Row]]:
  """Returns one row per run. Runs on another corpus than the last one are left out."""
  results = benches.succeeded(results)
  tokens = [x['corpus_tokens'] for x in results.values()][-1:]
  results = {k: x for k, x in results.items() if x['corpus_tokens'] in tokens}

  def best_dense(setting, steps):
    runs = (
      x
      for key, x in results.items()
      if key.startswith(f'{setting}; {DENSE}') and x['steps'] == steps
    )
    return min(runs, key=lambda x: float(x['loss']), default=None)

  rows = []
  for key in sorted(results, key=lambda x: _order(x, results[x])):
    setting, method = key.split('; ')[:2]
    own, baseline = results[key], SETTINGS[setting].baseline
    dense = best_dense(baseline, own['steps']) if method != DENSE else None
    curve = {
      x['steps']: [float(best['loss'])]
      for x in results.values()
      if (best := best_dense(baseline, x['steps']))
    }
    has_cost = dense and min(curve) < own['steps']
    loss = float(own['loss'])
    rows.append(
      {
        'Optimizer and data': setting,
        'Method': method,
        Column('Learning rate'): own['rate'],
        Column('Steps', '', '.0f'): own['steps'],
        Column('Loss', '', '.3f'): loss,
        Column('Above dense', '', '.3f'): dense and loss - dense['loss'],
        'Cost': str(costs.cell(own['steps'], [loss], curve))
        if has_cost
        else None,
        Column('Loss of rare words', '', '.2f'): own['rare_loss'],
        Column('Their predicted rate', '', '.2f'): own['rare_rate'],
        Column('Times fewer bytes', '', '.0f'): dense and own['saving'],
      }
    )
  return {'on_gpu_quality': rows}


def _order(key: str, result: Result) -> tuple[Any, ...]:
  setting, method = key.split('; ')[:2]
  ranks = list(SETTINGS).index(setting), list(METHODS).index(method)
  return *ranks, result['steps'], result['rate']


def _workload(setting: Setting, sizes: Sizes) -> suite.Workload:
  return suite.Workload(
    about='a GPT on the installed packages',
    task=lambda folder: _task(sizes, pathlib.Path(folder)),
    optimizer=setting.optimizer,
    start=_FIRST_RATE,
    steps=sizes.steps,
    batch_size=sizes.batch_size,
  )


def _task(sizes: Sizes, folder: pathlib.Path) -> tasks.Task:
  """Returns the GPT with its data. The rare words are the less frequent half of the vocabulary."""
  model = models.gpt2(sizes.vocabulary, sizes.length, sizes.width, sizes.depth)
  train = corpus.windows(folder / 'train.bin', sizes.length)
  test = corpus.windows(folder / 'val.bin', sizes.length)
  test = np.random.default_rng(0).permutation(test)[: sizes.test_size]
  counts = np.bincount(train[::8].ravel(), minlength=sizes.vocabulary)
  is_rare = jnp.asarray(counts <= np.median(counts[counts > 0]))

  def tail(params, tokens):
    def sums(example):
      assert model.logits is not None
      logits = model.logits(params, example[None])[0]
      targets = example[1:].astype(np.int32)
      losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
      predicted = jnp.sum(jax.nn.softmax(logits), 0) @ is_rare
      return losses.sum(where=is_rare[targets]), predicted

    losses, predicted = jax.lax.map(sums, tokens, batch_size=16)
    count = is_rare[tokens[:, 1:]].sum()
    return {
      'rare_loss': losses.sum() / count,
      'rare_rate': predicted.sum() / count,
    }

  return tasks.Task(model.init, model.loss, (train,), (test,), tail=tail)


@functools.cache
def _compiled(key: str, sizes: Sizes, folder: pathlib.Path) -> tuple[Any, Any]:
  """Returns a run's compiled program and its task. One dense worker computes the same as eight."""
  name, method = key.split('; ')
  setting = SETTINGS[name]
  workload = _workload(setting, sizes)
  task = workload.task(str(folder))
  devices = jax.devices()[: math.gcd(jax.device_count(), WORKERS)]
  if len(devices) == WORKERS:
    mesh = dsgd.runtime.make_mesh(devices=devices, workers=WORKERS)
    workers = dsgd.runtime.on_mesh(mesh, 'workers')
  elif len(devices) > 1:
    mesh = dsgd.runtime.make_mesh(devices=devices, devices_axis=len(devices))
    workers = dsgd.runtime.emulate(WORKERS, mesh=mesh)
  else:
    workers = dsgd.runtime.emulate(1 if method == DENSE else WORKERS)
  loop = training.loop(
    workload, task, METHODS[method], workers, by_source=setting.by_source
  )
  return loop.lower(0.0, 0, SEED, task.train, task.test).compile(), task


def _train(
  key: str, sizes: Sizes, folder: pathlib.Path, rate: float, steps: int
) -> Result:
  """Returns the result of one run."""
  compiled, task = _compiled(key, sizes, folder)
  start = time.perf_counter()
  run = training.result_of(compiled(rate, steps, SEED, task.train, task.test))
  size = optax.tree.size(jax.eval_shape(task.init, jax.random.key(0)))
  # The bytes that a float32 ring all-reduce puts on each link
  dense_bytes = steps * 4 * size * 2 * (WORKERS - 1) / WORKERS
  return {
    'loss': run.loss,
    **(run.tail or {}),
    'rate': rate,
    'steps': steps,
    'saving': dense_bytes / run.link_bytes if run.link_bytes else 1,
    'parameters': size,
    'corpus_tokens': task.train[0].size,
    'seconds': time.perf_counter() - start,
  }

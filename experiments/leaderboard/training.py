"""Trains one entry once, on emulated workers."""

from __future__ import annotations

import functools
import math
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
import optax

from experiments.leaderboard import messages, networks
from experiments.leaderboard.entry import Entry
from experiments.leaderboard.task import Task
from jax_dsgd import ledger, servers, simulation, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.data import datasets, streams
from jax_dsgd.trainer.data.text import corpora, documents


class Run(NamedTuple):
  """The result of a run.

  Attributes:
    losses: the test loss of the averaged model at each evaluation; infinite
      after a divergence.
    link_bytes: what the busiest worker's link carried, in one direction.
    cpu_seconds: with compilation.
    collectives: those of one exchange, in the traced update.
  """

  losses: list[float]
  link_bytes: int
  cpu_seconds: float
  collectives: Sequence[str] = ()


class Trainer:
  """Runs a task. Runs of one entry in a row share their compiled programs.

  With `images`, the `dataset` and `split` of a config, the test loss is the error in %.
  """

  def __init__(self, task: Task, *, images: Mapping[str, Any] | None = None):
    self.task = task
    self._images = images
    self._paths = [x or str(documents.SHAKESPEARE) for x in task.sources or ()]
    built = self._experiment(seed=0)
    self._workers = built.workers
    self._model = built.task
    self._step = functools.lru_cache(1)(self._compile)
    self._init = jax.jit(built.task.init)

    # Every source has the same weight in the test loss.
    sources = [built.task.data]
    if task.sources:
      sources = [
        corpora.text(path=path, sequence_length=task.sequence_length)
        for path in self._paths
      ]
    count = task.test_sequences // len(sources)
    parts = [_test_batch(data, count) for data in sources]
    test = map(np.concatenate, zip(*parts, strict=True))
    size = math.gcd(task.test_sequences, task.batch_size)
    self._test = tuple(x.reshape(-1, size, *x.shape[1:]) for x in test)
    self.test_loss = jax.jit(self._test_loss)

  def initial_params(self, seed: int) -> PyTree:
    """Returns the model before training."""
    return self._init(jax.random.key(seed))

  def run(self, entry: Entry, values: Mapping[str, float], seed: int) -> Run:
    """Trains with these hyperparameters. The seed draws the model and the batches."""
    start = time.process_time()
    method = entry.method(self.task, **values)
    params = self.initial_params(seed)
    stream = self._experiment(seed).stream
    collectives = []
    if isinstance(method, servers.ParameterServer):
      losses, link_bytes = self._replay(method, params, stream, seed)
    else:
      others = dict(values)
      learning_rate = others.pop('learning_rate')
      step = functools.partial(
        self._step(entry.method, entry.family == 'dense', **others),
        learning_rate,
      )
      losses, link_bytes = self._train(method, step, params, stream)
      collectives = messages.of_update(
        method, params, self.task.axis_name, self.task.workers
      )
    losses = [x if math.isfinite(x) else math.inf for x in losses]
    losses += [math.inf] * (self.task.evaluations - len(losses))
    seconds = round(time.process_time() - start, 1)
    return Run(losses, link_bytes, seconds, collectives)

  def _experiment(self, seed: int) -> build.Experiment:
    task = self.task
    config = base.get_base()
    config.update(seed=seed, workers=task.workers, batch_size=task.batch_size)
    dataset = {'name': 'text', 'sequence_length': task.sequence_length}
    if self._paths:
      dataset['path'] = self._paths
      config.split = {'name': 'by_client'}
    config.dataset = dataset
    config.model = dict(task.model)
    for field, value in (self._images or {}).items():
      config[field] = value
    return build.experiment(config)

  def _gradient(self, params: PyTree, batch: Any) -> PyTree:
    """Returns one worker's gradient, clipped to a norm of 1."""
    gradient = self._model.gradient(params, batch, {}, jax.random.key(0))
    return optax.clip_by_global_norm(1.0).update(gradient, ())[0]

  def _test_loss(self, params: PyTree) -> jax.Array:
    sums = jax.lax.map(
      lambda batch: self._model.evaluate(params, batch, {}), self._test
    )
    if self._images:
      return 100 * (1 - sums['correct'].sum() / sums['count'].sum())
    return sums['loss'].sum() / sums['count'].sum()

  def _compile(
    self, method: Callable[..., Any], is_dense: bool, **values: float
  ) -> Callable[..., Any]:
    """Returns the step of a transform, one program for all learning rates and seeds."""

    def step(learning_rate, params, state, batch):
      tx = method(self.task, learning_rate=learning_rate, **values)

      def on_worker(params, state, batch):
        gradients, grad_fn = transforms.gradients_of(
          lambda x: self._gradient(x, batch), params
        )
        updates, state = optax.with_extra_args_support(tx).update(
          gradients, state, params, grad_fn=grad_fn
        )
        return optax.apply_updates(params, updates), state

      if not is_dense:
        return self._workers.spmd(on_worker)(params, state, batch)
      # The workers' rows are equal, so the optimizer runs once.
      params, state = jax.tree.map(lambda x: x[0], (params, state))
      axis = self.task.axis_name
      return jax.vmap(on_worker, (None, None, 0), axis_name=axis)(
        params, state, batch
      )

    return jax.jit(step, donate_argnums=(1, 2))

  def _train(
    self,
    tx: optax.GradientTransformation,
    step: Callable[..., Any],
    params: PyTree,
    stream: streams.Stream,
  ) -> tuple[list[float], int]:
    """Runs a transform in lockstep."""
    workers = self._workers
    params = workers.replicate(params)
    state = workers.init(tx, params)
    span = self.task.steps // self.task.evaluations
    losses = []
    for start in range(0, self.task.steps, span):
      inputs, targets = stream.read(start, span, workers.local).batch
      for i in range(span):
        batch = (inputs[:, i], targets[:, i])
        params, state = jax.block_until_ready(step(params, state, batch))
      averaged = jax.tree.map(lambda x: x.mean(0), params)
      losses.append(float(self.test_loss(averaged)))
      if not math.isfinite(losses[-1]):
        break
    return losses, int(np.max(ledger.bytes_on_link(state)))

  def _replay(
    self,
    server: servers.ParameterServer,
    params: PyTree,
    stream: streams.Stream,
    seed: int,
  ) -> tuple[list[float], int]:
    """Runs a parameter server, with its pushes in the order of a simulated network."""
    task = self.task
    nbytes = max(servers.message_bytes(server, params))
    network = networks.NETWORKS[networks.REPLAYED]
    trace, evaluated = networks.pushes(task, network, nbytes, seed)
    steps = np.bincount(trace.shard, weights=trace.steps)
    batch_at = stream.on_device(int(steps.max()))

    def gradient(params, work):
      return self._gradient(params, batch_at(work.count, work.shard))

    replayed = simulation.replay_events(
      trace,
      server,
      gradient,
      params,
      record=self._test_loss,
      record_at=evaluated,
    )
    return replayed.history.tolist(), nbytes * task.rounds


def _test_batch(data: datasets.Dataset, count: int) -> tuple[np.ndarray, ...]:
  """Returns the inputs, targets and mask of evenly spaced test sequences."""
  chosen = np.linspace(0, len(data.test_inputs) - 1, count).astype(int)
  mask = np.ones(count, np.float32)
  return data.test_inputs[chosen], data.test_targets[chosen], mask

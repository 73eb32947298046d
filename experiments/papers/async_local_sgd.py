"""The toy task of asynchronous local SGD: a wide MLP on a mixture of Gaussians.

Settings and published figures are those of the notebook in
github.com/google-deepmind/asyncdiloco (e783a30), the code of arXiv 2401.09135. Its
loss is that of 10,000 training examples. The model has 33 million parameters, so
we run only the first fifth of the asynchronous run.
"""

from __future__ import annotations

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax

from experiments.papers import study, tasks
from experiments.records import Column
from jax_dsgd import clusters, servers, simulation
from jax_dsgd.trainer.data import arrays

SECONDS_PER_STEP = (0.58, 0.75, 1.51, 3.33)
WORKERS = len(SECONDS_PER_STEP)
PERIOD = 20
BATCH = 32
EXAMPLES = 128_000
WIDTHS = (512, 65_000, 4)
# The server's buffer and optimizer, the grace period, and the steps of the schedule.
# The authors weight an asynchronous push by 1 / sqrt(workers).
RUNS = {
  'synchronous, SGD': (WORKERS, optax.sgd(0.5), 1000.0, 400),
  'asynchronous, Nesterov': (1, optax.sgd(0.07 / 2, 0.9, nesterov=True), 0.5, 8000),
}  # fmt: skip
# By the steps of all workers: seconds and loss
PUBLISHED = {
  'synchronous, SGD': {160: (133.2, 1.325), 400: (333.0, 1.299)},
  'asynchronous, Nesterov': {800: (209.0, 1.305), 1600: (406.4, 1.266)},
}


def _task(seed: int) -> tasks.Task:
  """Returns 32 Gaussians around unit vectors, eight per class."""
  rng = np.random.default_rng(seed)
  centers = rng.normal(size=(32, WIDTHS[0])).astype(np.float32)
  centers /= np.linalg.norm(centers, axis=1, keepdims=True)
  which = rng.permutation(EXAMPLES) % 32
  noise = rng.standard_normal((EXAMPLES, WIDTHS[0]), np.float32)
  inputs, classes = centers[which] + 0.5 * noise, which // 8
  seen = rng.choice(EXAMPLES, 10_000, replace=False)
  dataset = arrays.from_arrays(
    inputs, classes, test=(inputs[seen], classes[seen])
  )
  init = functools.partial(tasks.init_mlp, WIDTHS)
  return tasks.of(dataset, init, tasks.apply_mlp)


def _inner(steps: int) -> optax.GradientTransformation:
  """Returns AdamW as the authors run it: new in each task, whose first step has the peak rate."""
  adam = optax.scale_by_adam()
  cosine = optax.cosine_decay_schedule(2e-4, steps, alpha=1e-6 / 2e-4)

  def update(updates, state, params=None):
    is_new = state.count == PERIOD
    state = jax.tree.map(lambda x: jnp.where(is_new, 0, x), state)
    return adam.update(updates, state, params)

  return optax.chain(
    optax.GradientTransformation(adam.init, update),
    optax.add_decayed_weights(1e-3),
    optax.scale_by_learning_rate(
      lambda t: jnp.where(jnp.mod(t, PERIOD) == 0, 2e-4, cosine(t))
    ),
  )


@study.kept
def run(name: str, seed: int, points: int = 2) -> study.Metrics:
  """Returns the seconds and the losses at the first `points` published steps."""
  buffer, outer, grace, steps = RUNS[name]
  task = _task(seed)
  laws = tuple(map(clusters.constant, SECONDS_PER_STEP))
  policy = simulation.dynamic_local_updates(PERIOD, least=PERIOD, grace=grace)
  pushes = np.array(list(PUBLISHED[name])[:points]) // PERIOD
  simulate = functools.partial(
    simulation.simulate_events, clusters.Cluster('toy', laws), policy, seed=seed
  )
  events = np.flatnonzero(simulate(events=4 * pushes[-1]).pushes)[pushes - 1]
  trace = simulate(events=events[-1] + 1)

  def gradient(params, work):
    first = work.shard * (EXAMPLES // WORKERS) + work.count * BATCH
    batch = [jax.lax.dynamic_slice_in_dim(x, first, BATCH) for x in task.train]
    return jax.grad(task.loss)(params, batch)

  def loss(params):
    batches = [x.reshape(20, -1, *x.shape[1:]) for x in task.test]
    return jax.lax.map(functools.partial(task.loss, params), batches).mean()

  method = servers.fed_buff(_inner(steps // WORKERS), buffer, outer=outer)
  params = task.init(jax.random.key(seed))
  done = simulation.replay_events(
    trace, method, gradient, params, record=loss, record_at=events
  )
  return {'seconds': trace.seconds[events], 'losses': done.history}


def table() -> study.Table:
  """Returns our clock and losses beside the published ones."""
  rows = []
  for name, published in PUBLISHED.items():
    ours = run(name, 0)
    for i, (steps, (seconds, loss)) in enumerate(published.items()):
      rows.append(
        {
          'Server': name,
          Column('Steps of all workers', '', ',.0f'): steps,
          Column('Published time', 's', '.1f'): seconds,
          Column('Our time', 's', '.1f'): ours['seconds'][i],
          Column('Published loss', '', '.3f'): loss,
          Column('Our loss', '', '.3f'): ours['losses'][i],
        }
      )
  note = 'The loss starts at 1.39.'
  return study.Table(rows, note, [0], 'measured+simulated')

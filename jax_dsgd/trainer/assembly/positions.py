"""Continues a run at its position in the data, after any changes of its batch size and workers."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from jax_dsgd.trainer.assembly import build, tasks
from jax_dsgd.trainer.data import batches, feeds

# The first step, the batch size and the workers of each part of a run
History = list[list[int]]
_Read = Callable[[int, int], np.ndarray]  # as `_Epochs.read`


class _Epochs:
  """For each part of the data, the examples that its epoch still lacks, and then whole epochs."""

  def __init__(
    self, parts: Sequence[np.ndarray], unseen: np.ndarray, seed: int
  ):
    self._parts = parts
    self._first = [unseen[np.isin(unseen, part)] for part in parts]
    self._epochs = batches.Batches(parts, 1, seed=seed)

  def read(self, start: int, count: int) -> np.ndarray:
    """Returns entries of each part's order, [count, parts]."""
    return np.stack(
      [self._read(i, start, count) for i in range(len(self._parts))], 1
    )

  def unseen(self, position: int) -> np.ndarray:
    """Returns the examples that are left of each part's epoch at this position."""
    left = []
    for i, (first, part) in enumerate(
      zip(self._first, self._parts, strict=True)
    ):
      count = len(first) - position
      left.append(
        self._read(
          i, position, count if count > 0 else count % len(part) or len(part)
        )
      )
    return np.concatenate(left)

  def _read(self, i: int, start: int, count: int) -> np.ndarray:
    first = self._first[i][start : start + count]
    if len(first) == count:
      return first
    start = max(start - len(self._first[i]), 0)
    return np.concatenate(
      [first, self._epochs.examples(i, start, count - len(first))]
    )


def extended(
  stored: History | None,
  earlier: Mapping[str, Any],
  step: int,
  config: Mapping[str, Any],
) -> History:
  """Returns the history of a run that continues at a step, after one with the config `earlier`."""
  history = stored or [[0, earlier['batch_size'], earlier['workers']]]
  history = [x for x in history if x[0] < step]
  now = [config['batch_size'], config['workers']]
  return history if history[-1][1:] == now else [*history, [step, *now]]


def continued(
  experiment: build.Experiment, history: History | None
) -> build.Experiment | None:
  """Returns the experiment with the feed of the history's last part; None if its feed cannot."""
  config, name = experiment.config, experiment.config['feed']['name']
  if not history or name == 'drawn_clients':  # Each round draws anew.
    return experiment
  if experiment.trace is not None or experiment.engine not in ('spmd', 'sites'):
    return None
  if config['site_data']:  # Each site calls `on_one_site`.
    has_order = name in ('own_parts', 'global_order')
    return experiment._replace(history=history) if has_order else None
  found = _reader(experiment, history)
  return found and experiment._replace(
    feed=_feed(*found, history), history=history
  )


def on_one_site(single: feeds.Feed, history: History) -> feeds.Feed:
  """Returns the feed of a site with its own data, from one with an example per step."""
  own = [[step, batch // workers, 1] for step, batch, workers in history]
  return _feed(
    lambda *span: single.indices(*span)[..., 0], sum(_seen(own)), own
  )


def _seen(history: History) -> list[int]:
  """Returns the number of examples in each part but the last."""
  return [(b[0] - a[0]) * a[1] for a, b in itertools.pairwise(history)]


def _feed(read: _Read, position: int, history: History) -> feeds.Feed:
  """Returns the feed of the history's last part, which begins at a position of an order."""
  first, batch, workers = history[-1]
  share = batch // read(0, 1).size

  def indices(step: int, steps: int = 1) -> np.ndarray:
    examples = read(position + max(step - first, 0) * share, steps * share)
    return (
      examples.reshape(steps, share, -1)
      .swapaxes(1, 2)
      .reshape(steps, workers, -1)
    )

  return feeds.Feed(indices)


def _reader(
  experiment: build.Experiment, history: History
) -> tuple[_Read, int] | None:
  """Returns the order of the examples, and the position in it; None for a feed without epochs."""
  config, data = experiment.config, experiment.task.data
  name, is_iid = config['feed']['name'], config['split']['name'] == 'iid'
  seen = _seen(history)
  if name == 'global_order' or build.is_streamed(config, experiment.task):
    orders = 1 if is_iid or name == 'global_order' else config['workers']
    if orders > 1 and any(x[2] != orders for x in history):
      return None
    context = {
      'dataset': data,
      'batch_size': 1,
      'workers': orders,
      'seed': config['seed'],
    }
    context['parts'] = name == 'global_order'
    single = build.feed_of(config | {'workers': orders}, context)
    return (lambda *span: single.indices(*span)[..., 0]), sum(seen) // orders
  if name != 'own_parts':
    return None

  split = functools.partial(tasks.construct, config, 'split', dataset=data)
  parts, seed = (
    split(workers=history[0][2]),
    config['feed'].get('seed', config['seed']),
  )
  epochs, position = _Epochs(parts, np.zeros(0, np.int32), seed), 0
  for count, (before, (step, _, workers)) in zip(
    seen, itertools.pairwise(history), strict=True
  ):
    position += count // len(parts)
    if workers != before[2]:
      # IID workers share one order from now on, so that all end the epoch together.
      unseen = np.random.default_rng((seed, step)).permutation(
        epochs.unseen(position)
      )
      parts = [np.concatenate(parts)] if is_iid else split(workers=workers)
      epochs, position = _Epochs(parts, unseen, seed + step), 0
  return epochs.read, position

"""Compares learned outer optimizers with methods that are tuned on the test tasks.

`python -m experiments.meta_compare --config=lopt_a:compare --workdir=runs/compare`
trains on new tasks, with every combination of the values that the config lists
for a method. It prints the best, and writes them to `table.txt`.
"""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from absl import flags

from experiments import rounds
from jax_dsgd import ledger, paths, plots
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.results import metrics, report

_HELD_OUT = 1000  # Seeds of tasks that meta-training does not use
_FINAL = 5  # rounds over which the final loss is a mean


class Result(NamedTuple):
  """What a method does on one family of tasks.

  Attributes:
    losses: the training loss of each round, [settings, seeds, rounds].
    settings: the values that were tried, as text.
    link_bytes: what each worker's link carries per round.
  """

  losses: np.ndarray
  settings: list[str]
  link_bytes: float


def measure(
  settings: Mapping[str, Any], family: rounds.Family, method: Mapping[str, Any]
) -> Result:
  """Trains with every combination of the listed values of a method, all seeds at once.

  Args:
    settings: the variant `compare` of a config.
    family: the tasks, one per seed.
    method: a nested dict that names an algorithm. A tuple lists the values to
      try.
  """
  paths_and_values, treedef = jax.tree_util.tree_flatten_with_path(
    method, is_leaf=lambda x: isinstance(x, tuple)
  )
  values = [value for _, value in paths_and_values]
  listed = [i for i, value in enumerate(values) if isinstance(value, tuple)]
  points = list(itertools.product(*(values[i] for i in listed)))
  titles = [
    jax.tree_util.keystr(paths_and_values[i][0], simple=True, separator='.')
    for i in listed
  ]

  def train(point, seed, data):
    chosen = list(values)
    for i, value in zip(listed, point, strict=True):
      chosen[i] = value
    tx = names.construct(
      'algorithm',
      treedef.unflatten(chosen),
      field='config.methods',
      context={'axis_name': rounds.AXIS, 'period': settings['period']},
    )
    training = rounds.start(tx, data, seed, seed, workers=settings['workers'])
    training, losses = rounds.train(
      family,
      tx,
      training,
      data,
      jax.random.key(seed),
      workers=settings['workers'],
      period=settings['period'],
      rounds=settings['rounds'],
    )
    return losses, training.state

  seeds = jnp.arange(settings['seeds'])
  over_seeds = jax.vmap(train, in_axes=(None, 0, None))
  over_points = jax.vmap(over_seeds, in_axes=(0, None, None))
  columns = tuple(jnp.array(column) for column in zip(*points, strict=True))
  run = over_points if listed else over_seeds
  losses, state = jax.jit(run)(columns, seeds, family.data)
  return Result(
    losses=np.asarray(losses).reshape(len(points), len(seeds), -1),
    settings=[
      ', '.join(f'{t} {x:g}' for t, x in zip(titles, point, strict=True))
      for point in points
    ],
    link_bytes=np.max(ledger.bytes_on_link(state)) / settings['rounds'],
  )


class Best(NamedTuple):
  """The least losses of a method, [seeds]. Each measure has its own best setting."""

  mean: np.ndarray  # over all rounds
  final: np.ndarray
  settings: tuple[str, str]  # of both


def best(result: Result) -> Best:
  """Chooses the settings with the least mean over seeds."""
  chosen = []
  for losses in (result.losses, result.losses[:, :, -_FINAL:]):
    by_seed = losses.mean(2)  # [settings, seeds]
    i = int(np.argmin(np.nan_to_num(by_seed.mean(1), nan=np.inf)))
    chosen.append((by_seed[i], result.settings[i]))
  (mean, mean_setting), (final, final_setting) = chosen
  return Best(mean=mean, final=final, settings=(mean_setting, final_setting))


def table(results: Mapping[str, Mapping[str, Best]]) -> str:
  """Returns a table for each measure, with a row per method and a column per family of tasks."""
  tables = []
  for title, field in (('mean loss', 'mean'), ('final loss', 'final')):
    rows = [
      {title: method}
      | {
        task: plots.plus_minus(getattr(found[method], field))
        for task, found in results.items()
      }
      for method in next(iter(results.values()))
    ]
    tables.append(report.align(rows))
  return '\n\n'.join(tables)


def main(choice: command.Choice) -> None:
  """Prints the best of each method, and writes the tables to the workdir."""
  settings = choice.config().to_dict()
  seeds = range(_HELD_OUT, _HELD_OUT + settings['seeds'])
  results: dict[str, dict[str, Best]] = {}
  for task, spec in settings['tasks'].items():
    family = rounds.family(spec, seeds=seeds, models=settings['seeds'])
    results[task] = {}
    for name, method in settings['methods'].items():
      result = measure(settings, family, method)
      found = best(result)
      results[task][name] = found
      print(
        f'{task}, {name}: mean loss {plots.plus_minus(found.mean)} ({found.settings[0]}), '
        f'final {plots.plus_minus(found.final)} ({found.settings[1]}), '
        f'{result.link_bytes / 1e3:.1f} kB on a link per round',
        flush=True,
      )
  text = table(results)
  workdir = flags.FLAGS.workdir
  with metrics.locked(workdir):
    if jax.process_index() == 0:
      paths.write_text(os.path.join(workdir, 'table.txt'), text + '\n')
  print(text)


if __name__ == '__main__':
  command.run(main)

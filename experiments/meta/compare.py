"""Compares learned outer optimizers with tuned methods.

`python -m experiments.meta.compare --config=lopt_a:compare --workdir=runs/compare`
tunes each method on each task, and then trains with new seeds. It prints the
results, and writes them to `table.txt`. The same command again resumes.
"""

from __future__ import annotations

import functools
import itertools
import json
import os
import zlib
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import numpy as np
from absl import flags
from jax import flatten_util

from experiments import records
from experiments.meta import rounds, tuning
from jax_dsgd import plots
from jax_dsgd._internal import checks, paths
from jax_dsgd._internal.formats import modules
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors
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
  """Trains with every combination of the listed values of a method, without tuning.

  Args:
    settings: the variant `compare` of a config.
    family: the tasks, one per seed.
    method: a nested dict that names an algorithm. A tuple lists the values to
      try.
  """
  grid = tuning.grid_of(method)
  points = list(itertools.product(*grid.values()))
  train = tuning.trainer(settings, family, method)
  runs = [[train(x, seed) for seed in range(settings['seeds'])] for x in points]
  return Result(
    losses=np.array([[run.losses for run in row] for row in runs]),
    settings=[tuning.describe(grid, point) for point in points],
    link_bytes=float(runs[0][0].link_bytes),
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
  methods = dict.fromkeys(itertools.chain(*results.values()))
  tables = []
  for title, field in (('mean loss', 'mean'), ('final loss', 'final')):
    rows = [
      {title: method}
      | {
        task: plots.plus_minus(getattr(found[method], field))
        if method in found
        else ''
        for task, found in results.items()
      }
      for method in methods
    ]
    tables.append(report.align(rows))
  return '\n\n'.join(tables)


class _Task:
  """Tunes and evaluates methods on one task. The first seeds are the reported ones."""

  def __init__(self, settings: Mapping[str, Any]):
    self.settings = settings
    count = settings['seeds'] + settings['tuning_seeds']
    self.seeds = range(settings['seeds'])
    self.tuning_seeds = range(settings['seeds'], count)
    self.trainers: dict[str, Callable[..., tuning.Run]] = {}

  @functools.cached_property
  def family(self) -> rounds.Family:
    count = self.tuning_seeds.stop
    seeds = range(_HELD_OUT, _HELD_OUT + count)
    return rounds.family(self.settings, seeds=seeds, models=count)

  def test_loss(self, params: PyTree, seed: int) -> float:
    data = names.construct(
      'dataset',
      self.settings['dataset'],
      field='config.tasks.dataset',
      context={'seed': _HELD_OUT + seed},
    )
    mask = np.ones(len(data.test_targets), np.float32)
    batch = (data.test_inputs, data.test_targets, mask)
    sums = jax.jit(self.family.task.evaluate)(params, batch, {})
    return float(sums['loss'] / sums['count'])

  def evaluate(
    self, method: Mapping[str, Any], theta: PyTree
  ) -> dict[str, Any]:
    """Returns JSON values. The mean and the final loss each have their own tuning."""
    if repr(method) not in self.trainers:
      trainer = tuning.trainer(self.settings, self.family, method)
      self.trainers[repr(method)] = trainer
    train = functools.partial(self.trainers[repr(method)], theta=theta)
    grid = tuning.grid_of(method)

    @functools.cache
    def tuning_curve(point):
      return np.mean([train(point, x).losses for x in self.tuning_seeds], 0)

    @functools.cache
    def reported_runs(point):
      return [train(point, seed) for seed in self.seeds]

    for_mean = for_final = ()
    if grid:
      for_mean = tuning.search(lambda x: tuning_curve(x).mean(), grid)
      for_final = tuning.search(
        lambda x: tuning_curve(x)[-_FINAL:].mean(), grid
      )
    runs = reported_runs(for_final)
    losses = np.array([run.losses for run in runs])
    return {
      'mean': [float(np.mean(x.losses)) for x in reported_runs(for_mean)],
      'final': losses[:, -_FINAL:].mean(1).tolist(),
      'test': [self.test_loss(runs[x].params, x) for x in self.seeds],
      'settings': [tuning.describe(grid, x) for x in (for_mean, for_final)],
      'tried': tuning_curve.cache_info().currsize,
      'link_bytes': float(runs[0].link_bytes),
    }


def compare(
  settings: Mapping[str, Any], workdir: str
) -> dict[str, dict[str, Any]]:
  """Returns the results by task and method, and reuses those that the workdir has.

  Args:
    settings: the variant `compare` of a config. A task may set its own `rounds`
      and `tuning_seeds`, and `skip` methods.
    workdir: where `results.json` keeps the results, by all that they depend on.
  """
  file = paths.of(workdir) / 'results.json'
  saved = json.loads(file.read_text()) if file.exists() else {}
  saved = {_current(key): result for key, result in saved.items()}
  shared = {x: settings[x] for x in ('workers', 'period', 'rounds', 'seeds')}
  shared['tuning_seeds'] = settings.get('tuning_seeds', 3)
  with errors.config_errors():
    for field, value in shared.items():
      checks.integer(f'config.{field}', value)

  results: dict[str, dict[str, Any]] = {x: {} for x in settings['tasks']}
  for title, spec in settings['tasks'].items():
    task = _Task(shared | {x: spec[x] for x in spec if x != 'skip'})
    for name, method in settings['methods'].items():
      if name in spec.get('skip', ()):
        continue
      method = dict(method)
      theta = None
      if 'theta' in method:
        with errors.config_errors('config.methods'):
          theta = tuning.folded_theta(method.pop('theta'))
      checksum = zlib.crc32(np.array(flatten_util.ravel_pytree(theta)[0]).data)
      if theta and 'scales' in theta:
        checksum += theta['scales'].fan_in
      key = _current(json.dumps([task.settings, method, checksum]))
      if key not in saved:
        saved[key] = task.evaluate(method, theta)
        if jax.process_index() == 0:
          paths.write_text(str(file), json.dumps(saved))
      results[title][name] = saved[key]
      print(f'{title}, {name}: {_summary(saved[key])}', flush=True)
  return results


def _current(key: str) -> str:
  """Returns a key of `results.json`, sorted and with today's paths of moved functions."""

  def rename(fields):
    return {k: modules.current_name(x) for k, x in fields.items()}

  return json.dumps(json.loads(key, object_hook=rename), sort_keys=True)


def _summary(result: Mapping[str, Any]) -> str:
  mean, final, test = (
    plots.plus_minus(np.array(result[x])) for x in ('mean', 'final', 'test')
  )
  for_mean, for_final = (x or 'not tuned' for x in result['settings'])
  return (
    f'mean loss {mean} ({for_mean}), final {final} ({for_final}), test {test}, '
    f'{result["link_bytes"] / 1e3:.1f} kB on a link per round'
  )


def write_records(
  settings: Mapping[str, Any], results: Mapping[str, Any], **fields: Any
) -> None:
  """Writes one result file per metric, with a row per method and a column per task."""
  results = {title: results[title] for title in settings['columns']}
  notes = {
    'mean': 'Mean training loss over all rounds.',
    'test': 'Test loss after the last round.',
  }
  tuned = {
    f'{title}, {name}': {x: result[x] for x in ('settings', 'tried')}
    for title, task in results.items()
    for name, result in task.items()
    if result['tried']
  }
  columns = [records.Column(title, format='.3f') for title in results]
  for metric, note in notes.items():
    records.write(
      f'{settings["record"]}_{metric}',
      kind='measured',
      seeds=range(_HELD_OUT, _HELD_OUT + settings['seeds']),
      note=note,
      columns=[records.Column('method'), *columns],
      rows=[
        [method, *(x.get(method, {}).get(metric) for x in results.values())]
        for method in settings['rows']
      ],
      data=tuned if metric == 'mean' else {},
      **fields,
    )


def main(choice: command.Choice) -> None:
  """Prints the results, and writes the tables to the workdir."""
  settings = choice.config().to_dict()
  workdir = flags.FLAGS.workdir
  with metrics.locked(workdir):
    results = compare(settings, workdir)
    text = table({
      title: {
        name: Best(np.array(x['mean']), np.array(x['final']), x['settings'])
        for name, x in task.items()
      }
      for title, task in results.items()
    })  # fmt: skip
    if jax.process_index() == 0:
      paths.write_text(os.path.join(workdir, 'table.txt'), text + '\n')
  print(text)
  if settings.get('record') and not choice.overrides:
    rerun = f'--config={flags.FLAGS.config} --workdir=runs/{choice.variant}'
    write_records(
      settings, results, command=f'python -m experiments.meta.compare {rerun}'
    )


if __name__ == '__main__':
  command.run(main)

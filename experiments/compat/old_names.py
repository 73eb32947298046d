"""The names and calls in `experiments` and `configs.base` of release 60c01fe.

They are installed when a program imports one of these modules. The trainer is
imported only as needed, since its parts have dependencies and define flags.
"""

from __future__ import annotations

import contextlib
import difflib
import functools
import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from jax_dsgd import ledger, processes, runtime, simulation
from jax_dsgd._internal.formats import configs, deprecation
from jax_dsgd._internal.formats.deprecation import find, warn
from jax_dsgd._internal.leaves import PyTree

Function = Callable[..., Any]

# Substitutes for functions that are gone, with their signatures.


def _unknown(name: object, names: Iterable[str]) -> str:
  names = sorted(names)
  near = difflib.get_close_matches(str(name), names, n=1)
  hint = f' did you mean {near[0]!r}?' if near else ''
  return f'{name!r};{hint} accepted: {", ".join(names) or "none"}'


def _require_fields(config: Any, names: Iterable[str]) -> None:
  for name in names:
    parent = config
    path = 'config'
    for key in name.split('.'):
      fields = list(parent) if hasattr(parent, 'keys') else []
      if key not in fields:
        error = find('trainer.config.errors.ConfigError')
        raise error(f'{path} has no field {_unknown(key, fields)}')
      parent = parent[key]
      path = f'{path}.{key}'


def _construct(
  kind: str, spec: Any, *, field: str, context: Mapping[str, Any]
) -> Any:
  spec = configs.upgrade_and_warn({kind: spec})[kind]
  construct = find('trainer.assembly.names.construct')
  return construct(kind, spec, field=field, context=context)


def _model_of(experiment: Any) -> Any:
  config = experiment.config
  context = {'seed': config['seed'], 'dataset': experiment.task.data}
  return _construct(
    'model', config['model'], field='config.model', context=context
  )


def _evaluate(
  model: Any, params: PyTree, inputs: Any, targets: Any, mask: Any
) -> dict[str, Any]:
  sums = find('trainer.models.losses.sums')
  return sums(model.apply(params, inputs), targets, mask)


def _measures(
  evaluation: Any, *, workers: Any, model: Any, dataset: Any, place: Any
) -> Function:
  task = find('trainer.tasks.task.supervised_task')(model, dataset)
  measure = find('trainer.tasks.evaluation.measure_function')(
    evaluation, workers=workers, task=task
  )

  def old_measures(rows):
    items = measure({'batch_stats': {}, **rows}).items()
    return {k: x for k, x in items if k.startswith(('test_loss', 'accuracy'))}

  return old_measures


def _with_local_steps(
  policy: simulation.Policy, steps: int
) -> simulation.Policy:
  is_nominal = policy.amount is simulation.Policy('').amount
  return policy.with_steps(steps) if is_nominal else policy


def _of_rounds(
  cluster: Any,
  policy: simulation.Policy,
  *,
  params: PyTree,
  rounds: int,
  local_steps: int,
  batch: int,
  seed: int,
) -> simulation.RoundTrace:
  nbytes = ledger.payload_bytes(params)
  trace = simulation.simulate_rounds(
    cluster, policy, rounds=rounds, message_bytes=nbytes, batch=batch, seed=seed
  )
  if (trace.steps[trace.active] != local_steps).any():
    raise ValueError(
      f'{policy.name} changes the steps of a round from {local_steps}'
    )
  return trace


def _parse_flags(argv: Sequence[str]) -> list[str]:
  """Returns what `main(argv)` takes: the program, and the overrides of fields."""
  command = find('trainer.cli.command')
  words, overrides = command.take_overrides(argv)
  fields = find('trainer.config.loading.as_flags')('', None, overrides)[1:]
  return [*command.parse_flags(words), *fields]


# Adapters, see `deprecation.adapted`.


def _main(main: Function, choice: Any = None, *, argv: Any = None) -> None:
  """It took what was left of the command line."""
  argv = choice if isinstance(choice, list) else argv
  if argv is not None:
    warn('main(argv)', 'the command jax-dsgd, or jax_dsgd.trainer.run')
    command = find('trainer.cli.command')
    words, overrides = command.take_overrides(argv)
    command.parse_flags(words)
    split = find('trainer.config.loading.split')
    choice = command.Choice(*split(command.flags.FLAGS.config), overrides)
  main(choice)


def _program(function: Function, *args: Any, **kwargs: Any) -> Any:
  """`advance` took the step instead of batches, and also returned the consensus distance."""
  program = function(*args, **kwargs)

  @functools.wraps(program.advance)
  def advance(rows, batches, count):
    if not isinstance(batches, int | np.integer):
      return program.advance(rows, batches, count)
    warn('advance(rows, step, count)', 'advance(rows, feed(step), count)')
    rows, losses = program.advance(rows, program.feed(batches), count)
    return rows, losses, runtime.consensus_distance(rows['params'])

  return program._replace(advance=advance)


def _train(train: Function, *args: Any, **kwargs: Any) -> Any:
  """There was no `watch`, and `program` was `parts`."""
  with contextlib.ExitStack() as stack:
    if 'watch' not in kwargs:
      warn('loop.train without watch', 'jax_dsgd.trainer.run')
      kwargs['watch'] = stack.enter_context(processes.Watch(seconds=1800))
      if 'parts' in kwargs:
        kwargs['program'] = kwargs.pop('parts')
    return train(*args, **kwargs)


class Run(NamedTuple):
  """What `report.load` returned for a workdir: a `report.Run` without an axis of seeds."""

  name: str
  config: dict[str, Any]
  lines: list[dict[str, Any]]

  def with_seeds(self) -> Any:
    """Returns today's form of the run."""
    run = find('trainer.results.report.Run')
    return run(self.name, self.config, {self.config.get('seed', 0): self.lines})

  def column(self, name: str, *, along: str = 'step') -> tuple[Any, Any]:
    """Returns one metric against another."""
    x, y = self.with_seeds().column(name, along=along)
    return x, y[0]

  def reached(self, target: float) -> tuple[int, float] | None:
    """Returns the step and the bytes at which a target was first reached."""
    run = self.with_seeds()
    steps = run.reached('step', target)
    if steps is None:
      return None
    return steps.item(), run.reached('bytes_sent', target).item()

  @property
  def measure(self) -> str:
    """The metric by which such runs are compared."""
    return self.with_seeds().measure


def _load(load: Function, workdirs: Any = None, *, workdir: Any = None) -> Any:
  """It took one workdir."""
  workdir = workdirs if isinstance(workdirs, str | os.PathLike) else workdir
  if workdir is None:
    return load(workdirs)
  warn('report.load(workdir)', 'load([workdir])[0], which has a row per seed')
  (run,) = load([os.fspath(workdir)])
  if len(run.seeds) > 1:
    raise ValueError(f'{workdir} has several seeds: use load([workdir])')
  return Run(run.name, run.config, *run.seeds.values())


def _run_class(today: Any) -> type:
  """Returns today's `report.Run` for the old module, where the last field was the list `lines`."""

  class Meta(type):
    def __instancecheck__(cls, value: Any) -> bool:
      return isinstance(value, today | Run)

  def new(function, cls, *args, **kwargs):
    if 'lines' in kwargs or (len(args) == 3 and isinstance(args[2], list)):
      warn('report.Run(lines=)', 'seeds={seed: lines}')
      return Run(*args, **kwargs)
    return function(today, *args, **kwargs)

  return Meta(
    'Run', (today,), {'__new__': deprecation.adapted(today.__new__, new)}
  )


def _figure(figure: Function, run: Any, *args: Any, **kwargs: Any) -> Any:
  run = run.with_seeds() if isinstance(run, Run) else run
  return figure(run, *args, **kwargs)


# Old module -> its names that are gone.
NAMES: dict[str, deprecation.Names] = {
  'configs.base': {
    'require_fields': ('jax_dsgd.trainer.load_config', _require_fields),
    'unknown': ('difflib.get_close_matches', _unknown),
  },
  'experiments.build': {
    'candidates': 'trainer.assembly.names.candidates',
    'construct': ('jax_dsgd.trainer.assembly.names.construct', _construct),
  },
  'experiments.evaluation': {'measures': ('measure_function', _measures)},
  'experiments.launch.actors': {'TRACE': 'trainer.tasks.traces.FILE'},
  'experiments.simulate': {
    'TRACE': 'trainer.tasks.traces.FILE',
    'of_rounds': ('jax_dsgd.simulation.simulate_rounds', _of_rounds),
    'with_local_steps': ('Policy.with_steps', _with_local_steps),
  },
  'experiments.train': {
    'in_one_line': 'trainer.cli.command.in_one_line',
    'log_own_lines_from': 'trainer.cli.command.log_from',
    'parse_flags': ('jax_dsgd.trainer.cli.command.run', _parse_flags),
  },
}
# Old package -> a module that it hands out as it is today, and its old names.
_MEMBERS: dict[str, tuple[str, deprecation.Names]] = {
  'experiments.data': (
    'trainer.data.datasets',
    {x: f'trainer.data.synthetic.{x}' for x in ('logistic', 'quadratics')},
  ),
  'experiments.models': (
    'trainer.models.losses',
    {'evaluate': ('sums(model.apply(params, inputs), ...)', _evaluate)},
  ),
}
# (Old module, today's owner in the trainer, function, adapter)
_CALLS = (
  ('experiments.launch.asynchronous', 'cli.serve', 'main', _main),
  ('experiments.loop', 'engines.spmd', 'program', _program),
  ('experiments.loop', 'engines.spmd', 'train', _train),
  ('experiments.report', 'results.report', 'figure', _figure),
  ('experiments.report', 'results.report', 'load', _load),
  ('experiments.sweep', 'cli.sweep', 'main', _main),
  ('experiments.timeline', 'results.timeline', 'figure', _figure),
  ('experiments.train', 'cli.train', 'main', _main),
)


def install(module: str) -> None:
  """Attaches what an old module had, when it is imported. Today's functions stay as they are."""
  own = vars(sys.modules[module])
  if module in NAMES:
    deprecation.add_names(sys.modules[module], NAMES[module])
  if module in _MEMBERS:
    member, names = _MEMBERS[module]
    deprecation.add_names(find(member), names)
  for old, owner, name, adapter in _CALLS:
    if old == module:
      function = find(f'trainer.{owner}.{name}')
      own[name] = deprecation.adapted(function, adapter)
  if module == 'experiments.report':
    own['Run'] = _run_class(find('trainer.results.report.Run'))
  if module == 'experiments.build':
    experiment = find('trainer.assembly.build.Experiment')
    deprecation.add_attribute(experiment, 'dataset', 'task.data')
    deprecation.add_attribute(experiment, 'model', 'task', _model_of)

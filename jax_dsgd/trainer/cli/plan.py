"""Plans which machines of a described cluster train a config, and what each of them computes.

`jax-dsgd plan --cluster=my_cluster.yaml --config=digits:allreduce`
prints three plans, draws the fastest one, and prints the command that trains.

* All machines hold the whole model, and take equal shares of the batch. This is
  the naive plan.
* Only some machines do so, the fastest first.
* Pipelines, from `planning.plan_pipelines`: machines take uneven shares, or only
  some blocks of the model. So the model may be larger than any machine. There is
  no command yet that trains in this way.

The laws of the cluster give the seconds of a machine's share if all take equal
ones. Gradients are float32 and averaged in every step: a config that compresses
them, or sends less often, needs less. Memory is that of the parameters, their
gradient and two moments, without activations. A model has as many equal blocks as
the `depth` in its config, or one. Pipelines of twelve blocks on ten machines that
all differ take more than a minute to plan; a few kinds of machines take seconds.
"""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from absl import flags
from matplotlib.figure import Figure

from jax_dsgd import clusters, planning, plots
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.results import metrics

flags.DEFINE_string('cluster', None, 'The YAML file of the cluster.')
flags.DEFINE_string('figure', 'plan.png', 'The file of the figure.')

# A parameter, its gradient, and two moments, as Adam has them.
_COPIES = 4


class Step(NamedTuple):
  """What a step computes.

  Attributes:
    nbytes: of the parameters.
    blocks: equal parts of the model, one after another.
    batch_size: examples.
  """

  nbytes: int
  blocks: int
  batch_size: int


def share_equally(
  cluster: clusters.Cluster, machines: np.ndarray, step: Step
) -> planning.PipelinePlan:
  """Returns the plan in which some machines hold the whole model, as pipelines of one stage."""
  machines = np.sort(machines)
  following = np.roll(machines, -1)
  average = planning.ring_seconds(
    'all-reduce',
    step.nbytes,
    machines.size,
    latency=cluster.latency[machines, following],
    bandwidth=cluster.bandwidth[machines, following],
  )
  pipelines = []
  for machine in machines.tolist():
    seconds = cluster.laws[machine].mean * cluster.size / machines.size
    stage = planning.Stage((machine,), range(step.blocks), seconds)
    pipelines.append(planning.Pipeline((stage,), micro_batches=1))
  weights = np.zeros((cluster.size, step.blocks))
  weights[machines] = 1
  seconds = max(pipeline.seconds for pipeline in pipelines) + average
  return planning.PipelinePlan(
    pipelines=tuple(pipelines),
    seconds=seconds,
    symmetric_seconds=seconds,
    weights=weights,
    kinds=tuple((machine,) for machine in machines.tolist()),
  )


def choose_machines(
  cluster: clusters.Cluster, step: Step
) -> planning.PipelinePlan | None:
  """Returns the fastest plan with equal shares; None if no machine can hold the model."""
  by_speed = np.argsort([law.mean for law in cluster.laws], kind='stable')
  able = by_speed[cluster.memory[by_speed] >= _COPIES * step.nbytes]
  plans = [
    share_equally(cluster, able[:count], step)
    for count in range(1, able.size + 1)
    if step.batch_size % count == 0
  ]
  return min(plans, key=lambda plan: plan.seconds, default=None)


def cut(cluster: clusters.Cluster, step: Step) -> planning.PipelinePlan:
  """Returns the fastest pipelines.

  Raises:
    errors.ConfigError: the machines together cannot hold the model.
  """
  # Some micro-batches per machine, so that pipelines are busy.
  micro_batches = max(
    count
    for count in range(1, 4 * cluster.size + 1)
    if step.batch_size % count == 0
  )
  share = cluster.size / micro_batches / step.blocks
  laws = tuple(law.slowed(share) for law in cluster.laws)
  try:
    return planning.plan_pipelines(
      dataclasses.replace(cluster, laws=laws),
      layers=step.blocks,
      micro_batches=micro_batches,
      parameter_bytes=step.nbytes / step.blocks,
    )
  except ValueError as error:
    raise errors.ConfigError(f'--cluster: {error}') from error


def print_plans(
  plans: Mapping[str, planning.PipelinePlan | None], step: Step
) -> None:
  """Prints a line per plan, with its predicted seconds and memory."""
  print(f'{"":27} {"s per step":>10} {"memory per machine":>20}')
  for name, plan in plans.items():
    if plan is None:
      print(f'{name:27} {"impossible":>10}')
      continue
    most = max(
      len(stage.layers) for each in plan.pipelines for stage in each.stages
    )
    nbytes = _COPIES * step.nbytes * most / step.blocks
    memory = f'{metrics.quantity(nbytes)}B'
    print(f'{name:27} {plan.seconds:10.3g} {memory:>20}')


def describe(pipeline: planning.Pipeline) -> str:
  """Returns who computes what in a pipeline."""
  stages = []
  for machines, blocks, _ in pipeline.stages:
    text = f'machine {machines[0]}'
    if len(pipeline.stages) > 1:
      text += f' (blocks {blocks[0]} to {blocks[-1]})'
    stages.append(text)
  return f'  {pipeline.micro_batches} micro-batches: {", ".join(stages)}'


def draw(plan: planning.PipelinePlan) -> Figure:
  """Draws a step: one row per machine; rows without bars are idle machines."""
  canvas = Figure(
    figsize=(8, 1.6 + 0.25 * len(plan.weights)), layout='constrained', dpi=120
  )
  plots.pipelines(canvas.subplots(), plan)
  return canvas


def train_command(choice: command.Choice, workers: int) -> str:
  """Returns the command that trains on so many machines with one device each."""
  fields = {**choice.overrides, 'workers': workers, 'runtime': 'mesh'}
  words = command.train_words()
  words += loading.as_flags(choice.path, choice.variant, fields)
  words.append('--workdir=runs/plan')
  if workers > 1:
    words += [
      '--coordinator=HOST:PORT',
      f'--processes={workers}',
      '--process=I',
    ]
  return shlex.join(words)


def read(choice: command.Choice, path: str) -> tuple[clusters.Cluster, Step]:
  """Returns the cluster of a file, and what a step of the config computes.

  Raises:
    errors.ConfigError: a wrong config or cluster.
  """
  config = choice.config()
  settings = config.to_dict()
  for field, value in (('cluster', None), ('shards', 1)):
    if settings[field] != value:
      raise errors.ConfigError(
        f'config.{field} must be {value} for a plan, got {settings[field]!r}'
      )
  try:
    cluster = clusters.from_yaml(path)
  except (OSError, ValueError) as error:
    raise errors.ConfigError(f'--cluster: {error}') from error
  config.runtime = 'emulate'
  step = Step(
    nbytes=4 * build.experiment(config).entries,
    blocks=settings['model'].get('depth', 1),
    batch_size=settings['batch_size'],
  )
  return cluster, step


def run(
  choice: command.Choice, path: str, output: str
) -> planning.PipelinePlan:
  """Prints the plans, draws the fastest, and returns it.

  Args:
    choice: the config.
    path: the file of the cluster.
    output: the file of the figure.

  Raises:
    errors.ConfigError: a wrong config or cluster, or a model that the machines
      cannot hold.
  """
  # Plan, and compare with using all machines alike, if they can hold the model.
  cluster, step = read(choice, path)
  pipelines = cut(cluster, step)
  equal = choose_machines(cluster, step)
  naive = None
  if (
    step.batch_size % cluster.size == 0
    and cluster.memory.min() >= _COPIES * step.nbytes
  ):
    naive = share_equally(cluster, np.arange(cluster.size), step)
  plans = {
    'all machines, equal shares': naive,
    'some machines, equal shares': equal,
    'pipelines': pipelines,
  }
  print_plans(plans, step)

  # Only plans of equal shares can be run by `jax-dsgd train`.
  if equal is not None and equal.seconds <= 1.01 * pipelines.seconds:
    fastest = equal
  else:
    fastest = pipelines
    print('Pipelines are the fastest. There is no command yet that trains so:')
    for pipeline in pipelines.pipelines:
      print(describe(pipeline))
  draw(fastest).savefig(output)
  print(f'figure: {output}')
  if equal is not None:
    members = [x.stages[0].machines[0] for x in equal.pipelines]
    print(
      f'Equal shares: run on each of machines {", ".join(map(str, members))}, '
      'with I from 0:'
    )
    print(train_command(choice, len(members)))
  return fastest


def main(choice: command.Choice) -> None:
  """Plans for the cluster of the command line."""
  run(choice, flags.FLAGS.cluster, flags.FLAGS.figure)


def execute() -> None:
  """Parses the command line, and runs `main`."""
  flags.mark_flag_as_required('cluster')
  command.run(main, needs_workdir=False, connects=False)

"""Many small trainings at once, in rounds of local steps: for meta-training and for tuning.

A family of tasks has one loss and several data sets of equal shapes. All
functions here are those of one training. They work under `jax.vmap` over tasks,
seeds, learning rates and perturbed weights of a learned optimizer.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import runtime, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.tasks.task import Task, supervised_task

AXIS = 'workers'
# Workers share the anchor and what is computed from it. So the outer step runs
# once, and not once per worker. Only their inner states differ.
_AXES: dict[str, Any] = dict.fromkeys(transforms.LocalStepsState._fields)
_SHARED = transforms.LocalStepsState(**_AXES)._replace(inner=0)


class Data(NamedTuple):
  """What the trainings of a family draw from."""

  inputs: Any  # [tasks, examples, ...]
  targets: Any  # [tasks, examples, ...]
  models: PyTree  # initial parameters, leaves [models, ...]


class Family(NamedTuple):
  """Tasks of one kind.

  Attributes:
    task: the first task, whose functions serve all.
    data: the training sets of all tasks, and initial models.
    learning_rate: of the workers' local steps.
    batch_size: examples per worker and local step.
  """

  task: Task
  data: Data
  learning_rate: float
  batch_size: int


class Training(NamedTuple):
  """One training between two rounds."""

  task: jax.Array  # its place in the family's data, int32
  state: Any  # of `transforms.local_steps`


def family(
  spec: Mapping[str, Any], *, seeds: Sequence[int], models: int = 64
) -> Family:
  """Builds the tasks of a nested dict with `dataset`, `model`, `learning_rate`, `batch_size`.

  Args:
    spec: the dict of a config.
    seeds: those of the data sets. With one, trainings differ in their initial
      models and batches.
    models: how many initial models to draw from.

  Raises:
    errors.ConfigError: a wrong name or argument.
  """
  made = []
  for seed in seeds:
    context: dict[str, Any] = {'seed': seed}
    dataset = names.construct(
      'dataset', spec['dataset'], field='config.tasks.dataset', context=context
    )
    made.append(dataset)
  model = names.construct(
    'model',
    spec['model'],
    field='config.tasks.model',
    context={'dataset': made[0]},
  )
  task = supervised_task(model, made[0])
  keys = jax.random.split(jax.random.key(seeds[0]), models)
  return Family(
    task=task,
    data=Data(
      inputs=np.stack([x.inputs for x in made]),
      targets=np.stack([x.targets for x in made]),
      models=jax.jit(jax.vmap(task.init))(keys),
    ),
    learning_rate=spec['learning_rate'],
    batch_size=spec['batch_size'],
  )


def start(
  tx: optax.GradientTransformation,
  data: Data,
  task: jax.Array,
  model: jax.Array,
  *,
  workers: int,
) -> Training:
  """Returns a training at its start.

  Args:
    tx: a transform made by `transforms.local_steps`.
    data: that of the family, as arrays of the program.
    task: the place of the task in the data.
    model: the place of the initial model.
    workers: how many there are.
  """
  params = jax.tree.map(lambda x: x[model], data.models)
  init = jax.vmap(lambda _: tx.init(params), axis_name=AXIS, out_axes=_SHARED)
  return Training(task=task, state=init(jnp.arange(workers)))


def train(
  family: Family,
  tx: optax.GradientTransformation,
  training: Training,
  data: Data,
  key: jax.Array,
  *,
  workers: int,
  period: int,
  rounds: int,
) -> tuple[Training, jax.Array]:
  """Trains for some rounds.

  Args:
    family: the task's family.
    tx: a transform made by `transforms.local_steps`.
    training: where to continue.
    data: that of the family, as arrays of the program.
    key: the random key of the batches.
    workers: how many there are. Each draws its batches from the whole set.
    period: the local steps per round.
    rounds: how many.

  Returns:
    The training after them, and the training loss of each round, [rounds]: its
    mean over local steps and workers, before the outer step.
  """
  inputs = data.inputs[training.task]
  targets = data.targets[training.task]
  tx = optax.with_extra_args_support(tx)

  def step(carry, batch, **extra):
    params, state = carry
    loss, gradient = jax.value_and_grad(
      lambda params: family.task.loss(params, batch, {}, key)[0]
    )(params)
    updates, state = tx.update(gradient, state, params, **extra)
    return (optax.apply_updates(params, updates), state), loss

  def round_of_worker(state, batches):
    (_, state), losses = runtime.one_round(step, period)(
      (state.anchor, state), batches
    )
    return state, losses.mean()

  round_of_all = jax.vmap(
    round_of_worker,
    in_axes=(_SHARED, 0),
    out_axes=(_SHARED, 0),
    axis_name=AXIS,
  )

  def one_round(state, chosen):
    batches = (inputs[chosen], targets[chosen])
    state, losses = round_of_all(state, batches)
    return state, losses.mean()

  # `randint` would take much longer to compile.
  shape = (rounds, workers, period, family.batch_size)
  chosen = (len(inputs) * jax.random.uniform(key, shape)).astype(jnp.int32)
  state, losses = jax.lax.scan(one_round, training.state, chosen)
  return training._replace(state=state), losses

"""Predicted against compiled cost of planned shardings, beside data parallelism and FSDP.

  python -m experiments.benchmarks.shardings [MODEL ...]    # needs the extra `tpu`

It compiles a step of AdamW for eight TPU v5e chips, and prices the compiled
program with the speeds that the planner was given. Nothing runs on a TPU.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Callable, Sequence
from typing import Any

import jax
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from experiments.benchmarks import compiled_cost, reporting
from experiments.benchmarks.sharding_models import PROBLEMS, Problem
from experiments.records import Column
from jax_dsgd import planning, runtime
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.aot import pods
from jax_dsgd.trainer.cli import command

SPEEDS = {'flops': 1e13, 'bandwidth': 1e10, 'latency': 1e-6}


def lower_step(
  loss: Callable[..., Any], args: PyTree, specs: PyTree, mesh: Mesh
) -> jax.stages.Lowered:
  """Lowers a step of AdamW, whose moments are sharded as the parameters."""
  adamw = optax.adamw(1e-3)

  def step(params, state, *others):
    value, gradients = jax.value_and_grad(loss)(params, *others)
    updates, state = adamw.update(gradients, state, params)
    return optax.apply_updates(params, updates), state, value

  params, *others = jax.tree.map(lambda x: NamedSharding(mesh, x), specs)
  whole: Any = NamedSharding(mesh, PartitionSpec())
  state = (optax.ScaleByAdamState(whole, params, params), whole, whole)
  jitted = jax.jit(
    step,
    in_shardings=(params, state, *others),
    out_shardings=(params, state, whole),
    donate_argnums=(0, 1),
  )
  return jitted.lower(args[0], jax.eval_shape(adamw.init, args[0]), *args[1:])


def baselines(problem: Problem, mesh: Mesh) -> list[jax.stages.Lowered]:
  """Lowers data parallelism and FSDP."""
  whole = PartitionSpec()

  def loss(params, *others):
    # In a mesh, the trainer's models keep each example on one device.
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
      # From the specs alone, XLA often moves activations instead, at a higher cost.
      params = jax.lax.with_sharding_constraint(params, whole)
      return problem.loss(params, *others)

  return [
    lower_step(loss, problem.args, (x, PartitionSpec('model'), whole), mesh)
    for x in (whole, runtime.fsdp_specs(problem.args[0], mesh, 'model'))
  ]


def planned_bytes(plan: planning.ShardingPlan, devices: int) -> float:
  """Returns the bytes on a link, with each reduce-scatter as an all-reduce."""
  total = 0.0
  for kind, _, nbytes, times in plan.collectives:
    kind = kind.replace('reduce-scatter', 'all-reduce')
    total += times * planning.link_bytes(kind, nbytes, devices)
  return total


def tightest(
  make: Callable[..., planning.ShardingPlan],
) -> tuple[int, planning.ShardingPlan]:
  """Returns the limit of memory that the planner's errors lead to, and its plan."""
  limit = 1
  while True:
    try:
      return limit, make(memory=limit)
    except ValueError as error:
      limit = int(re.findall(r'at least (\d+)', str(error))[0])


def compare(problem: Problem, mesh: Mesh) -> list[reporting.Row]:
  """Returns a model's row of times, and its row of memory."""
  make = functools.partial(
    planning.plan_shardings, problem.loss, *problem.args, mesh=mesh, **SPEEDS
  )

  def compiled(plan):
    step = lower_step(plan.function, problem.args, plan.specs, mesh)
    return compiled_cost.of(step, mesh.size)

  plan = make()
  cost = compiled(plan)
  seconds = cost.seconds(**SPEEDS)
  data_parallel, fsdp = (
    compiled_cost.of(x, mesh.size).seconds(**SPEEDS)
    for x in baselines(problem, mesh)
  )
  limit, smallest = tightest(make)
  sent = planned_bytes(plan, mesh.size)
  times = {
    Column('Predicted', 'ms', '.4g'): 1e3 * plan.seconds,
    Column('Compiled', 'ms', '.4g'): 1e3 * seconds,
    Column('Time over data parallelism', '', '.2f'): seconds / data_parallel,
    Column('Time over FSDP', '', '.2f'): seconds / fsdp,
    Column('Predicted over compiled link bytes', '', '.2f'): sent
    / cost.link_bytes,
  }
  memory = {
    Column('Predicted', 'MB', '.0f'): plan.memory / 1e6,
    Column('Predicted over compiled', '', '.2f'): plan.memory / cost.memory,
    Column('Smallest limit', 'MB', '.0f'): limit / 1e6,
    Column('Share of that limit used', '', '.2f'): compiled(smallest).memory
    / limit,
  }
  return [times, memory]


def main(argv: Sequence[str]) -> None:
  """Prints a row for each model."""
  if unknown := set(argv[1:]) - set(PROBLEMS):
    raise SystemExit(f'a model must be among {list(PROBLEMS)}, got {unknown}')
  reporting.require(not argv[1:], 'all models')
  mesh = runtime.make_mesh(devices=pods.devices('v5e:2x4', 1), model=8)
  found = {x: compare(PROBLEMS[x](), mesh) for x in argv[1:] or PROBLEMS}
  for i, name in enumerate(['shardings_time', 'shardings_memory']):
    rows = [{'Model': model, **cells[i]} for model, cells in found.items()]
    reporting.Table(name, 'shardings', rows, 'compiled').show()


if __name__ == '__main__':
  command.run_plain(reporting.recordable(main))

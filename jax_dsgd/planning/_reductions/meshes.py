"""Plans of meshes: where each axis lies, and by which program it is summed."""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd._internal.costs import Placement, Program, enumerate_placements
from jax_dsgd.planning._model.hierarchy import Hierarchy
from jax_dsgd.planning._reductions.plan import ProgramPlan, plan_program


class MeshPlan(NamedTuple):
  """The placement of a mesh, and how its axes are summed.

  Attributes:
    placement: for `runtime.make_placed_mesh`.
    programs: for each axis that is summed, the program for
      `transforms.mean_over`.
    seconds: what the sums take, one after another.
    plain_seconds: what they take if the axes keep their order, and each sum is
      one all-reduce.
  """

  placement: Placement
  programs: dict[str, Program]
  seconds: float
  plain_seconds: float


def plan_mesh(
  hierarchy: Hierarchy, axes: Mapping[str, int], nbytes: Mapping[str, float]
) -> MeshPlan:
  """Plans which devices each axis of a mesh connects, and by which program it is summed.

  All placements are compared, and for each of them all programs without a
  useless instruction. So no plan is faster, by the cost model of `Hierarchy`.

  Args:
    hierarchy: the devices.
    axes: the size of each axis, by its name.
    nbytes: the bytes per device that are summed over an axis in each step, by
      its name: for data parallelism those of the gradients.

  Raises:
    ValueError: axes that do not have as many devices as the hierarchy, or bytes
      for an unknown axis.

  >>> nodes = Hierarchy((2, 8), bandwidth=(8e9, 270e9))
  >>> plan = plan_mesh(nodes, {'data': 4, 'model': 4}, {'data': 1e9, 'model': 4e9})
  >>> plan.placement.mesh_axes, str(plan.programs['data'])
  ({'data_0': 2, 'data_1': 2, 'model': 4},
   'reduce-scatter(1), all-reduce(0), all-gather(1)')

  Reference: Xie, Norman, Grewe, Vytiniotis, "Synthesizing Optimal Parallelism
    Placement and Reduction Strategies on Hierarchical Systems for Deep
    Learning", arXiv 2110.10548.
  """
  for axis in nbytes:
    checks.choice('plan_mesh: an axis of nbytes', axis, axes)
  sizes = {
    axis: checks.number(f'plan_mesh: nbytes[{axis!r}]', size, at_least=0)
    for axis, size in nbytes.items()
    if axes[axis] > 1
  }

  # An axis at the same levels has the same program in all placements.
  @functools.cache
  def best(axis: str, group: tuple[int, ...]) -> ProgramPlan:
    return plan_program(sizes[axis], hierarchy, group=group)

  def seconds(placement: Placement) -> float:
    return sum(best(axis, placement.group(axis)).seconds for axis in sizes)

  placements = enumerate_placements(axes, hierarchy.sizes)
  placement = min(placements, key=seconds)
  return MeshPlan(
    placement=placement,
    programs={
      axis: best(axis, placement.group(axis)).program for axis in sizes
    },
    seconds=seconds(placement),
    plain_seconds=sum(
      hierarchy.seconds('all-reduce', size, placements[0].group(axis))
      for axis, size in sizes.items()
    ),
  )

"""The tree of CodedReduce that takes the fewest seconds."""

from __future__ import annotations

import math
from typing import NamedTuple

from jax_dsgd._internal import checks


class TreePlan(NamedTuple):
  """The shape of a coded tree, for `codes.tree_code`.

  Attributes:
    branching: the number of children of each parent.
    depth: the number of levels of workers.
    stragglers: how many children of each parent may be missing.
    seconds: what a round takes without stragglers.
  """

  branching: int
  depth: int
  stragglers: int
  seconds: float


def plan_tree(
  workers: int, missing: float, *, compute: float, communicate: float
) -> TreePlan:
  """Plans the tree of workers for gradients that tolerate missing machines.

      seconds = load * workers * compute + depth (children - stragglers + 1) * communicate

  A flat tree is one gradient code over all workers. Deeper trees compute less,
  and each parent receives fewer messages, but on more levels.

  Args:
    workers: the number of workers N. Trees with n children have n + n^2 + ...
      workers, so for many N only the flat one is possible.
    missing: the fraction of the children of each parent that may be missing, in
      [0, 1).
    compute: seconds in which a worker computes the gradient of its N-th of the
      data.
    communicate: seconds of a message.

  Raises:
    ValueError: a number out of its range, or no worker that may be relied on.

  >>> plan = plan_tree(20, 0.25, compute=1.0, communicate=0.1)
  >>> plan.branching, plan.depth, plan.stragglers, round(plan.seconds, 2)
  (4, 2, 1, 4.13)

  Reference: Reisizadeh, Prakash, Pedarsani, Avestimehr, "CodedReduce: A Fast
    and Robust Framework for Gradient Aggregation in Distributed Learning",
    arXiv 1902.01981.
  """
  workers = checks.integer('plan_tree: workers', workers)
  missing = checks.number('plan_tree: missing', missing, at_least=0, below=1)
  compute = checks.number('plan_tree: compute', compute, at_least=0)
  communicate = checks.number('plan_tree: communicate', communicate, at_least=0)
  plans = []
  for branching in range(1, workers + 1):
    # Only full trees count, and those whose parents need not wait for all.
    depth = 0
    total = 0
    while total < workers:
      depth += 1
      total += branching**depth
    stragglers = math.ceil(missing * branching)
    if total > workers or stragglers >= branching:
      continue
    # Redundancy: each worker computes this part of the data.
    ratio = branching / (stragglers + 1)
    load = 1 / sum(ratio**level for level in range(1, depth + 1))
    messages = depth * (branching - stragglers + 1)
    plans.append(
      TreePlan(
        branching=branching,
        depth=depth,
        stragglers=stragglers,
        seconds=load * workers * compute + messages * communicate,
      )
    )
  if not plans:
    raise ValueError(
      f'plan_tree: missing must leave a child of {workers} workers, got {missing}'
    )
  return min(plans, key=lambda plan: plan.seconds)

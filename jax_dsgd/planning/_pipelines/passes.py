"""Pipelines, and when each of their stages computes."""

from __future__ import annotations

import collections
from typing import NamedTuple

import numpy as np

# A backward pass computes two products for each one of the forward pass.
_FORWARD = 1 / 3


class Stage(NamedTuple):
  """Consecutive layers, and the machines that compute them together."""

  machines: tuple[int, ...]
  layers: range
  seconds: float  # for one micro-batch, forward and backward, with its messages


class Pipeline(NamedTuple):
  """A copy of the model, cut into stages."""

  stages: tuple[Stage, ...]
  micro_batches: int  # of each step

  @property
  def seconds(self) -> float:
    """The seconds of a step, without the averages."""
    times = [stage.seconds for stage in self.stages]
    return (self.micro_batches - 1) * max(times) + sum(times)


class Pass(NamedTuple):
  """What a stage does with one micro-batch, in one direction.

  Attributes:
    stage: its number in the pipeline.
    micro_batch: its number in the step.
    is_forward: whether it is the forward pass.
    start: in seconds from the start of the step.
    end: the same for its end.
  """

  stage: int
  micro_batch: int
  is_forward: bool
  start: float
  end: float


def pipeline_passes(
  pipeline: Pipeline, message_seconds: np.ndarray | None = None
) -> list[Pass]:
  """Returns when each stage of a pipeline computes, one forward, one backward.

  Stage s of S starts with S - s forward passes. Then backward and forward passes
  take turns, so that no more than S - s micro-batches are in flight. The last
  pass ends at `pipeline.seconds`, or earlier if the stages are uneven; on unequal
  links it may end later. A forward pass takes a third of the compute time of its
  stage. After a pass, the stage sends the result to its neighbor, and waits until
  it has arrived.

  Args:
    pipeline: one of a `PipelinePlan`.
    message_seconds: those of that plan. With None, the time of the messages
      counts as compute time.

  >>> from jax_dsgd import clusters
  >>> from jax_dsgd.planning import plan_pipelines
  >>> plan = plan_pipelines(
  ...   clusters.uniform(2), layers=6, micro_batches=3, pipelines=1
  ... )
  >>> for each in pipeline_passes(plan.pipelines[0])[:3]:
  ...   print(each.stage, each.is_forward, each.start, each.end)
  0 True 0.0 1.0
  0 True 1.0 2.0
  1 True 1.0 2.0

  Reference: Narayanan et al., "Memory-Efficient Pipeline-Parallel DNN Training",
    arXiv 2006.09503.
  """
  last = len(pipeline.stages) - 1
  waiting = [
    _order(last + 1 - stage, pipeline.micro_batches)
    for stage in range(last + 1)
  ]
  sends = _send_seconds(pipeline, message_seconds)
  free = [0.0] * (last + 1)  # since when a stage has nothing to do
  ends: dict[tuple[int, int, bool], float] = {}
  passes = []
  while any(waiting):
    for i, stage in enumerate(pipeline.stages):
      while waiting[i]:
        micro_batch, is_forward = waiting[i][0]
        # Its input comes from a neighbor. The last stage turns around.
        if is_forward:
          source = i - 1, micro_batch, True
        else:
          source = min(i + 1, last), micro_batch, i == last
        if i == 0 and is_forward:
          ready = 0.0
        elif source in ends:
          ready = ends[source]
        else:
          break
        waiting[i].popleft()
        start = max(ready, free[i])
        share = _FORWARD if is_forward else 1 - _FORWARD
        end = start + share * (stage.seconds - sum(sends[i]))
        free[i] = end + sends[i][is_forward]
        ends[i, micro_batch, is_forward] = free[i]
        passes.append(Pass(i, micro_batch, is_forward, start, end))
  return passes


def _send_seconds(
  pipeline: Pipeline, message_seconds: np.ndarray | None
) -> list[list[float]]:
  """Returns how long each stage sends after a backward pass, and after a forward pass."""
  machines = [stage.machines[0] for stage in pipeline.stages]
  seconds = np.zeros((len(machines), 2))
  if message_seconds is not None:
    seconds[1:, 0] = message_seconds[machines[1:], machines[:-1]]
    seconds[:-1, 1] = message_seconds[machines[:-1], machines[1:]]
  return seconds.tolist()


def _order(
  in_flight: int, micro_batches: int
) -> collections.deque[tuple[int, bool]]:
  """Returns the passes of a stage in order, as micro-batch and whether it is forward."""
  in_flight = min(in_flight, micro_batches)
  order = collections.deque((i, True) for i in range(in_flight))
  for i in range(micro_batches):
    order.append((i, False))
    if i + in_flight < micro_batches:
      order.append((i + in_flight, True))
  return order

"""Compiles the training and the evaluation of an experiment for a device that is not there."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax

from jax_dsgd.trainer.aot import gpus, memory
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import spmd


class Programs(NamedTuple):
  """The programs of an experiment.

  Attributes:
    traced: the training steps of one call.
    training: the same, compiled.
    evaluation_bytes: what evaluation needs on a device, besides the run's state.
    lowered: the training steps, which remember their compilation.
  """

  traced: jax.stages.Traced
  training: jax.stages.Compiled
  evaluation_bytes: int
  lowered: jax.stages.Lowered | None = None

  @property
  def resume_bytes(self) -> tuple[int, int]:
    """The peak of a resume: with the same workers, and from twice as many.

    A checkpoint is restored into shapes. The rows of other workers stay until they are resized.
    """
    sizes = memory.of(self.training)
    return sizes.held, sizes.held + 2 * sizes.outputs

  @property
  def most_bytes(self) -> int:
    """The most that a device holds at a time, also in a resume with the same workers."""
    sizes = memory.of(self.training)
    return sizes.held + max(sizes.temporary, self.evaluation_bytes)


def programs(experiment: build.Experiment, device: Any) -> Programs:
  """Compiles an experiment that was built for devices like this one."""
  with gpus.with_cudnn(gpus.named(device.device_kind)):
    traced = spmd.trace(experiment)
    lowered = traced.lower()
    training = lowered.compile()
    sizes = memory.of(spmd.trace_evaluation(experiment).lower().compile())
  return Programs(traced, training, sizes.temporary + sizes.outputs, lowered)

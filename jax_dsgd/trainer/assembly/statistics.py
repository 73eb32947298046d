"""Refuses a user's model whose batch statistics would cover only each worker's examples."""

from __future__ import annotations

import jax

from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.models._model import statistics_axis


def require_shared(experiment: build.Experiment) -> None:
  """Raises `errors.ConfigError` if the running statistics differ between the workers."""
  is_own = ':' in experiment.config['model']['name']
  axis = is_own and experiment.statistics_axis
  if (
    axis
    and not _traces(experiment, axis, None)
    and _traces(experiment, axis, 0)
  ):
    raise errors.ConfigError(
      "config.model computes batch statistics from each worker's own examples: use Flax's "
      f'BatchNorm with models.from_module, average them with jax.lax.pmean over {axis!r}, or '
      'accept that with --config.local_statistics'
    )


def _traces(
  experiment: build.Experiment, axis: str, out_axis: int | None
) -> bool:
  """Whether `vmap` accepts this axis of the new statistics; None means equal on all workers."""
  model, inputs = experiment.task.model, experiment.task.data.inputs[:2]

  def statistics(key, inputs):
    assert model and model.train and model.init_stats
    return model.train(model.init(key), inputs, model.init_stats(), key)[1]

  of_all = jax.vmap(statistics, (None, 0), out_axis, axis_name=axis)
  try:
    with statistics_axis(axis):
      jax.eval_shape(of_all, jax.random.key(0), inputs[None])
  except Exception:  # A model may also need its mesh, or a whole batch.
    return False
  return True

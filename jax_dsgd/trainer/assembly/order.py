"""Warns of a config whose transforms are in the wrong order, or lack an exchange."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from typing import Any

import jax
import numpy as np

from jax_dsgd import compressors, runtime
from jax_dsgd._internal import checks, leaves
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.tasks.task import Task

_ADAPTIVE = re.compile('ada|amsgrad|lamb|lion|muon|novograd|rms|sign|sm3|yogi')
# Of the squared norm of Gaussian noise. Signs lose 0.36, and two bits 0.12.
_LARGE_LOSS = 0.25


def warn_of_late_optimizer(
  algorithm: Mapping[str, Any], context: Mapping[str, Any], task: Task
) -> None:
  """Warns if a sparse or one-bit mean with a residual comes before an adaptive optimizer.

  Args:
    algorithm: `config.algorithm`, which has been built without an error.
    context: the arguments that the run determines.
    task: has the model.
  """
  mean = algorithm.get('mean') or {}
  if algorithm['name'] != 'data_parallel' or not mean.get('memory'):
    return
  optimizer = algorithm['inner']['name']
  if not _ADAPTIVE.search(optimizer) or not mean.get('compressor'):
    return
  memory, compressor = (
    names.construct(x, mean[x], field=x, context=context)
    for x in ('memory', 'compressor')
  )
  if memory.kind == 'residual' and _loss(compressor, task) > _LARGE_LOSS:
    warnings.warn(
      f'config.algorithm: error feedback with {mean["compressor"]["name"]} delays the gradients, '
      f'so {optimizer} after it trains poorly; run the optimizer first, with the algorithm '
      'error_feedback for signs, or compression for top-k',
      stacklevel=2,
    )


def refuse_unsent(
  algorithm: Mapping[str, Any], tx: Any, workers: int, task: Task
) -> None:
  """Raises `errors.ConfigError` for rounds whose outer step in the config is no mean."""
  specs = (x for _, x in names.objects(algorithm, ''))
  if any(x['name'].endswith('local_steps') and 'inner' in x for x in specs):
    init = runtime.emulate(workers).wrap_optimizer(tx).init
    try:
      jax.eval_shape(init, jax.eval_shape(task.init, jax.random.key(0)))
    except checks.NoExchangeError:
      raise errors.ConfigError(
        'config.algorithm leaves parameters unsent, which each worker would train alone; its outer '
        "must average, as {'name': 'chain', 'args': [{'name': 'mean_over'}, OPTIMIZER]} does"
      ) from None
    except ValueError:
      pass  # The other limits of `wrap_optimizer` do not hold for the trainer.


def _loss(compressor: compressors.CompressorOrPolicy, task: Task) -> float:
  """Returns the part of the squared norm that the compressor of the largest leaf loses."""
  shapes = jax.eval_shape(task.init, jax.random.key(0))
  path, leaf = max(jax.tree.leaves_with_path(shapes), key=lambda x: x[1].size)
  chosen = compressor
  if not isinstance(chosen, compressors.Compressor):
    chosen = chosen(leaves.leaf_name(path), leaf)
  if chosen is None:
    return 0.0
  shape = leaf.shape if leaf.size < 2**16 else (256, 256)
  x = np.random.default_rng(0).standard_normal(shape, np.float32)

  @jax.jit
  def round_trip(x):
    key = jax.random.key(0)
    return chosen.decode(chosen.encode(key, x), leaves.shape_of(x), key)

  return float(np.sum((np.asarray(round_trip(x)) - x) ** 2) / np.sum(x**2))

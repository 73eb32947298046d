"""Refuses the optimizers of optax whose documented demands a run does not meet."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import matrices
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.tasks.task import Task

_NEEDS = {
  'one gradient per example': 'dpsgd differentially_private_aggregate',
  'a slow and a fast copy of the parameters': 'lookahead',
  'a gradient function of its own, unless opaque_mode=False': 'sam',
  'the loss in each update': (
    'momo momo_adam polyak_sgd scale_by_polyak reduce_on_plateau sophia '
    'scale_by_backtracking_linesearch scale_by_zoom_linesearch'
  ),
  'the loss in each update, unless linesearch=None': 'lbfgs',
}
_EVALUATED = 'steps', 'eval_every', 'checkpoint_every'
# They take each leaf for one layer.
_LAYERWISE = (
  'adaptive_grad_clip fromage galore lamb lars novograd scale_by_galore '
  'scale_by_novograd scale_by_trust_ratio'
).split()


def _optimizers(settings: Mapping[str, Any]) -> Iterator[tuple[str, str, Any]]:
  """Yields the field, the name and the arguments of each of optax's parts in the algorithm."""
  algorithm = settings['algorithm']
  for field, spec in names.objects(algorithm, 'config.algorithm'):
    module, _, name = spec['name'].rpartition(':')
    if module in ('', 'optax', 'optax.contrib') and spec is not algorithm:
      yield field, name, spec


def check(settings: Mapping[str, Any]) -> None:
  """Raises `errors.ConfigError` for an optimizer that needs more than the trainer gives it."""
  for field, name, spec in _optimizers(settings):
    need = next((x for x, y in _NEEDS.items() if name in y.split()), None)
    if need and not _does_without(name, spec):
      raise errors.ConfigError(
        f'{field}: {name} needs {need}, which the trainer does not provide'
      )


def faults(
  settings: Mapping[str, Any], task: Task, engine: str
) -> Iterator[str]:
  """Yields where an optimizer would run, but not as optax documents it."""
  for field, name, spec in _optimizers(settings):
    period = spec.get('sync_period', 2)
    if name == 'sam' and (
      engine in ('replay', 'ray')
      or any(settings[x] % period for x in _EVALUATED)
    ):
      yield f'{field}: between its sync steps, sam is evaluated and saved at an adversarial point'
    # See `tasks.iterates`.
    if name.startswith('schedule_free') and engine not in ('spmd', 'sites'):
      yield (
        f'{field}: {name} is evaluated and exported at the point of its gradients, since '
        'pipelines, parameter servers and policies on Ray do not keep its average with the model'
      )
    if name in _LAYERWISE and _has_scanned_layers(task):
      yield f'{field}: {name} takes each leaf for one layer, but this model stacks its layers'


def _does_without(name: str, spec: Mapping[str, Any]) -> bool:
  """Whether the arguments of an optimizer turn off what it needs."""
  if name == 'sam':
    return not spec.get('opaque_mode')
  return spec.get('linesearch', True) is None


def require_descent(
  algorithm: Mapping[str, Any], context: Mapping[str, Any]
) -> None:
  """Raises `errors.ConfigError` for a transform in place of an optimizer, which would ascend."""
  keys = ('optimizer', 'inner', 'outer', 'rest')
  for key in () if ':' in algorithm['name'] else keys:
    spec = algorithm.get(key)
    if not isinstance(spec, Mapping) or ':' in spec['name']:
      continue
    if spec.get('learning_rate') is None or spec['name'].startswith('scale_'):
      field = f'config.algorithm.{key}'
      kind = 'outer' if key == 'outer' else 'inner'
      tx = names.construct(kind, spec, field=field, context=context)
      if _ascends(tx, context['axis_name']):
        raise errors.ConfigError(
          f'{field}: {spec["name"]} follows the gradient upwards: give it a learning_rate, or '
          'chain it with scale_by_learning_rate'
        )


def _ascends(tx: optax.GradientTransformation, axis_name: str) -> bool:
  """Whether a few steps on a linear function go up."""

  def change(gradient: jax.Array) -> jax.Array:
    start = params = {'kernel': jnp.ones_like(gradient)}
    state = tx.init(params)
    for _ in range(2):
      updates, state = tx.update({'kernel': gradient}, state, params)
      params = optax.apply_updates(params, updates)
    moved = optax.tree.sub(params, start)
    return jnp.asarray(optax.tree.vdot({'kernel': gradient}, moved))

  # Masks may need the model's own leaves.
  with contextlib.suppress(KeyError, TypeError, ValueError):
    of_one = jax.jit(jax.vmap(change, axis_name=axis_name))
    return bool(of_one(jnp.array([[[9.0, -3.0], [-5.0, 7.0]]]))[0] > 0)
  return False


def _has_scanned_layers(task: Task) -> bool:
  views = matrices.layout(jax.eval_shape(task.init, jax.random.key(0)))
  return any(view.stack and not view.is_guess for view in views.values())

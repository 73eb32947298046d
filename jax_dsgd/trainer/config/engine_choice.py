"""Chooses the engine that runs a config."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from jax_dsgd.trainer.config import schema


class Choice(NamedTuple):
  """One of `schema.ENGINES`, and why it runs a config."""

  engine: str
  reason: str


def choose_engine(
  settings: Mapping[str, Any],
  *,
  has_journal: bool = False,
  has_server: Callable[[], bool] = lambda: False,
  policy_need: Callable[[], str] = lambda: '',
) -> Choice:
  """Returns the engine of a run: that of the first rule that applies.

  The functions are called only if the fields leave the choice open, since they
  build the method.

  Args:
    settings: the config.
    has_journal: whether the workdir holds a run that a policy has scheduled on Ray.
    has_server: whether the algorithm is a parameter server.
    policy_need: why the algorithm declares that it needs a policy; '' if it does not.

  >>> choose_engine({'runtime': 'ray', 'policy': {'name': 'bulk'}})
  Choice(engine='ray', reason='config.policy is set')
  """
  if settings.get('pipelines') is not None:
    return Choice('pipelined', 'config.pipelines is set')
  if not schema.is_on_ray(settings):
    if has_server():
      return Choice('replay', 'the algorithm is a parameter server')
    return Choice('spmd', 'the algorithm is a transform, and not on Ray')
  for name in ('policy', 'cluster'):
    if settings.get(name):
      return Choice('ray', f'config.{name} is set')
  if has_journal:
    return Choice('ray', 'the run in the workdir began under a policy')
  if has_server():
    return Choice('ray', 'the algorithm is a parameter server')
  if need := policy_need():
    return Choice('ray', f'the algorithm needs a policy: {need}')
  return Choice('sites', 'the algorithm is a transform on Ray without a policy')


def engine_of(settings: Mapping[str, Any], *, has_server: bool = False) -> str:
  """Returns the engine of `choose_engine` for a config whose method declares no need."""
  return choose_engine(settings, has_server=lambda: has_server).engine

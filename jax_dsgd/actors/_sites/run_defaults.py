"""The settings of a run: those that the user gives, or else those of its history."""

from __future__ import annotations

import logging

import jax

from jax_dsgd._internal import leaves, membership
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites.history import History
from jax_dsgd.actors._sites.learner import Learner

_LOG = logging.getLogger('jax_dsgd.actors')


def choose(
  history: History, learner: Learner, whole_state: bool | None, step: int
) -> None:
  """Applies the user's settings to a run that begins at a step, and logs its rules."""
  balance(history, learner)
  if whole_state is not None:
    history.whole_state = whole_state
  if learner.takes_over is not None:
    history.takes_over = learner.takes_over
  _LOG.info(
    'takeover=%s: %s; whole_state=%s: checkpoints hold %s',
    history.takes_over,
    'sites compute the batches of absent and slower ones'
    if history.takes_over
    else 'each site reads only its own data',
    history.whole_state,
    'the state of every site' if history.whole_state else 'the shared state',
  )
  if history.origin is not None and (fields := _restarted(learner)):
    _LOG.warning(
      'step %d resumes from the shared state, so these parts restart on every site: %s; with '
      'whole_state=True, later resumes are exact',
      step,
      ', '.join(fields),
    )


def balance(history: History, learner: Learner) -> int | None:
  """Returns the micro-batches per batch, which fix the run's positions in the data."""
  if history.balance != learner.balance:
    raise ValueError(
      f'balance must be {history.balance}, as in the stored run, got {learner.balance}'
    )
  return history.balance


def _restarted(learner: Learner) -> list[str]:
  """Returns the fields of the state that a joiner starts anew, such as `residual`."""
  row = learner_lib.row_shapes(learner, tuple(range(learner.workers)))
  names = membership.restarted(row, joins=True)
  params = [
    x.removeprefix('params') for x in leaves.by_name({'params': row['params']})
  ]
  fields = set()
  for path, x in jax.tree.leaves_with_path(row):
    if (name := leaves.path_text(path)) in names and leaves.is_communicated(x):
      own = max((k for k in params if name.endswith(k)), key=len, default='')
      parts = name.removesuffix(own).split('/')
      fields.add(next(k for k in reversed(parts) if not k.isdigit()))
  return sorted(fields)

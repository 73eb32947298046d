"""What resuming and exporting need besides a checkpoint: the corpus and frozen leaves."""

from __future__ import annotations

import os

import jax

from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer import ownership
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.results import weights
from jax_dsgd.trainer.tasks.task import Task


def store(task: Task, frozen: PyTree, workdir: str) -> None:
  """Stores the description of a corpus, and the frozen leaves unless they are None."""
  if isinstance(task.data, corpora.Corpus) and jax.process_index() == 0:
    ownership.claim(workdir, weights.DESCRIPTION)
    task.data.save(os.path.join(workdir, weights.CORPUS))
  if frozen is not None:
    weights.save(workdir, weights.FROZEN, frozen)


def corpus(workdir: str) -> corpora.Corpus | None:
  """Returns the corpus of a run, without examples; None if it had other data."""
  if ownership.is_foreign(workdir, weights.DESCRIPTION):
    return None
  return corpora.described(os.path.join(workdir, weights.CORPUS))


def require_same_text(task: Task, workdir: str) -> None:
  """Raises `errors.ConfigError` if a corpus has changed since the run began."""
  if isinstance(task.data, corpora.Corpus):
    before = corpus(workdir)
    if before and before.fingerprint != task.data.fingerprint:
      raise errors.ConfigError(
        f'config.dataset must have the text and the tokenizer that {workdir} was trained on; '
        f'for new data, take another --workdir with --config.initial_weights={workdir}'
      )

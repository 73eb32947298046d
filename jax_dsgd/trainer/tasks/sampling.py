"""Generates a short text, to show what a language model has learned."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import runtime
from jax_dsgd._internal import leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.tasks import iterates, placement
from jax_dsgd.trainer.tasks.task import Task

_PROMPT = 8  # tokens
_TEMPERATURE = 0.8


def can_sample(task: Task) -> bool:
  """Whether a task has a model, and a tokenizer that decodes its outputs."""
  data = task.data
  return bool(
    task.model and isinstance(data, corpora.Corpus) and data.tokenizer
  )


def sample(
  task: Task,
  workers: runtime.Workers,
  rows: PyTree,
  frozen: PyTree,
  *,
  count: int,
) -> str | None:
  """Continues the start of the test set by `count` tokens, with the averaged model.

  There is no KV cache: each token costs a forward pass over those before it.

  Returns:
    The prompt and its continuation; None for data without a tokenizer.
  """
  if not (count and can_sample(task)):
    return None
  data: Any = task.data
  model: Any = task.model
  # A masked prompt is taken whole.
  masked = np.argmax(data.test_targets[:1][0] >= 0)
  prompt = data.test_inputs[:1][0, : masked + 1 if masked else _PROMPT]
  total = len(prompt) + count
  window = min(total, data.inputs.shape[1])

  def complete(averaged, tokens):
    params, batch_stats = averaged
    statistics = (batch_stats,) if model.init_stats else ()

    def append(i, tokens):
      start = jnp.maximum(i - window, 0)
      context = jax.lax.dynamic_slice_in_dim(tokens, start, window)
      logits = model.apply(params, context[None], *statistics)
      logits = logits[0, i - start - 1, : data.outputs] / _TEMPERATURE
      return tokens.at[i].set(jax.random.categorical(jax.random.key(i), logits))

    return jax.lax.fori_loop(len(prompt), total, append, tokens)

  @functools.partial(jax.jit, out_shardings=workers.replicated)
  def generate(local, frozen, tokens):
    params, batch_stats = runtime.average(local)
    params = params if frozen is None else leaves.merge(frozen, params)
    if workers.mesh is None:
      return complete((params, batch_stats), tokens)
    # A model's kernels find the mesh only inside a worker.
    run = placement.spmd(workers, complete, (params, batch_stats))
    return run(workers.replicate(tokens))[0]

  params = rows['params']
  if iterates.needs_state(rows.get('state')):
    params = jax.jit(workers.spmd(iterates.evaluated))(params, rows['state'])
  local = (params, rows['batch_stats'])
  tokens = generate(local, frozen, np.pad(prompt, (0, count)))
  tokens = np.asarray(tokens)
  ids = np.maximum(tokens, ~tokens).tolist()  # See `Corpus.document_mask`
  if masked:  # A completion ends with its end token.
    ends = (i for i in range(len(prompt), total) if ids[i] in data.ends)
    ids = ids[: next(ends, total) + 1]
  return data.tokenizer.decode(ids)


def of_model(
  task: Task, params: PyTree, frozen: PyTree = None, *, count: int
) -> str | None:
  """Like `sample`, for one model without batch statistics."""
  if not (count and can_sample(task)):
    return None
  rows = {'params': jax.tree.map(lambda x: x[None], params), 'batch_stats': {}}
  return sample(task, runtime.emulate(1), rows, frozen, count=count)

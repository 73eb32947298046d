"""Finds the end tokens that a pretrained model names, but whose rows it has never trained."""

from __future__ import annotations

import numpy as np

from jax_dsgd.trainer.models.language import config_json, tensors

_TWIN = 0.98  # cosine; in SmolLM2 and GPT-2, untrained rows have 0.99 and more
_SAMPLES = 64


def ends(source: config_json.Source) -> list[int]:
  """Returns those of `source.ends` whose rows of the output layer look untrained."""
  if not source.ends:
    return []
  arch = config_json.read(source)
  table = tensors.output_rows(source.name, source.commit, arch)
  return among(table, [x for x in source.ends if 0 <= x < len(table)])


def among(table: np.ndarray, ids: list[int]) -> list[int]:
  """Returns the ids whose rows are a twin of another, near zero or the mean, or like no other.

  Tokens that never occur all get the same gradient, so their rows become twins. Rows that were
  added after training are the mean, zero, or random.
  """
  is_zero = ~table[ids].any(1)
  table = table - table.mean(0)
  norms = np.sqrt(np.einsum('ij,ij->i', table, table)) + 1e-30
  asked = np.array([*ids, *np.linspace(0, len(table) - 1, _SAMPLES)], int)
  cosines = table[asked] @ table.T / norms[asked, None] / norms
  cosines[np.arange(len(asked)), asked] = -1
  own, usual = np.split(cosines.max(1), [len(ids)])
  is_small = norms[ids] < 0.1 * np.median(norms)
  is_odd = (own > _TWIN) | (own < 0.5 * np.median(usual))
  return np.compress(is_zero | is_small | is_odd, ids).tolist()

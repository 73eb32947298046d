"""Holds out a tenth of the training data, on which hyperparameters can be chosen."""

from __future__ import annotations

import dataclasses
from typing import Any

import numpy as np

from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora, windows


def in_place_of_test(data: datasets.Dataset) -> datasets.Dataset:
  """Returns a data set whose test set is a held-out part of its training set."""
  if isinstance(data, corpora.Corpus):
    return _of_corpus(data)
  held = np.random.default_rng(0).permutation(len(data.inputs))
  # Every client keeps an example.
  _, firsts = np.unique(data.clients[held], return_index=True)
  held = np.delete(held, firsts)[: -(-len(held) // 10)]
  kept = np.delete(np.arange(len(data.inputs)), held)
  return dataclasses.replace(
    data,
    inputs=data.inputs[kept],
    targets=data.targets[kept],
    clients=data.clients[kept],
    test_inputs=data.inputs[held],
    test_targets=data.targets[held],
  )


def _of_corpus(data: corpora.Corpus) -> corpora.Corpus:
  """Holds out the end of each source, and tests on at most as many windows as before."""
  bounds = np.array(data.bounds)
  held = np.diff(bounds) // 10
  kept = np.diff(bounds) - held
  if not held.any():
    raise ValueError('a text must have 10 windows to hold out one')
  every = max(held.sum() // len(data.test_inputs), 1)

  def view(array: Any, firsts: np.ndarray, sizes: np.ndarray, every: int = 1):
    edges = np.cumsum([0, *sizes])

    def rows(index: np.ndarray) -> np.ndarray:
      source = np.searchsorted(edges, index * every, 'right') - 1
      return array[firsts[source] + index * every - edges[source]]

    return windows.LazyArray((int(edges[-1] // every), *array.shape[1:]), rows)

  return dataclasses.replace(
    data,
    inputs=view(data.inputs, bounds, kept),
    targets=view(data.targets, bounds, kept),
    clients=view(data.clients, bounds, kept),
    test_inputs=view(data.inputs, bounds[:-1] + kept, held, every),
    test_targets=view(data.targets, bounds[:-1] + kept, held, every),
    bounds=tuple(np.cumsum([0, *kept]).tolist()),
  )

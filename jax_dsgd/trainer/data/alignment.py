"""Encodes the data of one site like a sample that all sites share.

Readers infer classes, columns, scales and vocabularies from the files that they see. So the
same number may mean something else on each site.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

import numpy as np

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import arrays
from jax_dsgd.trainer.data.datasets import Dataset
from jax_dsgd.trainer.data.text import corpora


def aligned(own: Dataset, sample: Dataset) -> Dataset:
  """Returns a data set in the encoding of a sample, or raises `ValueError`."""
  if isinstance(own, corpora.Corpus) and isinstance(sample, corpora.Corpus):
    first, second = (
      x.tokenizer and x.tokenizer.vocabulary for x in (own, sample)
    )
    if first != second:
      raise ValueError(
        'the vocabulary must be that of config.dataset: set a fixed tokenizer, such as bytes'
      )
    _positions('tokens that end a turn', own.ends or (), sample.ends or ())
  if bool(own.classes) != bool(sample.classes):
    raise ValueError(
      'the targets must be of the same kind as in config.dataset: set regression'
    )
  if own.classes:
    ids = _positions('classes', own.classes, sample.classes)
    train, test = (ids[x.astype(int)] for x in (own.targets, own.test_targets))
    own = dataclasses.replace(own, targets=train, test_targets=test)
  if own.columns != sample.columns:
    own = _with_columns(own, sample)
  shapes = [(x.inputs.shape[1:], x.targets.shape[1:]) for x in (own, sample)]
  if shapes[0] != shapes[1] or own.outputs > sample.outputs:
    raise ValueError(
      f'examples must have the shapes {shapes[1]} and at most {sample.outputs} outputs, as in '
      f'config.dataset, got {shapes[0]} and {own.outputs}'
    )
  if own.scaling:
    raise ValueError(
      'the data set must not call standardized, since each site would get its own scale'
    )
  if sample.scaling:
    mean, scale = sample.scaling
    erased = np.isinf(scale) & ~np.isclose(own.inputs, mean).all(0)
    for i in np.flatnonzero(erased):
      raise ValueError(
        f'feature {sample.columns[i] if sample.columns else i} must vary in the training set of '
        'config.dataset to be scaled: add examples there, or set standardize=False'
      )
    own = arrays.scaled(own, mean, scale)
  return dataclasses.replace(own, outputs=sample.outputs)


def _with_columns(own: Dataset, sample: Dataset) -> Dataset:
  """Orders the features by name. Categories that a site lacks are 0."""
  found, wanted = ({column[0] for column in x.columns} for x in (own, sample))
  if found != wanted:
    names = checks.brief(sorted(found ^ wanted, key=str))
    raise ValueError(
      f'the columns must be those of config.dataset, but only one has {names}'
    )
  is_unique = all(len({*x.columns}) == len(x.columns) for x in (own, sample))
  if own.columns[-1] != sample.columns[-1] or not is_unique:
    raise ValueError(
      'to match config.dataset, columns must have unique names, and target must be a name'
    )
  places = _positions('features', own.columns[:-1], sample.columns[:-1])

  def ordered(x):
    result = np.zeros((len(x), *sample.inputs.shape[1:]), x.dtype)
    result[:, places] = x
    return result

  return dataclasses.replace(
    own, inputs=ordered(own.inputs), test_inputs=ordered(own.test_inputs)
  )


def _positions(
  kind: str, own: Sequence[Any], known: Sequence[Any]
) -> np.ndarray:
  """Returns the number of each name in the sample."""
  numbers = {name: i for i, name in enumerate(known)}
  if unknown := [x for x in own if x not in numbers]:
    raise ValueError(
      f'the {kind} {checks.brief(unknown)} must also occur in config.dataset'
    )
  return np.array([numbers[x] for x in own], np.int32)

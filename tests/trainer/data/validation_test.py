"""Validation data come from the training set, and are not trained on."""

import dataclasses

import numpy as np

from jax_dsgd.trainer.data import datasets, validation
from jax_dsgd.trainer.data.text import corpora


def rows(array):
  return {x.tobytes() for x in np.asarray(array)}


def assert_parts(data, new):
  trained, held = rows(new.inputs), rows(new.test_inputs)
  assert held and held <= rows(data.inputs) - trained - rows(data.test_inputs)
  assert trained < rows(data.inputs)
  assert round(10 * len(new.inputs) / len(data.inputs)) == 9
  assert {*np.asarray(new.clients)} == {*np.asarray(data.clients)}


def test_arrays_keep_their_targets_and_their_clients():
  data = datasets.digits()
  clients = np.minimum(np.arange(len(data.inputs)), 100)
  data = dataclasses.replace(data, clients=clients, targets=data.inputs)
  assert_parts(data, new := validation.in_place_of_test(data))
  np.testing.assert_array_equal(new.test_inputs, new.test_targets)
  np.testing.assert_array_equal(new.inputs, new.targets)


def test_a_text_holds_out_the_end_of_each_source(tmp_path):
  files = [str(tmp_path / f'{x}.txt') for x in 'ab']
  for file, numbers in zip(files, (range(400), range(400, 1000)), strict=True):
    with open(file, 'w') as stream:
      stream.writelines(f'{x:07}\n' for x in numbers)
  data = corpora.text(path=files, sequence_length=8)
  assert_parts(data, new := validation.in_place_of_test(data))
  np.testing.assert_array_equal(new.inputs[:][:, 1:], new.targets[:][:, :-1])
  assert np.bincount(np.asarray(new.clients)).tolist() == [*np.diff(new.bounds)]

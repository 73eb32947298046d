"""Feeds: pure functions of the step; drawn clients with weights and steps; blocks in turn."""

import dataclasses

import numpy as np
import pytest

from jax_dsgd.trainer.data import batches, datasets, feeds

# Client c has examples 100 c, 100 c + 1, ...
SIZES = (3, 5, 8, 1, 20)
CLIENTS = [100 * c + np.arange(size) for c, size in enumerate(SIZES)]


def _drawn(**fields):
  arguments = {'workers': 2, 'period': 4, 'epochs': 2, **fields}
  return feeds.drawn_clients(CLIENTS, 3, **arguments)


def _client_of(indices):
  """Returns the client of each worker and step; all examples of a batch belong to it."""
  clients = indices // 100
  assert (clients == clients[..., :1]).all()
  return clients[..., 0]


def test_own_parts_are_batches_without_control():
  parts = CLIENTS[:2]
  feed = feeds.own_parts(parts, 3, workers=2, seed=4)
  expected = batches.Batches(parts, 3, seed=4).indices(5, 2)
  np.testing.assert_array_equal(feed.indices(5, 2), expected)
  assert feed.control(5, 2) is None
  with pytest.raises(
    ValueError, match='^own_parts: parts must be one per worker, got 2 for 3$'
  ):
    feeds.own_parts(parts, 3, workers=3)


def test_clients_stay_for_a_round_and_differ_within_it():
  clients = _client_of(_drawn().indices(0, 80)).reshape(20, 4, 2)
  assert (clients == clients[:, :1]).all()
  assert (clients[..., 0] != clients[..., 1]).all()
  assert set(clients.ravel()) == set(range(5))


def test_all_clients_are_equally_likely():
  clients = _client_of(_drawn(period=1).indices(0, 4000))
  # Five deviations
  np.testing.assert_allclose(np.bincount(clients.ravel()), 1600, atol=160)


def test_control_holds_weight_and_steps_of_the_client():
  feed = _drawn()
  clients, control = _client_of(feed.indices(0, 40)), feed.control(0, 40)
  # Two epochs in batches of 3, at most the 4 steps of a round.
  steps = {0: 2, 1: 4, 2: 4, 3: 1, 4: 4}
  assert control.steps.tolist() == [[steps[c] for c in row] for row in clients]
  assert control.weight.tolist() == [
    [float(SIZES[c]) for c in row] for row in clients
  ]
  assert (control.weight.dtype, control.steps.dtype) == (np.float32, np.int32)
  assert control.active is None


def test_a_client_goes_through_its_examples_in_epochs():
  feed = _drawn(workers=5, period=8)
  first = feed.indices(0, 8)
  (place,) = np.flatnonzero(_client_of(first)[0] == 2)
  walk = first[:, place].ravel()
  for epoch in walk.reshape(3, 8):
    assert sorted(epoch) == CLIENTS[2].tolist()
  assert walk[:8].tolist() != walk[8:16].tolist()


@pytest.mark.parametrize('step', [0, 3, 4, 7])
def test_a_step_is_the_same_alone_and_among_others(step):
  data = datasets.digits()
  blocks = feeds.class_blocks(
    [np.arange(700), np.arange(700, 1438)],
    3,
    dataset=data,
    workers=2,
    steps=3,
    number=5,
  )
  for feed in (_drawn(), blocks):
    np.testing.assert_array_equal(
      feed.indices(step, 9), feed.indices(0, 20)[step : step + 9]
    )
  weight = _drawn().control(0, 20).weight[step : step + 9]
  np.testing.assert_array_equal(_drawn().control(step, 9).weight, weight)


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'workers': 6},
      '^drawn_clients: parts must be at least as many as the 6 workers, got 5$',
    ),
    ({'period': 0}, '^period must be an integer >= 1, got 0$'),
    ({'epochs': 1.5}, '^epochs must be an integer >= 1, got 1.5$'),
    ({'seed': -1}, '^seed must be an integer >= 0'),
  ],
)
def test_drawn_clients_refuse(fields, message):
  with pytest.raises(ValueError, match=message):
    _drawn(**fields)


def test_blocks_follow_each_other_and_continue_where_they_stopped():
  data = datasets.digits()
  part = np.flatnonzero(data.targets < 4)[:20]
  data = dataclasses.replace(data, outputs=4)
  feed = feeds.class_blocks(
    [part], 2, dataset=data, workers=1, steps=3, number=2
  )
  walk = feed.indices(0, 60)[:, 0]
  upper = data.targets[walk] >= 2
  assert (upper == (np.arange(60) // 3 % 2 == 1)[:, None]).all()
  for half in (False, True):
    own = part[(data.targets[part] >= 2) == half]
    lap = walk[upper[:, 0] == half].ravel()[: own.size]
    assert sorted(lap) == own.tolist()


def test_a_worker_without_a_block_is_refused():
  data = datasets.digits()
  part = np.flatnonzero(data.targets < 4)
  with pytest.raises(
    ValueError, match=r'parts\[0\] must be a non-empty vector'
  ):
    feeds.class_blocks([part], 2, dataset=data, workers=1, steps=3, number=5)


def test_the_global_order_completes_an_epoch_with_fewer_workers():
  data = dataclasses.replace(datasets.digits(), inputs=np.zeros(40))
  before = feeds.global_order(data, 2, workers=4).indices(0, 2)
  after = feeds.global_order(data, 4, workers=2).indices(2, 3)
  seen = [*before.flat, *after.flat]
  assert seen != sorted(seen) == list(range(40))

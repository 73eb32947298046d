"""A batch depends only on the step and the worker, on the host and on the device."""

import threading

import jax
import numpy as np
import pytest

from jax_dsgd.trainer.assembly import stored_objects
from jax_dsgd.trainer.data import arrays, feeds, streams

X = np.arange(30.0)
DATA = arrays.from_arrays(X[:, None], -X, test=([[0.0]], [0.0]))
PARTS = np.split(np.arange(30), [5, 18])
STREAMS = {
  'epochs': lambda: streams.from_feed(
    DATA, feeds.own_parts(PARTS, 4, workers=3)
  ),
  'with replacement': lambda: streams.from_feed(
    DATA, stored_objects.with_replacement(PARTS, 4, seed=1)
  ),
}


@pytest.mark.parametrize('make', STREAMS.values(), ids=STREAMS)
def test_batches_are_a_pure_function_of_the_step(make):
  inputs, targets = make().read(0, 20, np.arange(3)).batch
  np.testing.assert_array_equal(inputs[..., 0], -targets)
  for seen, part in zip(inputs, PARTS, strict=True):
    np.testing.assert_array_equal(np.unique(seen), part)

  later = make().read(7, 20, np.array([2])).batch
  np.testing.assert_array_equal(later[0][0, :13], inputs[2, 7:])
  traced = jax.device_get(jax.jit(make().on_device(20))(19, 1))
  np.testing.assert_equal(traced, (inputs[1, 19], targets[1, 19]))


def test_prefetching_gives_the_same_steps():
  feed = feeds.drawn_clients(PARTS, 4, workers=3, period=2)
  stream = streams.from_feed(DATA, feed)
  workers = np.array([2, 0])
  with streams.prefetched(
    stream, start=5, stop=14, workers=workers, ahead=3
  ) as take:
    for step, count in [(5, 1), (6, 5), (11, 2)]:
      np.testing.assert_equal(take(count), stream.read(step, count, workers))
    with pytest.raises(ValueError, match='stop=14'):
      take(2)
  with streams.prefetched(stream, start=5, stop=5, workers=workers):
    pass  # A finished run


def test_prefetching_reads_ahead_and_passes_errors_on():
  is_ahead = threading.Event()

  def read(step, steps, workers):
    if step == 3:
      is_ahead.set()
      raise OSError('unreadable')
    return np.zeros((1, steps))

  stream = streams.Stream(read, None)
  with streams.prefetched(
    stream, start=0, stop=9, workers=np.arange(1)
  ) as take:
    take(1)
    assert is_ahead.wait(60)
    with pytest.raises(OSError, match='unreadable'):
      take(3)

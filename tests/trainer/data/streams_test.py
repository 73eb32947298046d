"""A batch depends only on the step and the worker, on the host and on the device."""

import jax
import numpy as np
import pytest

from jax_dsgd.trainer.data import arrays, feeds, streams

X = np.arange(30.0)
DATA = arrays.from_arrays(X[:, None], -X, test=([[0.0]], [0.0]))
PARTS = np.split(np.arange(30), [5, 18])
STREAMS = {
  'epochs': lambda: streams.from_feed(
    DATA, feeds.own_parts(PARTS, 4, workers=3)
  ),
  'with replacement': lambda: streams.with_replacement(DATA, PARTS, 4, seed=1),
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

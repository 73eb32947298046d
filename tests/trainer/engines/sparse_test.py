"""The trainer's DLRM with sparse gradients."""

import jax
import numpy as np
import pytest

from configs import dlrm
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.engines import spmd


def config_of(**fields):
  config = dlrm.get_config('smoke')
  loading.override(config, {'algorithm.period': 3, **fields})
  return config


@pytest.mark.slow
def test_a_sparse_run_equals_the_dense_one():
  dense, sparse = (
    spmd.program(build.experiment(config_of(**{'model.sparse': is_sparse})))
    for is_sparse in (False, True)
  )
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5),
    sparse.advance(dense.init(), dense.feed(0), 4),
    dense.advance(dense.init(), dense.feed(0), 4),
  )


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'clip_norm': 1.0}, 'needs a dense array'),
    ({'accumulation': 2}, 'config.accumulation must be 1'),
  ],
)
def test_what_needs_dense_gradients_raises(fields, message):
  config = config_of(**{'model.sparse': True}, **fields)
  with pytest.raises(errors.ConfigError, match=message):
    spmd.program(build.experiment(config))

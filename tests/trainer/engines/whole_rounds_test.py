"""Runs in which each round of local steps is one program."""

from __future__ import annotations

import jax
import numpy as np
import pytest

from jax_dsgd.trainer.assembly import build, fields
from jax_dsgd.trainer.config import base, errors, loading
from jax_dsgd.trainer.engines import spmd


def _config(**overrides):
  config = base.get_base()
  config.update(
    workers=4,
    batch_size=32,
    steps=16,
    log_every=8,
    eval_every=8,
    checkpoint_every=16,
    whole_rounds=True,
  )
  config.model = {'name': 'mlp', 'hidden': (8,)}
  config.algorithm = {
    'name': 'diloco',
    'inner': {'name': 'adam', 'learning_rate': 0.01},
    'period': 4,
  }
  loading.override(config, overrides)
  return config


def _train(**overrides):
  """Returns the parameters of all workers, and the losses [steps, workers]."""
  program = spmd.program(build.experiment(_config(**overrides)))
  rows = program.init()
  rows, first = program.advance(rows, program.feed(0), 8)
  rows, second = program.advance(rows, program.feed(8), 8)
  return jax.device_get(rows['params']), np.concatenate([first, second])


_STREAMING = {
  'name': 'streaming_diloco',
  'inner': {'name': 'sgd', 'learning_rate': 0.1},
  'period': 4,
  'fragments': 2,
  'stacked': ('*/bias',),
  'mean': {'name': 'mean_over'},
}


@pytest.mark.slow
@pytest.mark.parametrize(
  'overrides',
  [
    {},
    {'algorithm': {'name': 'overlap_local_sgd', 'learning_rate': 0.1}},
    {'algorithm': _STREAMING, 'runtime': 'mesh', 'shards': 2},
  ],
  ids=['diloco', 'a delay that is no argument', 'fragments'],
)
def test_a_run_in_whole_rounds_equals_one_in_steps(overrides):
  params, losses = _train(**overrides)
  expected_params, expected_losses = _train(whole_rounds=False, **overrides)
  assert losses.shape == (16, 4)
  np.testing.assert_allclose(losses, expected_losses, rtol=1e-5)
  jax.tree.map(
    lambda a, b: np.testing.assert_allclose(a, b, atol=1e-5),
    params,
    expected_params,
  )


@pytest.mark.slow
def test_rounds_begin_when_nothing_is_being_sent():
  """With a delay, all workers have just used the mean when a call ends."""
  params, _ = _train(**{'algorithm.delay': 2})
  kernel = params['layer_0']['kernel']
  np.testing.assert_allclose(kernel, kernel[:1].repeat(4, 0), atol=1e-7)


@pytest.mark.parametrize(
  ('overrides', 'message'),
  [
    (
      {'log_every': 6},
      r'^config.log_every must be a multiple of .*=4 .*got 6$',
    ),
    ({'skip_nonfinite': True}, '^config.skip_nonfinite must be False .*True$'),
    (
      {'algorithm': {'name': 'allreduce_sgd', 'learning_rate': 0.1}},
      '^config.whole_rounds must be False unless .*got True with allreduce_sgd',
    ),
  ],
)
def test_what_would_cut_a_round_is_refused(overrides, message):
  with pytest.raises(errors.ConfigError, match=message) as caught:
    fields.check(_config(**overrides).to_dict())
  assert '\n' not in str(caught.value)

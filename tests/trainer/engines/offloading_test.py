"""Runs with the anchor and outer state in host memory."""

import chex
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines import spmd
from tests.trainer import tiny

DILOCO = {'name': 'diloco', 'inner': tiny.ADAMW, 'period': 2}


@pytest.mark.slow
def test_a_run_resumes_inside_a_round_with_the_same_numbers(tmp_path):
  def run(name, **fields):
    config = tiny.config(algorithm=DILOCO, runtime='mesh', **fields)
    trainer.run(config, tmp_path / name)
    return trainer.load_params(tmp_path / name)

  run('host', steps=3, offload=True)
  found = run('host', steps=6, offload=True)
  chex.assert_trees_all_close(found, run('device', steps=6), atol=1e-6)


def test_the_anchor_is_on_the_host():
  experiment = build.experiment(
    tiny.config(algorithm=DILOCO, runtime='mesh', offload=True)
  )
  state = spmd.program(experiment).init()['state']
  assert state.anchor['kernel'].sharding.memory_kind == 'pinned_host'


def test_skipping_raises():
  config = tiny.config(algorithm=DILOCO, offload=True, skip_nonfinite=True)
  with pytest.raises(errors.ConfigError, match='with config.offload'):
    build.experiment(config)

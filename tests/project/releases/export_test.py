"""The model in a workdir of a release is exported with the test loss that it reported."""

import json

import pytest
from flax import traverse_util
from safetensors import numpy as safetensors

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import tasks
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import evaluation
from tests.project.releases.stored_test import stored as stored


@pytest.mark.sampled
@pytest.mark.parametrize('release', ['60c01fe', '838597a'])
@pytest.mark.parametrize('name', ['digits', 'asynchronous'])
def test_a_stored_workdir_is_exported(stored, release, name, tmp_path):
  workdir = stored / release / 'workdirs' / name
  trainer.export(workdir, tmp_path / 'out')
  params = safetensors.load_file(tmp_path / 'out' / 'model.safetensors')
  task = tasks.task(metrics.read_config(str(workdir)), clients=1)
  measured = evaluation.on_test_set(
    task, traverse_util.unflatten_dict(params, sep='/')
  )
  summary = json.loads((workdir / 'summary.json').read_text())
  assert measured['test_loss'] == pytest.approx(summary['test_loss'], rel=1e-5)

"""What a release stored opens whole, and resumes as it did in that release."""

import dataclasses
import importlib
import json
import pathlib
import shutil
import tarfile

import jax
import numpy as np
import pytest

import jax_dsgd as dsgd
from experiments import metrics, report, train
from experiments.servers import actors
from experiments.servers import program as server_program
from tests.project.releases import program

ARCHIVE = pathlib.Path(__file__).parent / '838597a' / 'stored.tar.xz'
with tarfile.open(ARCHIVE) as archive:
  OUTCOMES = dict(np.load(archive.extractfile('./outcomes.npz')))


@pytest.fixture(scope='module')
def stored(tmp_path_factory):
  folder = tmp_path_factory.mktemp('stored')
  with tarfile.open(ARCHIVE) as archive:
    archive.extractall(folder, filter='data')
  return folder


@pytest.mark.sampled
@pytest.mark.parametrize('name', OUTCOMES)
def test_a_checkpoint_resumes(stored, name):
  with dsgd.checkpoint.Checkpoints(stored / 'checkpoints' / name) as saved:
    rows = saved.restore(program.init(name))
  outcome = program.outcome(program.train(name, rows, program.MORE))
  assert np.isfinite(outcome).all()
  np.testing.assert_allclose(outcome, OUTCOMES[name], rtol=1e-4, atol=1e-5)


def test_traces_open(stored):
  for name, expected in program.traces().items():
    trace = type(expected).load(stored / f'{name}.npz')
    np.testing.assert_equal(
      dataclasses.asdict(trace), dataclasses.asdict(expected)
    )


def test_learned_weights_open(stored):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-6),
    dsgd.learned.trained_theta(str(stored)),
    dsgd.learned.initial_theta(jax.random.key(0)),
  )


def config_of(choice):
  name, variant = choice.split(':')
  config = importlib.import_module(f'configs.{name}').get_config(variant)
  for field, value in program.WORKDIRS[choice].items():
    config[field] = value
  return config


@pytest.mark.parametrize(
  'choice', ['digits:topk', 'adds:smoke', 'stragglers:smoke']
)
def test_a_workdir_is_found_finished_and_resumes(stored, choice):
  workdir = stored / 'workdirs' / choice.split(':')[0]
  summary = json.loads((workdir / 'summary.json').read_text())
  lines = metrics.read(str(workdir))
  assert train.run(config_of(choice), str(workdir)) == summary
  assert workdir.name in report.table([str(workdir)])

  # As if the run had been killed before its last checkpoint. A replay has none.
  (workdir / 'summary.json').unlink()
  is_replay = choice.startswith('stragglers')
  if not is_replay:
    shutil.rmtree(workdir / 'checkpoints' / '8')
  resumed = train.run(config_of(choice), str(workdir))
  assert is_replay or metrics.read(str(workdir))[:2] == lines[:2]
  for name in summary.keys() - {'seconds', 'compile_seconds'}:
    assert resumed[name] == pytest.approx(summary[name], rel=1e-4, abs=1e-6), (
      name
    )


def test_the_workdir_of_a_run_on_ray_replays(stored):
  workdir = stored / 'workdirs' / 'asynchronous'
  settings = config_of('asynchronous:smoke').to_dict()
  assert metrics.finished(str(workdir), settings)['steps'] == 12
  trace = dsgd.simulation.EventTrace.load(workdir / 'trace.npz')
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, atol=1e-5),
    actors.Server(settings, str(workdir)).state.params,
    server_program.replay(settings, trace).params,
  )

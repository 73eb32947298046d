"""A stored file runs no code of its choice, and stores no secret."""

import contextlib
import json
import pathlib
import shlex
import shutil

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.config import trust
from tests.trainer import tiny

SHORT = {'steps': 2, 'workers': 2}


def config(**fields):
  return trainer.load_config('methods:dense', SHORT | fields)


def edit(file, field, value):
  content = json.loads(file.read_text()) if file.exists() else {}
  file.write_text(json.dumps(content | {field: value}))


OPENERS = {
  'export': lambda x: trainer.export(x, x.parent / 'model'),
  'config': lambda x: trainer.run(trainer.load_config(x / 'config.json'), x),
  'resume': lambda x: trainer.run(config(steps=3), x),
  'start_from': lambda x: trainer.run(
    config(steps=3, start_from=str(x)), x.parent / 'next'
  ),
  'weights': lambda x: trainer.run(
    config(initial_weights=str(x)), x.parent / 'next'
  ),
}


@pytest.fixture(scope='module')
def stored(tmp_path_factory):
  trainer.run(config(), workdir := tmp_path_factory.mktemp('stored'))
  return workdir


@pytest.mark.parametrize(
  'opener',
  [
    pytest.param(x, marks=[pytest.mark.slow] * (i > 1))
    for i, x in enumerate(OPENERS)
  ],
)
@pytest.mark.parametrize('file', ['config.json', 'jax_dsgd_inputs.json'])
@pytest.mark.parametrize('field', ['dataset', 'model'])
def test_a_workdir_calls_no_function_of_its_choice(
  stored, tmp_path, opener, file, field
):
  workdir = shutil.copytree(stored, tmp_path / 'run')
  spec = {'name': f'{__name__}:leave_mark', 'path': str(tmp_path / 'mark')}
  edit(workdir / file, field, spec)
  with contextlib.suppress(trainer.ConfigError):
    OPENERS[opener](workdir)
  assert not (tmp_path / 'mark').exists()


def leave_mark(path):
  pathlib.Path(path).touch()


@pytest.mark.parametrize(
  'name',
  [
    'os:mkdir',
    'jax_dsgd.trainer.cli.services:supervise',
    'jax_dsgd.trainer:run',
    'jax_dsgd.trainer.models:__builtins__',
    'optax_extras:adam',
  ],
)
def test_only_the_parts_of_a_run_are_trusted(name):
  with pytest.raises(trainer.ConfigError, match='would run the function'):
    trust.checked({'algorithm': {'args': [{'name': name}]}})


def test_the_error_says_how_to_export_a_model_of_ones_own(
  tmp_path, monkeypatch
):
  trainer.run(tiny.config(), tmp_path / 'run')
  monkeypatch.setattr(trust, '_named', set())  # as in a new process
  with pytest.raises(trainer.ConfigError, match='tiny:data') as error:
    trainer.export(tmp_path / 'run', tmp_path / 'model')
  monkeypatch.setenv(*shlex.split(str(error.value))[-1].split('='))
  trainer.export(tmp_path / 'run', tmp_path / 'model')
  assert (tmp_path / 'model' / 'model.safetensors').exists()


@pytest.mark.parametrize(
  'fields',
  [
    {'tracker': {'name': 'wandb', 'settings': {'api_key': 'sesame'}}},
    {'dataset': {'name': 'my:data', 'hf_token': 'sesame'}},
    {'dataset': {'name': 'text', 'path': ['https://me:sesame@host/a.txt']}},
  ],
)
def test_a_secret_is_refused_without_showing_it(fields, tmp_path):
  with pytest.raises(trainer.ConfigError, match='not hold a secret') as error:
    trainer.run(tiny.config(**fields), tmp_path / 'run')
  assert 'sesame' not in str(error.value) and not (tmp_path / 'run').exists()


def test_a_suggested_command_quotes_its_path(tmp_path):
  trainer.run(tiny.config(), workdir := tmp_path / 'a b; c')
  with pytest.raises(trainer.ConfigError) as error:
    trainer.run(tiny.config(**{'algorithm.inner.eps': 0.5}), workdir)
  assert f"--config.start_from='{workdir}'" in str(error.value)

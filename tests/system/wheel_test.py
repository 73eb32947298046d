"""The wheel trains in an empty folder, in an environment that cannot see this checkout."""

import json
import os
import re
import signal
import subprocess
import sys
import sysconfig
import time
import venv
import zipfile

import numpy as np
import pandas as pd
import pytest

from colabs import build
from jax_dsgd.trainer.results import metrics

pytestmark = pytest.mark.slow

MODEL = """
from flax import nnx
from jax_dsgd.trainer import models

def network():
  return models.from_module(lambda rngs: nnx.Linear(2, 2, rngs=rngs), outputs=2)
"""
CONFIG = """
from jax_dsgd.trainer.config import base

def get_config():
  config = base.get_base()
  config.update(workers=2, runtime='mesh', batch_size=16)
  config.dataset = {'name': 'arrays', 'path': 'table.csv'}
  config.model = {'name': 'my_model:network'}
  return config
"""
PROGRAM = """
import importlib.util, pathlib
from absl import flags
for name in 'config', 'workdir', 'seeds', 'output':
  flags.DEFINE_string(name, None, 'Mine.')
from jax_dsgd import trainer
from jax_dsgd.trainer import sweeps
import configs

assert configs.MINE and not importlib.util.find_spec('experiments')
# It reads a shipped YAML file, and names a function by its path in 838597a.
own = {'algorithm.own.name': 'experiments.models:heads_of_clients'}
summary = trainer.run(trainer.load_config('dtfl:smoke', own), pathlib.Path('run'))
assert not [x for x in flags.FLAGS.flags_by_module_dict() if 'jax_dsgd' in x]
print('step', summary['step'])
"""


@pytest.fixture(scope='module')
def wheel(tmp_path_factory):
  return build.install_library(tmp_path_factory.mktemp('wheel'))


@pytest.fixture(scope='module')
def scripts(wheel, tmp_path_factory):
  """The `bin` of a new environment. It borrows our dependencies, but not our .pth files."""
  folder = tmp_path_factory.mktemp('environment')
  venv.create(folder, symlinks=True)
  pip = [sys.executable, '-m', 'pip', '--python', folder / 'bin' / 'python']
  subprocess.run(
    [*pip, 'install', '-q', '--no-deps', wheel], check=True, cwd=folder
  )
  (packages,) = folder.glob('lib/*/site-packages')
  (packages / 'dependencies.pth').write_text(sysconfig.get_path('purelib'))
  return folder / 'bin'


@pytest.fixture(autouse=True)
def _empty_folder(scripts, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.delenv('PYTHONPATH', raising=False)
  monkeypatch.setenv('PATH', str(scripts), prepend=os.pathsep)


def start(*words):
  return subprocess.Popen(
    words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
  )


def output(process, status=0):
  text = process.communicate(timeout=200)[0]
  assert process.returncode == status, text
  return text


def interrupt_and_resume(command, number):
  """Sends a signal to a long run, resumes it for 50 steps, and returns its summary."""
  words = [*command.split(), '--workdir=run']
  process = start(*words, '--config.steps=1000000')
  while not metrics.read('run'):
    assert process.poll() is None, output(process)
    time.sleep(0.1)
  process.send_signal(number)
  step = int(re.search(r'stopped at step (\d+)', output(process, 143))[1])
  before = metrics.read('run')

  output(start(*words, f'--config.steps={step + 50}'))
  assert metrics.read('run')[: len(before)] == before
  with open('run/summary.json') as file:
    summary = json.load(file)
  assert summary['step'] == step + 50
  return summary


def test_the_wheel_has_one_package(wheel):
  with zipfile.ZipFile(wheel) as archive:
    tops = {name.split('/')[0] for name in archive.namelist()}
  assert {top for top in tops if not top.endswith('.dist-info')} == {'jax_dsgd'}


def test_a_shipped_config_trains_on_the_text_and_resumes():
  command = (
    'jax-dsgd train --config=shakespeare '
    '--config.algorithm.learning_rate=0.3 --config.model.width=16'
  )
  assert (
    interrupt_and_resume(command, signal.SIGINT)['test_loss'] < 3.5
  )  # from 4.4


@pytest.mark.multihost
def test_an_own_model_and_table_train_on_two_processes_and_resume(tmp_path):
  (tmp_path / 'my_model.py').write_text(MODEL)
  (tmp_path / 'configs').mkdir()
  (tmp_path / 'configs' / 'mine.py').write_text(CONFIG)
  points = np.random.default_rng(0).normal(size=(200, 2))
  rows = (f'{a},{b},{"up" if a > b else "down"}\n' for a, b in points)
  (tmp_path / 'table.csv').write_text('a,b,side\n' + ''.join(rows))
  command = 'jax-dsgd launch --processes=2 train --config=configs/mine.py'
  assert interrupt_and_resume(command, signal.SIGTERM)['accuracy'] > 0.85


def test_the_trainer_runs_beside_the_flags_and_configs_of_a_program(tmp_path):
  (tmp_path / 'configs').mkdir()
  (tmp_path / 'configs' / '__init__.py').write_text('MINE = True')
  text = output(start('python', '-c', PROGRAM))
  assert f'step {metrics.read("run")[-1]["step"]}\n' in text


@pytest.mark.multihost
def test_two_hosts_fine_tune_a_text_resume_and_export(tmp_path):
  (tmp_path / 'my.txt').write_text('To be, or not to be.\n' * 200)
  command = (
    'jax-dsgd launch --processes=2 train --config=finetune:smoke --config.runtime=mesh '
    '--config.dataset.path=my.txt --config.model.lora_rank=2 '
    '--config.algorithm.inner.learning_rate=0.01 --workdir=run'
  ).split()
  assert 'sample: ' in output(start(*command))
  output(start(*command, '--config.steps=8'))
  first, second = metrics.read('run')
  assert second['test_loss'] < first['test_loss']
  output(start('jax-dsgd', 'export', '--workdir=run', '--out=my_model'))
  assert {'config.json', 'model.safetensors', 'tokenizer.json'} <= set(
    os.listdir('my_model')
  )


def test_the_page_on_own_methods_leads_to_a_figure(tmp_path):
  """On one device, and with few steps of a small model."""
  page = (build.ROOT / 'docs' / 'extend.md').read_text()
  method, check, config, *parts = re.findall(r'```python\n(.*?)```', page, re.S)
  (tmp_path / 'my_method.py').write_text(method)
  printed = output(
    start('python', '-c', '\n'.join(['from my_method import *', check, *parts]))
  )
  assert printed.count('passed') == 15 + 8 + 5 and 'Warning' not in printed

  (tmp_path / 'compare.py').write_text(
    re.sub(r".*variant='error_feedback'.*\n", '', config)
  )
  (command,) = re.findall(r'^jax-dsgd .*', page, re.M)
  words = [*command.split(), '--seeds=1', '--config.steps=16']
  words += ['--config.model.width=8', '--config.state_metrics=my_method:sizes']

  def sweep(*flags):
    return start(*words, *flags).communicate(timeout=900)[0]

  (tmp_path / 'my_method.py').write_text(method + parts[0])
  table = r'cost.*state_correction\n-+\n^Dense .* 1\.00 .*\n^Corrected rounds '
  assert re.search(table, printed := sweep(), re.M), printed
  assert (tmp_path / 'runs' / 'compare' / 'compare.png').exists()
  edited = method.replace('1 / period', '0.5 / period')
  (tmp_path / 'my_method.py').write_text(edited + parts[0])
  assert 'the module my_method has changed' in sweep()


def test_the_page_on_configs_leads_from_an_own_problem_to_a_table(tmp_path):
  page = (build.ROOT / 'docs' / 'your_experiment.md').read_text()
  problem, config, *_ = re.findall(r'```python\n(.*?)```', page, re.S)
  (tmp_path / 'problem.py').write_text(problem)
  (tmp_path / 'mine.py').write_text(config)
  for command in re.findall(r'^jax-dsgd .*mine.py.*', page, re.M):
    assert 'Warning' not in output(start(*command.split()))
  assert (tmp_path / 'runs/one/summary.json').exists()
  table = pd.read_csv('runs/mine/table.csv', index_col='run')
  dense, gossip = table.loc['dense'], table.loc['gossip']
  assert (
    0 < dense['test loss std'] < dense['test loss'] < gossip['test loss'] < 0.05
  )
  assert gossip['MB on a link'] < dense['MB on a link'] / 100
  assert 0 < gossip['test_error'] < 0.25
  pdf = (tmp_path / 'runs/mine/compare.pdf').read_bytes()
  assert b'MediaBox [ 0 0 234 ' in pdf and b'/Type3' not in pdf

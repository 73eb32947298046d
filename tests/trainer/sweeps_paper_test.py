"""From an edited method to a table for a paper."""

import csv
import json
import math
import sys

import numpy as np
import pytest

from jax_dsgd import checkpoint, trainer
from jax_dsgd.trainer import sweep_settings, sweeps, training
from jax_dsgd.trainer.results import metrics, report
from tests.trainer.sweeps_test import CONFIG

METHOD = """
import optax
from jax_dsgd import transforms

def method(learning_rate, *, axis_name):
  sgd = optax.sgd(learning_rate * 0.125, momentum=0.5)
  return optax.chain(transforms.mean_over(axis_name), sgd)

def sizes(state):
  return {'momentum': optax.tree.norm(optax.tree.get(state, 'trace'))}
"""
MINE = "  add(label='Mine', **{'algorithm.name': 'draft:method'})\n"


@pytest.fixture
def study(tmp_path, monkeypatch):
  """Returns a function that writes a method and a sweep, and returns its runs."""

  def write(body, factor='0.125', seeds=1, **common):
    (tmp_path / 'draft.py').write_text(METHOD.replace('0.125', factor))
    sys.modules.pop('draft', None)
    (tmp_path / 'study.py').write_text(f'{CONFIG}def sweep(add):\n{body}')
    return sweeps.settings(str(tmp_path / 'study.py'), common, seeds=seeds)

  monkeypatch.syspath_prepend(tmp_path)
  monkeypatch.setattr(sys, 'dont_write_bytecode', True)
  monkeypatch.chdir(tmp_path)
  monkeypatch.setattr(report, 'save_figure', lambda _: None)
  yield write
  sys.modules.pop('draft', None)


@pytest.fixture
def trained(monkeypatch):
  """Lists the folders in which `training.run` is called."""
  folders, run = [], training.run
  monkeypatch.setattr(
    training, 'run', lambda *x: folders.append(x[1]) or run(*x)
  )
  return folders


def table(workdir='runs'):
  with open(f'{workdir}/table.csv') as file:
    return {x['run']: x for x in csv.DictReader(file)}


def test_an_edit_is_refused_until_exactly_its_runs_are_repeated(
  study, trained, tmp_path
):
  sweeps.run(study('  add()\n' + MINE), 'runs')
  old = (tmp_path / trained[1] / 'metrics.jsonl').read_text()
  trained.clear()

  # The user edits the method, and inserts a setting at the front.
  runs = study("  add(variant='sign')\n  add()\n" + MINE, factor='2.0')
  with pytest.raises(trainer.ConfigError, match='module draft has .* --rerun'):
    sweeps.run(runs, 'runs')
  assert not trained
  sweeps.run(runs, 'runs', rerun=True)
  assert [x.split('/')[1][:9] for x in trained] == ['00_varian', '01_algori']
  (kept,) = tmp_path.glob('runs/replaced/1/*/seed=0/metrics.jsonl')
  assert kept.read_text() == old
  fresh = trainer.run(runs[2].config, 'fresh')
  assert float(table()['Mine']['test accuracy']) == fresh['accuracy']


@pytest.mark.slow
def test_one_run_resumes_with_new_code_only_on_request(study):
  (run,) = study(MINE)
  trainer.run(run.config, folder := run.folder('runs'))
  (run,) = study(MINE, factor='2.0')
  with pytest.raises(trainer.ConfigError, match='draft has changed'):
    trainer.run(run.config, folder)
  run.config.steps = 3
  with pytest.raises(trainer.ConfigError, match='--config.new_code'):
    trainer.run(run.config, folder)
  (allowed,) = study(MINE, factor='2.0', steps=3, new_code=True)
  trainer.run(allowed.config, folder)
  with pytest.raises(trainer.ConfigError, match='--rerun'):
    sweeps.run([run], 'runs')

  # A job array adds a seed, which a report must not average with the first.
  _, second = study(MINE, factor='3.0', seeds=2, steps=3)
  trainer.run(second.config, second.folder('runs'))
  with pytest.raises(trainer.ConfigError, match='different versions'):
    report.table([folder.rpartition('/')[0]])


def test_a_config_logs_scalars_of_the_state(study):
  (run,) = study(MINE, steps=1, state_metrics='draft:sizes')
  trainer.run(run.config, 'run')
  with checkpoint.Checkpoints('run/checkpoints') as x:
    traces = [read() for name, read in x.readers().items() if '/trace/' in name]
  norm = math.sqrt(sum(np.square(x).sum() for x in traces))
  assert metrics.read('run')[-1]['state_momentum'] == pytest.approx(norm, 1e-5)
  (run,) = study(MINE, state_metrics='optax.tree:zeros_like')
  with pytest.raises(trainer.ConfigError, match='dict of scalars'):
    trainer.run(run.config, 'other')


@pytest.fixture
def formula(monkeypatch, tmp_path):
  """A run ends at the loss 1 / (steps * learning rate). With `sign`, seed 1 diverges."""
  configs = []

  def train(config, folder):
    configs.append(config)
    (tmp_path / folder).mkdir(parents=True)
    if config.algorithm.name == 'signum' and config.seed == 1:
      raise FloatingPointError
    loss = 1 / (config.steps * config.algorithm.learning_rate)
    line = {'step': config.steps, 'test_loss': loss, 'test_loss_worst': loss}
    line |= {'bytes_on_link': 8, 'seconds': 1, 'compile_seconds': 0}
    summary = line | {'steps': config.steps}
    metrics.save_config(folder, config.to_dict())
    for name, content in ('metrics.jsonl', line), ('summary.json', summary):
      (tmp_path / folder / name).write_text(json.dumps(content) + '\n')
    return summary

  monkeypatch.setattr(training, 'run', train)
  return configs


def test_the_table_has_costs_diverged_seeds_and_the_users_columns(
  study, formula, tmp_path
):
  body = "  add(label='Dense')\n  add(label='Slow', **{'algorithm.learning_rate': 0.1 / 3})\n"
  body += (
    "  add(variant='sign', label='Sign', **{'algorithm.learning_rate': 0.1})\n"
  )
  runs = study(body, seeds=2, steps=64)
  sweeps.run(runs, 'runs', cost=True, columns=['cost=Cost', 'test'])
  assert sorted({x.steps for x in formula}) == [16, 32, 64]
  assert (tmp_path / 'runs/table.tex').read_text().splitlines()[1:-1] == [
    r'run & Cost & test loss \\',
    r'\hline',
    r'Dense & 1.00 & 0.1562 $\pm$ 0 \\',
    r'Slow & 3.00 & 0.4688 $\pm$ 0 \\',
    r'Sign & - & 0.1562 (1 of 2 diverged) \\',
  ]
  assert table()['Sign']['diverged'] == '1'
  assert '(1 of 2 diverged)' in report.table(
    [runs[2].folder('runs').rpartition('/')[0]]
  )

  formula.clear()
  sweeps.run(runs, 'runs')
  head = (tmp_path / 'runs/table.txt').read_text().splitlines()[0]
  assert not formula and 'fewer than Dense' in head and 'seconds' not in head
  with pytest.raises(trainer.ConfigError, match='a column must be'):
    sweeps.run(runs, 'runs', columns=['lost'])


def test_the_baseline_stretches_its_whole_schedule(study):
  rate = {
    'name': 'warmup_cosine_decay_schedule',
    'init_value': 0.0,
    'peak_value': 0.1,
  }
  rate |= {'warmup_steps': 8, 'decay_steps': 64}
  (run,) = study('  add()', steps=64, **{'algorithm.learning_rate': rate})
  short = sweep_settings.with_steps(run, 16).config.algorithm.learning_rate
  assert short.to_dict() == rate | {'warmup_steps': 2, 'decay_steps': 16}


@pytest.mark.parametrize(('factor', 'panels'), [(1.001, 1), (1.5, 2)])
def test_a_panel_that_repeats_another_is_left_out(
  study, formula, monkeypatch, tmp_path, factor, panels
):
  runs = study("  add()\n  add(**{'algorithm.learning_rate': 0.2})")
  for run in runs:
    training.run(run.config, run.folder('runs'))
  file = tmp_path / runs[0].folder('runs') / 'metrics.jsonl'
  line = json.loads(file.read_text())
  file.write_text(
    json.dumps(line | {'test_loss_worst': factor * line['test_loss']}) + '\n'
  )
  drawn = []
  monkeypatch.setattr(report.figures, 'save', lambda x, _: drawn.append(x))
  report.compare([x.folder('runs') for x in runs], 'compare.png')
  assert len(drawn[0].axes) == panels

"""Every two features of the trainer run together at least once, on a mesh or on emulated sites.

The ids are numbers, because the name of a method would put its cases into `.ci/run`.
"""

import functools
import itertools
import random
import shutil

import chex
import optax
import pytest

from jax_dsgd import trainer, transforms
from jax_dsgd.trainer import training
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.results import metrics
from tests.trainer.engines.sites_test import with_outages

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures('emulated_ray')]
ROWS = 24
OPTIMIZERS = {
  'adamw': {'learning_rate': 0.01},
  'muon_adamw': {'learning_rate': 0.01},
  'sgd': {'learning_rate': 0.05, 'momentum': 0.9},
}
OF_SITES = ('balance', 'site_weights', 'takeover', 'whole_state', 'outage')
FACTORS = {
  'method': [*base.METHODS, 'des_loc'],
  'runtime': ['ray', 'mesh'],
  'optimizer': [*OPTIMIZERS],
  'leaves': ['all', 'frozen', 'lora'],
  'accumulation': [1, 2],
  'shards': [1, 2],
  'resize': [2, 4],
} | dict.fromkeys(('non_iid', 'delay', 'state_dtype', *OF_SITES), [False, True])
# Each argument's value, and the methods that have it
ARGUMENTS = {
  'non_iid': (True, {*base.METHODS} - {'sign_momentum'}),
  'delay': (1, {'error_feedback', 'sign_momentum'}),
  'state_dtype': ('bfloat16', {'compression', 'error_feedback', 'local_steps'}),
}


def des_loc(
  optimizer, moment, *, axis_name
) -> optax.GradientTransformationExtraArgs:
  outer = optax.chain(transforms.mean_over(axis_name), optax.sgd(1.0))
  on_sync = transforms.average_state(axis_name, periods={moment: 2})
  return transforms.local_steps(optimizer, outer, 4, on_sync=on_sync)


def is_valid(row):
  fits = all(row['method'] in x for k, (_, x) in ARGUMENTS.items() if row[k])
  fits &= not (row['method'] == 'sign_momentum' and row['site_weights'])
  return fits and (row['runtime'] == 'ray' or not any(map(row.get, OF_SITES)))


def pairs_of(row):
  return set(itertools.combinations(row.items(), 2))


@functools.cache
def covering():
  """Returns rows that were chosen greedily, and the valid pairs that they miss."""
  values = itertools.product(*FACTORS.values())
  rows = [
    *filter(is_valid, (dict(zip(FACTORS, x, strict=True)) for x in values))
  ]
  missing = {pair for row in rows for pair in pairs_of(row)}
  rng = random.Random(0)
  chosen = []
  for _ in range(ROWS):
    chosen.append(
      max(rng.sample(rows, 4000), key=lambda x: len(pairs_of(x) & missing))
    )
    missing -= pairs_of(chosen[-1])
  return chosen, missing


def config_of(row, workers=3):
  """Rounds have 4 steps, so the checkpoint of step 10 is inside one."""
  optimizer = {'name': row['optimizer'], **OPTIMIZERS[row['optimizer']]}
  is_sgd = row['optimizer'] == 'sgd'
  algorithm = {'name': row['method'], 'optimizer': optimizer}
  algorithm |= {k: x for k, (x, _) in ARGUMENTS.items() if row[k]}
  if row['method'] == 'local_steps':
    algorithm['period'] = 4
  if row['method'] == 'des_loc':
    algorithm['name'] = 'tests.trainer.engines.pairwise_test:des_loc'
    algorithm['moment'] = 'trace' if is_sgd else 'mu'
  fields = {x: row[x] for x in ('runtime', 'accumulation', 'shards')} | {
    'algorithm': algorithm,
    'workers': workers,
    'steps': 20,
    'batch_size': 96,
    'log_every': 5,
    'eval_every': 20,
    'checkpoint_every': 10,
    'clip_norm': 1.0,
    'eval_batches': 2,
    'sample_tokens': 0,
    'no_decay': None,
    'dataset': {'name': 'digits'},
    'model': {'name': 'mlp', 'hidden': (64,)},
  }
  if row['leaves'] == 'frozen':
    fields['frozen'] = ('*bias',)
  if row['leaves'] == 'lora':
    optimizer['learning_rate'] *= 10 if is_sgd else 1
    fields['dataset'] = {'name': 'text', 'sequence_length': 8}
    fields['model'] = {
      'name': 'gpt2',
      'width': 16,
      'depth': 1,
      'heads': 2,
      'lora_rank': 2,
    }
  if row['runtime'] == 'ray':
    fields |= {x: row[x] for x in ('takeover', 'whole_state')}
    fields['balance'] = 4 if row['balance'] else None
    fields['site_weights'] = (
      (1, 2, 1, 1)[:workers] if row['site_weights'] else None
    )
  return trainer.load_config('finetune:smoke', fields)


def test_the_rows_cover_all_pairs():
  assert not covering()[1]


@pytest.mark.parametrize('number', range(ROWS))
def test_a_row_trains_and_resumes(number, tmp_path, monkeypatch):
  row = covering()[0][number]
  print(row)
  whole = tmp_path / 'whole'

  def train(workdir, workers=3, outages=()):
    with_outages(monkeypatch, outages, speeds=(4, 4, 1, 4)[:workers])
    summary = trainer.run(config_of(row, workers), workdir)
    assert summary.get('restarts', 0) == len(outages)  # No false alarm
    return summary['test_loss']

  def killed(name):
    workdir = shutil.copytree(whole, tmp_path / name)
    shutil.rmtree(workdir / 'checkpoints' / '20')
    (workdir / 'summary.json').unlink()
    return workdir

  loss = train(whole, outages=[(1, 2, 5)] * row['outage'])
  first, *_, last = (x['loss'] for x in metrics.read(str(whole)))
  assert last < first
  resized = train(killed('resized'), row['resize'])
  assert resized < loss + 0.3 * (first - last) + 0.01
  if row['runtime'] == 'mesh' or row['whole_state']:
    resumed = killed('resumed')
    train(resumed)
    chex.assert_trees_all_equal(*map(trainer.load_params, (whole, resumed)))
    if row['balance']:
      assert 'bit for bit' in training.check_replay(
        config_of(row), str(resumed)
      )

"""An epoch trains on every example once, whatever the history of the run."""

import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import actors, trainer
from jax_dsgd.trainer import models
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import datasets, feeds
from tests.trainer import tiny

COUNT = 96


def data():
  inputs = np.arange(COUNT, dtype=np.int32)[:, None]
  labels = inputs[:, 0] % 2
  return datasets.Dataset(
    'numbers', inputs, labels, inputs, labels, 2, 0 * labels, ('all',)
  )


def model():
  def apply(params, numbers):
    return jnp.asarray(params['visits'])[numbers] * jnp.ones((1, 2))

  return models.Model(lambda key: {'visits': jnp.zeros(COUNT)}, apply)


def loss(outputs, targets):
  return -outputs[:, 0]


def visits(folder, phases, is_switch=False, **fields):
  """Trains in phases of (workers, batch size, steps); returns how often each example was met."""
  end, found, before, workdir = 0, 0, 0, folder / 'run'
  for workers, batch, steps in phases:
    if is_switch and end:
      fields['start_from'], workdir = str(workdir), folder / f'from_{end}'
    config = tiny.config(
      workers=workers,
      batch_size=batch,
      steps=(end := end + steps),
      new_batch=batch != phases[0][1],
      dataset={'name': f'{__name__}:data'},
      model={'name': f'{__name__}:model'},
      loss=f'{__name__}:loss',
      **{'algorithm.inner': {'name': 'sgd', 'learning_rate': 1.0}} | fields,
    )
    trainer.run(config, workdir)
    after = trainer.load_params(workdir)['visits']
    found, before = found + (after - before) * batch, after
  return np.rint(found).tolist()


OWN = {'feed': {'name': 'own_parts'}}
# Each history covers one epoch.
BATCHES = [(4, 16, 2), (4, 8, 1), (4, 8, 2), (4, 20, 2)]
WORKERS = [(4, 16, 2), (3, 12, 2), (2, 8, 5)]


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('phases', 'fields'),
  [
    (WORKERS, OWN),
    (WORKERS, {}),
    (WORKERS, OWN | {'is_switch': True}),
    (BATCHES, OWN),
    (BATCHES, OWN | {'split': {'name': 'classes_per_worker', 'classes': 1}}),
    (BATCHES, {'is_switch': True}),
  ],
)
def test_every_example_is_trained_on_once(tmp_path, phases, fields):
  assert visits(tmp_path, phases, **fields) == [1] * COUNT


@pytest.mark.usefixtures('emulated_ray')
def test_so_it_is_across_other_sites(tmp_path, monkeypatch):
  # As on Ray, the sites build their learner, and do not share the driver's.
  sites = actors.Emulated.sites
  monkeypatch.setattr(
    actors.Emulated,
    'sites',
    lambda pool, source, _, *others: sites(pool, source, source(), *others),
  )
  phases = [(4, 12, 3), (3, 12, 2), (2, 12, 3)]
  assert visits(tmp_path, phases, runtime='ray', **OWN) == [1] * COUNT


def first_examples(workers, batch_size):
  one = np.arange(workers * batch_size).reshape(workers, -1)
  return feeds.Feed(lambda step, steps=1: np.stack([one] * steps))


@pytest.mark.sampled
@pytest.mark.parametrize(
  'fields',
  [
    {'feed': {'name': f'{__name__}:first_examples'}},
    OWN
    | {'cluster': {'name': 'uniform'}, 'policy': {'name': 'fastest', 'k': 2}},
  ],
)
def test_other_feeds_refuse_other_workers_and_the_run_goes_on(tmp_path, fields):
  with pytest.raises(errors.ConfigError, match='must be 4 and 16 as in'):
    visits(tmp_path, [(4, 16, 2), (2, 16, 2)], **fields)
  assert sum(visits(tmp_path, [(4, 16, 3)], **fields)) == 48


@pytest.mark.slow
def test_later_epochs_are_whole_too(tmp_path):
  assert visits(tmp_path, [*WORKERS, (3, 24, 8)], **OWN) == [3] * COUNT

"""With its defaults, every method predicts rare events about as often as dense training does."""

import functools

import numpy as np
import pytest

import jax_dsgd as dsgd
from experiments.workloads import calibration, training
from jax_dsgd.trainer.config.base import CALLS

pytestmark = pytest.mark.slow

# Each of eight workers has eight examples. The rare class is noisy, and its model is small.
SEEDS = {'Rare class': (1, 2, 3), 'Rare words': (1,)}
# The least predicted rate, over that of dense training, which is 0.95 and 0.82 of the true one
LEAST = 0.8
# In the vote, the majority overrules the one worker that has an example of the class.
EXCEPTIONS = {('sign_momentum', 'Rare class'): 0.6}


@functools.cache
def predicted_rate(name, events):
  """Returns the mean prediction over the true mean."""
  workload = calibration.workload(name, f'{events}, 8')
  method = training.dense if name == 'dense' else getattr(dsgd, name)
  run = training.trainer(workload, workload.task(''), method)
  runs = [run(workload.start, workload.steps, x) for x in SEEDS[events]]
  return np.mean([x.accuracy for x in runs])


@pytest.mark.parametrize('events', SEEDS)
@pytest.mark.parametrize('name', CALLS)
def test_a_method_predicts_rare_events_as_dense_training_does(name, events):
  least = EXCEPTIONS.get((name, events), LEAST)
  dense = predicted_rate('dense', events)
  assert least * dense < predicted_rate(name, events) < 1.2

"""For `experiments.meta.train` in a checkout: a network learns the outer step of local SGD.

Claim: meta-trained on the authors' small task, Fashion-MNIST at 8 x 8, LOpt-A and
LAgg-A have a lower training and test loss than tuned SlowMo. The gain
transfers to a wider model, but not to digits. The `_v2` weights, from three
small tasks, match SlowMo on one of them and lose on the other two. LAgg-A puts
four times as many bytes on each link as the other methods.

Results: experiments/meta/README.md, from experiments/results/learned_*.json.

Time: two CPU minutes for the default variant, and 30 for all shipped weights.
Ten CPU minutes for the results.

Command: `python -m experiments.meta.train --config=lopt_a --workdir=runs/lopt_a`,
and with `lopt_a:lagg_a` for LAgg-A. The results are from
`python -m experiments.meta.compare --config=lopt_a:results --workdir=runs/results`.
The variant `compare` needs no Fashion-MNIST, and writes only to its workdir.
"""

from __future__ import annotations

from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'lopt_a') -> ml_collections.ConfigDict:
  """Returns a config of `experiments.meta.train`, or of `experiments.meta.compare`."""
  if variant == 'compare':
    return _comparison()
  if variant == 'results':
    return _results()
  config = ml_collections.ConfigDict({
    'seed': 0,
    'workers': 8,
    'period': 4,  # local steps per round
    'displacements': 1,  # those that the network reads: 1 is their mean
    'piece': 10,  # rounds between two steps of theta
    'rounds': (20, 100),  # the shortest and the longest training
    'deviation': 0.01,  # of the perturbations of theta
    'largest_loss': 5.0,  # larger ones count as this
    'steps': 1200,
    'log_every': 20,
    'checkpoint_every': 200,
    'tasks': _mixture(digits=1, quadratics=2),
  })  # fmt: skip
  config.optimizer = _adamw(config, peak=3e-3)
  return base.select(config, _variants(config), variant)


def _adamw(config: ml_collections.ConfigDict, peak: float) -> dict[str, Any]:
  return {
    'name': 'adamw',
    'learning_rate': {
      'name': 'warmup_cosine_decay_schedule',
      'init_value': 0.0,
      'peak_value': peak,
      'warmup_steps': 50,
      'decay_steps': config.get_ref('steps'),
      'end_value': round(peak / 10, 12),
    },
  }


def _variants(config: ml_collections.ConfigDict) -> dict[str, dict[str, Any]]:
  gathered = {'displacements': config.get_ref('workers')}
  v2 = {
    'step_scale': 0.03,  # of the network's outputs; the paper has 0.001 for both
    'size_scale': 0.1,
    'start_from': '',  # trained weights or a workdir; '' for random weights
    'log_offset': 0.1,  # the meta-loss is log(1 + loss / this); 0 for the loss
    'steps': 1500,
    'log_every': 50,
    'optimizer': {**_adamw(config, peak=3e-3), 'b2': 0.99},
    'tasks': _mixture(digits=2, quadratics=1),
  }
  fashion = {
    **v2,
    'rounds': (40, 120),
    'log_offset': 0.0,
    'tasks': {'fashion': {'trainings': 4, 'datasets': 1, **_fashion((32,))}},
  }
  slower = {**_adamw(config, peak=7e-4), 'b2': 0.99}
  fine = {**fashion, 'seed': 1, 'optimizer': slower}
  return {
    'lopt_a': {},
    'lagg_a': gathered,
    'lopt_a_v2': v2,
    'lagg_a_v2': {**v2, **gathered, 'start_from': 'lopt_a_v2', 'steps': 400},
    'warm_up': {
      **v2,
      'log_offset': 0.0,
      'steps': 3000,
      'tasks': _mixture(digits=1, quadratics=2),
    },
    'warm_up_fashion': {**fashion, 'start_from': 'runs/warm_up', 'steps': 2000},
    'lopt_a_fashion': {
      **fine,
      'start_from': 'runs/warm_up_fashion',
      'steps': 1200,
    },
    'lagg_a_fashion': {
      **fine,
      **gathered,
      'start_from': 'lopt_a_fashion',
      'seed': 2,
      'steps': 700,
    },
    'images_and_text': {
      'tasks': {
        'clothes': {'trainings': 2, 'datasets': 1, **_clothes(_MLP)},
        'convolutions': {'trainings': 2, 'datasets': 1, **_clothes(_CNN)},
        'characters': {'trainings': 2, 'datasets': 1, **_characters()},
      }
    },
    # A few steps of small tasks, for the tests.
    'smoke': {
      'workers': 2,
      'period': 1,
      'piece': 1,
      'rounds': (2, 6),
      'steps': 4,
      'log_every': 2,
      'checkpoint_every': 2,
      'optimizer': {'name': 'adam', 'learning_rate': 1e-3},
      'tasks': {'quadratics': {'trainings': 8, 'datasets': 2, **_quadratics()}},
    },
  }


def _comparison() -> ml_collections.ConfigDict:
  """Tuples are the first values to try, see `experiments.meta.tuning.search`."""
  return ml_collections.ConfigDict({
    'workers': 8,
    'period': 4,
    'rounds': 50,
    'seeds': 5,
    'tuning_seeds': 3,
    'tasks': {
      'teacher': _teacher(),
      'digits': _digits(hidden=(32,)),
      'deeper': _digits(hidden=(32, 32)),
      'quadratics': _quadratics(),
    },
    'methods': {
      'local SGD': {
        'name': 'local_sgd',
        'learning_rate': (0.125, 0.25, 0.5, 1.0, 2.0),
      },
      'SlowMo': {
        'name': 'slow_mo',
        'learning_rate': (0.25, 0.5, 1.0),
        'slow_momentum': (0.6, 0.8, 0.9),
        'slow_rate': (1.0, 2.0, 4.0),
      },
      'DiLoCo': {
        'name': 'diloco',
        'inner': {'name': 'adamw', 'learning_rate': (0.01, 0.02, 0.04)},
        'outer_rate': (0.5, 1.0, 2.0),
        'outer_momentum': (0.6, 0.8, 0.9),
      },
      'FedAdam': {
        'name': 'fed_opt',
        'learning_rate': (0.25, 0.5, 1.0),
        'outer': {
          'name': 'adam',
          'learning_rate': (0.02, 0.04, 0.08),
          'b1': (0.8, 0.9),
          'b2': 0.99,
          'eps': 1e-3,
        },
      },
      'LOpt-A': _learned('lopt_a'),
      'LAgg-A': _learned('lagg_a'),
    },
  })  # fmt: skip


def _results() -> ml_collections.ConfigDict:
  """The tables of experiments/meta/README.md: all shipped weights, and Fashion-MNIST too."""
  settings = _comparison().to_dict()
  baselines = ('local SGD', 'SlowMo', 'FedAdam', 'DiLoCo')
  methods = {name: settings['methods'][name] for name in baselines}
  for suffix in ('_fashion', '_v2', ''):
    for method in ('lopt_a', 'lagg_a'):
      methods[method + suffix] = _learned(method + suffix)
  longer = {'rounds': 100, 'tuning_seeds': 2}
  tasks = {
    'fashion': {**_fashion((32,)), **longer, 'skip': ('DiLoCo',)},
    'wider': {**_fashion((64,)), **longer, 'skip': ('FedAdam', 'DiLoCo')},
    **settings['tasks'],
  }
  return ml_collections.ConfigDict({
    **settings,
    'tasks': tasks,
    'methods': methods,
    'record': 'learned',  # the prefix of the files in experiments/results
    'rows': tuple(methods),
    'columns': tuple(tasks),
  })  # fmt: skip


def _learned(theta: str) -> dict[str, Any]:
  name = 'lopt_a' if theta.startswith('lopt_a') else 'lagg_a'
  return {'name': name, 'learning_rate': 0.5, 'theta': theta}


# Kinds of tasks

_MLP = {'name': 'mlp', 'hidden': (32,)}
_CNN = {'name': 'cnn', 'channels': (4, 8), 'hidden': 16}


def _mixture(digits: int, quadratics: int) -> dict[str, Any]:
  """Pairs of trainings that run at the same time, and on how many data sets."""
  return {
    'teacher': {'trainings': 5, 'datasets': 64, **_teacher()},
    'digits': {'trainings': digits, 'datasets': 1, **_digits(hidden=(32,))},
    'quadratics': {'trainings': quadratics, 'datasets': 64, **_quadratics()},
  }


def _teacher() -> dict[str, Any]:
  return {
    'dataset': {'name': 'teacher'},
    'model': {'name': 'mlp', 'hidden': (32,)},
    'learning_rate': 0.5,
    'batch_size': 16,
  }


def _fashion(hidden: tuple[int, ...]) -> dict[str, Any]:
  """With 32 hidden units, the authors' small task."""
  name = 'experiments.meta.tasks:small_fashion_mnist'
  return {
    'dataset': {'name': name, 'directory': ''},
    'model': {'name': 'mlp', 'hidden': hidden},
    'learning_rate': 0.5,
    'batch_size': 128,
  }


def _digits(hidden: tuple[int, ...]) -> dict[str, Any]:
  return {
    'dataset': {'name': 'digits'},
    'model': {'name': 'mlp', 'hidden': hidden},
    'learning_rate': 0.5,
    'batch_size': 16,
  }


def _quadratics() -> dict[str, Any]:
  dataset = {
    'name': 'quadratics',
    'clients': 1,
    'dimension': 16,
    'examples': 256,
    'heterogeneity': 0.0,
  }
  return {
    'dataset': dataset,
    'model': {'name': 'linear'},
    'learning_rate': 0.5,
    'batch_size': 16,
  }


def _clothes(model: dict[str, Any]) -> dict[str, Any]:
  return {
    'dataset': {'name': 'fashion_mnist', 'directory': ''},
    'model': model,
    'learning_rate': 0.1,
    'batch_size': 16,
  }


def _characters() -> dict[str, Any]:
  """The next character of a text, from the eight before it."""
  dataset = {
    'name': 'shakespeare',
    'sequence_length': 8,
    'roles': 8,
    'next_only': True,
  }
  return {
    'dataset': dataset,
    'model': {'name': 'mlp', 'hidden': (32,), 'embedding': 8},
    'learning_rate': 0.1,
    'batch_size': 16,
  }

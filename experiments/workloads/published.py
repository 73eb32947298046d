"""Runs a published recipe at its authors' settings, dense and with the methods.

No default may be tuned on these. The same command resumes.
"""

from __future__ import annotations

import argparse
import functools
import pathlib
import sys
import tempfile
from typing import Any

from experiments import programs, records, tables
from experiments.records import Column
from experiments.workloads import board
from jax_dsgd import trainer
from jax_dsgd._internal import checks
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base

SEEDS = (0, 1, 2)  # of dense training. The methods take the first.
_METHODS = ('quantized_all_reduce', 'error_feedback', 'local_steps')
# The rows of each recipe, with their workers. One worker computes dense training soonest.
RECIPES = {
  'nanogpt': {'dense': 1, **dict.fromkeys(_METHODS, 4)},
  'distilgpt2': {'dense': 1, **dict.fromkeys(_METHODS, 2)},
}


def nanogpt_config(path: str) -> Any:
  """Returns nanoGPT's recipe for a CPU."""
  config = base.get_base()
  config.update(
    workers=1,
    clip_norm=1.0,
    no_decay='*scale',
    batch_size=12,
    **base.rounds(2000, every=2000, period=1),
  )
  config.dataset = {
    'name': 'text',
    'path': path,
    'tokenizer': 'characters',
    'sequence_length': 64,
    'stride': 1,
  }
  config.model = {
    'name': 'gpt2',
    'width': 128,
    'depth': 4,
    'heads': 4,
    'bias': False,
  }
  schedule = {
    'name': 'warmup_cosine_decay_schedule',
    'init_value': 1e-5,
    'peak_value': 1e-3,
    'warmup_steps': 100,
    'decay_steps': 2000,
    'end_value': 1e-4,
  }
  config.algorithm = {
    'name': 'data_parallel',
    'inner': {
      'name': 'adamw',
      'learning_rate': schedule,
      'b2': 0.99,
      'weight_decay': 0.1,
    },
  }
  return config


def _fine_tuning(data: pathlib.Path) -> Any:
  """Returns a run with the defaults of Hugging Face's `Trainer`, but for its batch and length."""
  config: Any = trainer.load_config('finetune:allreduce')
  config.update(steps=48, batch_size=4, eval_batches=16, sample_tokens=0)
  config.dataset = config.dataset.to_dict() | {
    'path': str(data / 'wikitext2_test.txt.gz'),
    'test_path': str(data / 'wikitext2_valid.txt.gz'),
  }
  schedule = {'name': 'linear_schedule', 'init_value': 5e-5, 'end_value': 0.0}
  adamw = {'name': 'adamw', 'weight_decay': 0.0}
  adamw['learning_rate'] = schedule | {'transition_steps': config.steps}
  config.algorithm = {'name': 'data_parallel', 'inner': adamw}
  return config


def _config(recipe: str, entry: str, data: pathlib.Path) -> Any:
  if recipe == 'nanogpt':
    config = nanogpt_config(str(data / 'tinyshakespeare.txt'))
  else:
    config = _fine_tuning(data)
  config.update(workers=RECIPES[recipe][entry], log_every=config.steps // 2)
  if entry != 'dense':
    optimizer = config.algorithm.inner.to_dict()
    config.algorithm = {'name': entry, 'optimizer': optimizer}
  return config


def loss(
  recipe: str, entry: str, data: pathlib.Path, seed: int = SEEDS[0]
) -> float:
  """Returns the validation loss of one run."""
  config = _config(recipe, entry, data)
  config.seed = seed
  with tempfile.TemporaryDirectory() as workdir:
    return trainer.run(config, workdir)['test_loss']


def _row(recipe: str, data: pathlib.Path, entry: str) -> list[Any]:
  if entry == 'dense':
    return [[loss(recipe, entry, data, x) for x in SEEDS], None]
  (dense, *_), _ = board.stored(f'workloads-{recipe}', records.FOLDER)['dense']
  own = loss(recipe, entry, data)
  return [own, own - dense]


def program(recipe: str, entry: str) -> str:
  """Returns the hash of a call, which needs neither the data nor the model."""
  if entry == 'dense':
    return ''
  config = _config(recipe, entry, pathlib.Path())
  config.dataset = {'name': 'shakespeare', 'sequence_length': 8, 'roles': 8}
  config.model = {'name': 'gpt2', 'width': 32, 'depth': 1, 'heads': 2}
  built = build.experiment(config)
  return programs.of_steps(built.tx, built.workers.count, built.shapes)


def main() -> None:
  """Measures the missing and stale rows."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('recipe', choices=list(RECIPES))
  parser.add_argument('data', type=pathlib.Path, help='the folder of the texts')
  parser.add_argument('rows', nargs='*', help='by default all')
  args = parser.parse_args()
  entries = list(RECIPES[args.recipe])
  try:
    for entry in args.rows:
      checks.choice('a row', entry, entries)
    board.run_rows(
      f'workloads-{args.recipe}',
      {x: program(args.recipe, x) for x in entries},
      functools.partial(_row, args.recipe, args.data),
      only=['dense', *(args.rows or entries)],
      command=f'python -m experiments.workloads.published {args.recipe} DATA',
      seeds=SEEDS,
      note='In nats. The methods have only the first seed, and are compared with it.',
      columns=[
        Column('Method'),
        Column('Validation loss', '', '.3f'),
        Column('Above dense', '', '+.3f'),
      ],
    )
  except (ValueError, OSError) as error:
    sys.exit(f'published: {error}')
  tables.main([str(tables.WORKLOADS)])


if __name__ == '__main__':
  main()

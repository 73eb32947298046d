"""Trains a ResNet on MNIST for one epoch, with the settings of He et al. and no tuning.

The same command resumes.
"""

from __future__ import annotations

import argparse
import pathlib
import sys
import time
from collections.abc import Sequence

import optax

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.records import Column
from experiments.workloads import board, suite, tasks, training
from jax_dsgd.trainer.config.base import CALLS

NAME = 'workloads-resnet'
SEED = 1
WORKLOAD = suite.Workload(
  'ResNet-10 on MNIST; SGD with momentum and an L2 penalty',
  tasks.full_images,
  lambda rate: optax.chain(
    optax.add_decayed_weights(1e-4), optax.sgd(rate, momentum=0.9)
  ),
  start=0.1,
  steps=469,
  shape=suite.two_drops,
)


def power_sgd(
  optimizer: optax.GradientTransformation, *, axis_name: str
) -> optax.GradientTransformation:
  """Averages gradients of rank 2, which is the choice of PowerSGD's paper for ResNets."""
  mean = dsgd.transforms.low_rank_mean(
    2, axis_name=axis_name, memory=dsgd.memories.residual()
  )
  return optax.chain(mean, optimizer)


ENTRIES = {
  'dense': training.dense,
  **{name: getattr(dsgd, name) for name in CALLS},
  'PowerSGD, rank 2': power_sgd,
}


def program(name: str) -> str:
  """Returns the hash of an entry; '' unless it is a call of the front door."""
  return training.program(WORKLOAD, ENTRIES[name]) if name in CALLS else ''


def run(
  names: Sequence[str], mnist: str, folder: pathlib.Path = records.FOLDER
) -> None:
  """Does the missing and stale runs of these entries, after that of dense training."""
  data = board.stored(NAME, folder)
  for name in ('dense', *names):
    today, start = program(name), time.process_time()
    if programs.is_done(NAME, folder, name, today):
      continue
    train = training.trainer(WORKLOAD, WORKLOAD.task(mnist), ENTRIES[name])
    data[name] = train(WORKLOAD.start, WORKLOAD.steps, SEED)
    runs = {x: training.Result(*data[x]) for x in ENTRIES if x in data}
    dense_bytes = runs['dense'].link_bytes
    records.write(
      NAME,
      folder=folder,
      command='python -m experiments.workloads.resnet MNIST',
      kind='measured',
      seeds=[SEED],
      columns=[
        Column('Method'),
        Column('Test loss', '', '.3f'),
        Column('Test accuracy', '%', '.1f', 100),
        Column('Times fewer bytes', '', '.0f'),
      ],
      rows=[
        [entry, x.loss, x.accuracy, dense_bytes / x.link_bytes]
        for entry, x in runs.items()
      ],
      data=data,
      programs=programs.stamped(NAME, folder, name, today, start),
    )


def main(argv: Sequence[str] | None = None) -> None:
  """Runs the command."""
  parser = argparse.ArgumentParser(
    prog='python -m experiments.workloads.resnet', description=__doc__
  )
  parser.add_argument('mnist', help="the folder of MNIST's four IDX files")
  try:
    run(list(ENTRIES), parser.parse_args(argv).mnist)
  except (ValueError, FileNotFoundError) as error:
    sys.exit(f'resnet: {error}')
  except KeyboardInterrupt:
    sys.exit('resnet: interrupted; the same command resumes')
  tables.main([str(tables.WORKLOADS)])
  print(tables.markdown(records.read(NAME)))


if __name__ == '__main__':
  main()

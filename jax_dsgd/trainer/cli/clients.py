"""Who holds which labels, and how good the model is for each client.

`jax-dsgd clients WORKDIR...` reads finished runs. For each it
prints the accuracy of the averaged model for the worst, the median and the best
client, and writes `clients.png` into its folder.

A client is judged by the labels that it has: its accuracy is that of each label
on the test set, weighted by the client's shares of the labels.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from absl import logging
from matplotlib.figure import Figure

from jax_dsgd._internal import paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import tasks
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors, loading
from jax_dsgd.trainer.data import batches, splits
from jax_dsgd.trainer.results import figures, metrics, report, weights
from jax_dsgd.trainer.tasks.task import Task

_BATCH_SIZE = 256


def label_counts(parts: Sequence[np.ndarray], labels: np.ndarray) -> np.ndarray:
  """Returns how many examples of each label each client has, [clients, labels].

  Args:
    parts: the examples of each client.
    labels: the label of each training example, from 0.

  >>> label_counts([np.array([0, 1]), np.array([2])], np.array([1, 1, 0])).tolist()
  [[0, 2], [1, 0]]
  """
  size = int(labels.max()) + 1
  return np.stack([np.bincount(labels[part], minlength=size) for part in parts])


def label_accuracy(
  task: Task, params: PyTree, batch_stats: PyTree
) -> np.ndarray:
  """Returns the accuracy of one model on the test examples of each label; nan without any.

  Args:
    task: a task whose targets are one label per example.
    params: the model.
    batch_stats: its statistics of batch normalization.
  """
  evaluate = jax.jit(task.evaluate)
  correct = np.zeros(task.data.outputs)
  count = np.zeros(task.data.outputs)
  for label in np.unique(task.data.test_targets):
    chosen = task.data.test_targets == label
    for batch in batches.evaluation_batches(
      task.data.test_inputs[chosen],
      task.data.test_targets[chosen],
      _BATCH_SIZE,
    ):
      sums = evaluate(params, tuple(map(jnp.asarray, batch)), batch_stats)
      correct[label] += sums['correct']
      count[label] += sums['count']
  return np.where(count > 0, correct / np.maximum(count, 1), np.nan)


def client_accuracy(counts: np.ndarray, by_label: np.ndarray) -> np.ndarray:
  """Returns the accuracy for each client, [clients], on labels that the test set has.

  >>> client_accuracy(np.array([[1, 3], [2, 0]]), np.array([1.0, 0.5])).tolist()
  [0.625, 1.0]
  """
  known = np.isfinite(by_label)
  return counts[:, known] @ by_label[known] / counts[:, known].sum(axis=1)


def figure(counts: np.ndarray, accuracy: np.ndarray) -> Figure:
  """Draws one dot per client and label, as large as its number of examples.

  Args:
    counts: [clients, labels].
    accuracy: [clients], written below the clients.
  """
  clients, labels = counts.shape
  canvas = Figure(
    figsize=(2 + 0.5 * clients, 2 + 0.25 * labels),
    layout='constrained',
    dpi=120,
  )
  axes = canvas.subplots()
  client, label = np.nonzero(counts)
  area = 160 * counts[client, label] / counts.max()
  axes.scatter(client, label, s=area, color='#0072B2')
  axes.set(
    xlabel='client, and the accuracy of the model for it',
    ylabel='label',
    xlim=(-0.6, clients - 0.4),
    ylim=(-0.6, labels - 0.4),
  )
  names = [f'{k}\n{100 * x:.0f} %' for k, x in enumerate(accuracy)]
  axes.set_xticks(range(clients), names)
  return canvas


def describe(workdir: str) -> dict[str, str]:
  """Writes the figure of a finished run, and returns its row of the table.

  Raises:
    errors.ConfigError: a folder without a finished run, or targets that are not
      one label per example.
  """
  config = loading.load_config(os.path.join(workdir, metrics.CONFIG))
  settings = config.to_dict()
  task = tasks.task(settings, clients=settings['clients'])
  parts = tasks.construct(settings, 'split', dataset=task.data)
  with errors.config_errors(workdir):
    labels = splits.labels_of('clients', task.data, task.data.targets)

  # The averaged model at the last step.
  assert task.model is not None
  with errors.config_errors(workdir):
    saved = weights.of_run(workdir)
    params = weights.into(
      jax.eval_shape(task.model.init, jax.random.key(0)), saved
    )
    stats = weights.into({'batch_stats': task.init_stats()}, saved)
  by_label = label_accuracy(task, params, stats['batch_stats'])

  counts = label_counts(parts, labels)
  accuracy = client_accuracy(counts, by_label)
  output = os.path.join(workdir, 'clients.png')
  with errors.config_errors():
    figures.save(figure(counts, accuracy), output)
  return {
    'run': str(paths.of(workdir)),
    'worst client': f'{100 * accuracy.min():.1f} %',
    'median': f'{100 * np.median(accuracy):.1f} %',
    'best': f'{100 * accuracy.max():.1f} %',
  }


def main(argv: Sequence[str]) -> None:
  """Prints one row for each workdir on the command line."""
  command.log_from(logging.WARNING)
  if len(argv) < 2:
    raise errors.ConfigError('the command must name the workdirs')
  print(report.align([describe(workdir) for workdir in argv[1:]]))


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run_plain(main)

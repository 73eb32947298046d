"""The accuracy for each client, and the figure of who holds which labels."""

import numpy as np
import pytest

from jax_dsgd.trainer import training
from jax_dsgd.trainer.cli import clients
from jax_dsgd.trainer.config import base, errors


@pytest.mark.slow
def test_clients_are_judged_by_the_labels_that_they_have(tmp_path):
  """Two clients with five digits each: the mean over them is the accuracy on the test set."""
  config = base.get_base()
  config.update(workers=2, batch_size=32, steps=4, log_every=4)
  config.split = {'name': 'classes_per_worker', 'classes': 5}
  config.model = {'name': 'linear'}
  workdir = str(tmp_path)
  summary = training.run(config, workdir)

  row = clients.describe(workdir)
  worst, median, best = (
    float(row[name].split()[0]) / 100
    for name in ('worst client', 'median', 'best')
  )
  assert worst <= median <= best
  assert (worst + best) / 2 == pytest.approx(summary['accuracy'], abs=0.01)
  assert (tmp_path / 'clients.png').stat().st_size > 5000


def test_labels_without_test_examples_do_not_count():
  counts = np.array([[1, 3, 4], [2, 0, 0]])
  accuracy = clients.client_accuracy(counts, np.array([1.0, 0.5, np.nan]))
  assert accuracy.tolist() == [0.625, 1.0]


def test_figure_has_a_dot_per_client_and_label():
  counts = np.array([[1, 3], [2, 0]])
  (axes,) = clients.figure(counts, np.array([0.5, 1.0])).axes
  places = np.asarray(axes.collections[0].get_offsets())
  assert places.tolist() == [[0, 0], [0, 1], [1, 0]]
  assert axes.get_xticklabels()[0].get_text() == '0\n50 %'


def test_a_folder_without_a_run_is_refused(tmp_path):
  with pytest.raises(errors.ConfigError, match='config.json'):
    clients.describe(str(tmp_path))

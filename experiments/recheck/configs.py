"""The cells of the configs' sweeps: the first seed of one setting."""

from __future__ import annotations

import functools
import shlex
import subprocess
import sys
from pathlib import Path

from experiments import records, summaries
from experiments.recheck import cells
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.results import runs

_LOSS, _ACCURACY = 'test loss', 'test accuracy'
# The row and the column of each config
_CELLS = {
  'adds': ('adds', _ACCURACY),
  'adds_label_skew': ('adds', _ACCURACY),
  'async_local_sgd': ('delayed_dylu_grace', _LOSS),
  'billion': ('compressed', _LOSS),
  'block_cyclic': ('mc_psgd', _ACCURACY),
  'compose': ('by_group', _LOSS),
  'digits': ('ef_sign', _ACCURACY),
  'dlrm': ('four_groups', 'normalized entropy'),
  'dtfl': ('dtfl', _ACCURACY),
  'failures': ('first_with_grace', _LOSS),
  'families': ('vote', _LOSS),
  'fashion': ('local_sgd', _ACCURACY),
  'fed_avg': ('fed_avg_1', _LOSS),
  'finetune': ('lora', _LOSS),
  'gossip': ('choco', _ACCURACY),
  'large_batch': ('growing', _ACCURACY),
  'local_updates': ('diloco', _LOSS),
  'low_communication': ('local_signs', _LOSS),
  'methods': ('local_steps', _LOSS),
  'pipeline': ('changes_4', _LOSS),
  'pipeline_finetune': ('changes_4', _LOSS),
  'pretrain': ('streaming', _LOSS),
  'quadratics': ('choco', 'averaged model'),
  'shakespeare': ('powersgd', _LOSS),
  'sharded': ('diloco', _LOSS),
  'stragglers': ('psp', _LOSS),
}
_FASHION_MNIST = Path('/usr/share/datasets/fashion-mnist')
_NOISE = 0.01  # of a test loss between CPUs, for tables of one seed


def _train(name: str, stored: records.Record, folder: Path) -> float:
  """Returns the cell of a config, from a run of its row."""
  row, column = _CELLS[name]
  summary = summaries.SUMMARIES[name]
  path = str(records.ROOT / 'configs' / f'{name}.py')
  setting = sweeps.settings(path)[[x[0] for x in stored.rows].index(row)]
  if 'fashion_mnist' in str(setting.config.to_dict().get('dataset')):
    cells.require(_FASHION_MNIST.exists(), "Debian's dataset-fashion-mnist")
  train = sys.executable, '-m', 'jax_dsgd.trainer', 'train'
  command = shlex.split(setting.command(path, str(folder), train))
  subprocess.run([*command, *summary.flags], cwd=records.ROOT, check=True)

  (run,) = runs.load([setting.folder(str(folder))])
  if seconds := stored.curves.get(row, {}).get(summaries.SECONDS):
    run = summaries.until(run, 1.001 * seconds[-1])
  (measure,) = (x for x in summary.measures if x.column.title == column)
  values = measure.values(run, run)
  assert values is not None  # Only a target can be missed.
  return values[0]


for _name, _cell in _CELLS.items():
  _within = _NOISE if summaries.SUMMARIES[_name].seeds == 1 else 0
  cells.cell(_name, *_cell, within=_within)(functools.partial(_train, _name))

"""Records `undone.tar.xz`, in a checkout of 0bd8b73 or 0719e36; see `record.py`."""

import contextlib
import json
import pathlib
import shutil
import sys
import tarfile
import tempfile

import jax
import matplotlib
import undone_runs

import jax_dsgd
from jax_dsgd import trainer
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.results import report


def write(checkout, release):
  trainer.run(undone_runs.config('dylu'), 'dylu')
  sweeps.run(undone_runs.sweep(), 'sweep')
  # As if the release had been installed in a folder that is gone.
  for file in pathlib.Path().rglob('config.json'):
    file.write_text(file.read_text().replace(str(checkout), '/uninstalled'))
  if release == '0719e36':
    return
  for name in undone_runs.RUNS:
    trainer.run(undone_runs.config(name), name)
  report.compare(['sam'], 'compare.png')
  rows = undone_runs.elastic_rows()
  pathlib.Path('elastic.json').write_text(json.dumps(rows))
  shutil.copy(checkout / 'experiments/results/leaderboard.json', '.')


def without_events_and_owner(member):
  if 'tfevents' in member.name:
    return None
  return member.replace(uid=0, gid=0, uname='', gname='', deep=False)


if __name__ == '__main__':
  checkout = pathlib.Path.cwd()
  if pathlib.Path(jax_dsgd.__file__).parents[1] != checkout:
    sys.exit(f'jax_dsgd must be of this checkout, got {jax_dsgd.__file__}')
  jax.config.update('jax_num_cpu_devices', 8)
  matplotlib.rcParams['savefig.dpi'] = 20
  output = pathlib.Path(sys.argv[1])
  with tempfile.TemporaryDirectory() as folder:
    with contextlib.chdir(folder):
      write(checkout, output.name)
    with tarfile.open(output / 'undone.tar.xz', 'w:xz') as archive:
      archive.add(folder, '.', filter=without_events_and_owner)

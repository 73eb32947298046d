"""Sweeps in buckets and on mounts, with names that look like mathematics."""

import os

import pytest

from jax_dsgd import simulation
from jax_dsgd._internal import paths
from jax_dsgd.trainer import sweeps
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.results import metrics

NAME = 'price_$5_to_$10.csv'


@pytest.mark.slow
@pytest.mark.parametrize('storage', ['bucket', 'fuse'])
def test_a_sweep_writes_everything_and_resumes(
  storage, request, tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  root = paths.of(request.getfixturevalue(storage)) / 'sweep'
  config = base.get_base()
  config.update(workers=2, steps=4, log_every=2, checkpoint_every=2)
  config.update(
    model={'name': 'linear'},
    cluster={'name': 'uniform'},
    policy={'name': 'bulk'},
  )
  setting = sweeps.Setting(f'00_{NAME}/seed=0', None, {}, config)
  workdir = root / setting.name
  sweeps.run([setting], str(root))
  first = metrics.read(workdir)
  config.steps = 6
  sweeps.run([setting], str(root))

  *earlier, last = metrics.read(workdir)
  assert earlier == first and last['step'] == 6
  assert NAME in (root / 'table.txt').read_text()
  assert (root / 'compare.png').read_bytes().startswith(b'\x89PNG')
  assert len(simulation.RoundTrace.load(workdir / 'trace.npz').seconds) == 6
  assert any('tfevents' in name for name in paths.entries(workdir))
  assert not os.listdir()


@pytest.mark.parametrize('storage', ['bucket', 'fuse'])
def test_lines_are_visible_before_the_run_ends(storage, request):
  workdir = request.getfixturevalue(storage)
  with metrics.Writer(workdir, start=0, steps=9, title='') as writer:
    for step in (1, 2):
      writer.write(step, {'loss': 1.0, 'bytes_on_link': 0.0})
    writer.flush()
    assert [line['step'] for line in metrics.read(workdir)] == [1, 2]

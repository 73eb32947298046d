"""Memory and the delay after a signal do not depend on `log_every`."""

import itertools
import signal

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.engines import pacing, spmd
from jax_dsgd.trainer.results import metrics


def rarely_logged(**fields):
  config = base.get_base()
  config.update(
    log_every=20_000, eval_every=20_000, checkpoint_every=20_000, **fields
  )
  config.model.name = 'linear'
  return config


def test_a_call_holds_no_more_batches_than_the_run_or_64_mib():
  assert pacing.capacity(build.experiment(rarely_logged(steps=4))) == 4
  large = build.experiment(rarely_logged(steps=10**6, batch_size=1024))
  assert pacing.capacity(large) == 2**26 // (1024 * 65 * 4)


@pytest.mark.slow
def test_a_signal_stops_between_log_steps_and_changes_no_result(
  tmp_path, monkeypatch, clock
):
  config = rarely_logged(steps=100)
  whole = trainer.run(config, tmp_path / 'whole')
  make = spmd.program
  counts = []

  def program(*args, **kwargs):
    made = make(*args, **kwargs)

    def advance(rows, batches, count):
      counts.append(count)
      if len(counts) == 3:
        signal.raise_signal(signal.SIGTERM)
      return made.advance(rows, batches, count)

    return made._replace(advance=advance)

  monkeypatch.setattr(spmd, 'program', program)
  clock(
    pacing, itertools.chain([0.25], itertools.repeat(1.0))
  )  # 4 steps per second
  with pytest.raises(trainer.StoppedError, match='at step 9;'):
    trainer.run(config, tmp_path / 'cut')
  assert counts == [1, 4, 4]
  assert (
    trainer.run(config, tmp_path / 'cut')['test_loss'] == whole['test_loss']
  )
  first, second = (x['loss'] for x in metrics.read(tmp_path / 'cut'))
  assert 0.09 * first + 0.91 * second == pytest.approx(whole['loss'])

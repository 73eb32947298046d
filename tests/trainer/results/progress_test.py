import io
import sys
import types

import jax
import pytest

from jax_dsgd.trainer.results import metrics, progress


class Terminal(io.StringIO):
  def isatty(self):
    return True


class Notebook(io.StringIO):
  __module__ = 'ipykernel.iostream'


def output_of_sweep(kind, folder, monkeypatch):
  """Resumes a sweep of four runs after the first; the third diverges."""
  stream = kind()
  # Two streams that write to one screen
  stdout = types.SimpleNamespace(write=stream.write, flush=stream.flush)
  monkeypatch.setattr(sys, 'stdout', stdout)
  monkeypatch.setattr(sys, 'stderr', stream)
  with progress.sweep(4, done=1) as sweep:
    for name in 'bcd':
      sweep.begin(name)
      with metrics.Writer(
        str(folder), start=0, steps=2, title='title'
      ) as writer:
        for step in (1, 2):
          writer.write(step, {'loss': 1.0, 'bytes_on_link': 0.0})
      sweep.end('nan' if name == 'c' else 'fine', failed=name == 'c')
    print('of the user')
  assert sys.stdout is stdout and sys.stderr is stream
  return stream.getvalue()


@pytest.mark.parametrize('kind', [Terminal, Notebook])
def test_a_sweep_has_one_bar_with_failures_above_it(
  kind, tmp_path, monkeypatch
):
  output = output_of_sweep(kind, tmp_path, monkeypatch)
  assert ' 25%|' in output and ' 75%|' in output and '[4/4] d' in output
  assert 'step/s' not in output
  left_on_screen = [line.rpartition('\r')[2] for line in output.split('\n')]
  assert left_on_screen == [
    '1 of 4 runs finished earlier',
    '[3/4] c: nan',
    'of the user',
    '',
  ]


def test_the_further_runs_of_a_baseline_leave_the_bar_full(monkeypatch):
  monkeypatch.setattr(sys, 'stderr', stream := Terminal())
  with progress.sweep(1, done=0) as sweep:
    sweep.end('fine')
    sweep.advance(0.5, loss=1.0)
    sweep.begin('shorter')
    assert stream.getvalue().rpartition('\r')[2].startswith('100%|')


def test_a_log_has_one_line_per_run(tmp_path, monkeypatch):
  assert output_of_sweep(io.StringIO, tmp_path, monkeypatch).split('\n')[
    1:4
  ] == [
    '[2/4] b: fine',
    '[3/4] c: nan',
    '[4/4] d: fine',
  ]
  progress.note('after the sweep')
  assert sys.stderr.getvalue().endswith('after the sweep\n')


@pytest.mark.parametrize('kind', [Terminal, io.StringIO])
def test_other_processes_show_nothing(kind, tmp_path, monkeypatch):
  monkeypatch.setattr(jax, 'process_index', lambda: 1)
  assert output_of_sweep(kind, tmp_path, monkeypatch) == 'of the user\n'


def test_a_terminal_of_80_columns_shows_what_operators_watch(
  tmp_path, monkeypatch
):
  monkeypatch.setattr(sys, 'stderr', stream := Terminal())
  line = {'loss': 2.345, 'bytes_on_link': 0.0, 'learning_rate': 0.000375}
  with metrics.Writer(str(tmp_path), start=0, steps=40000, title='') as writer:
    writer.write(30000, line | {'tokens_per_second': 1.1e6})
    writer._progress._bar.ncols = 80
    writer._progress._bar.refresh()
    shown = stream.getvalue().rpartition('\r')[2]
  assert 'left, loss 2.345  lr 0.000375  1,100,000 tokens/s' in shown


def test_a_long_time_is_in_hours_and_minutes():
  shown = [metrics._duration(x) for x in (199682, 3599, 42.3)]
  assert shown == ['55 h 28 min', '1 h 0 min', '42 s']

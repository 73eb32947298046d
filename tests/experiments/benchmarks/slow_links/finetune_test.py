"""The driver of the fine-tuning benchmark, on scripted hosts."""

from experiments.benchmarks.slow_links import finetune, network
from experiments.benchmarks.slow_links.network import LIBRARY, TORCH

SETTINGS = finetune.Settings('', 8, 12, learning_rates=[1, 2, 0.5])
MBIT = {'all-reduce': 2000, 'float16': 1000, 'PowerSGD': 0, 'local 4 bits': 100}
PROGRESS = {
  'all-reduce': 1,
  'float16': 1,
  'PowerSGD': 0.25,
  'local 4 bits': 0.875,
}


def measure(run):
  """A step takes 1 s, or 2 s in PyTorch, and the time of its bits; the first are slow."""
  rates = []
  taken = []

  def call(call, first=0, steps=0, **_):
    taken.append(steps)
    mbit = MBIT[run['method']]
    seconds = 1 + (run['library'] == TORCH) + 100 * (first < 3)
    return {
      'value': 5
      - sum(taken) * run['learning_rate'] * PROGRESS[run['method']] / 16,
      'seconds': steps * (seconds + mbit / rates[-1]),
      'cpu_seconds': steps * seconds,
      'bytes': steps * mbit * 1e6 / 8,
    }

  return finetune.measure(call, rates.append, run)


def complete(rows):
  for library in (TORCH, LIBRARY):
    for run in finetune.missing_runs(rows, library, SETTINGS):
      rows.append(measure(run))
  return rows


def test_the_tables(recorded, capsys):
  for table in finetune.tables(complete([]), SETTINGS.steps):
    table.show()
    recorded(table.name)
  text = capsys.readouterr().out
  assert 'loss of 5.00 to 3.50' in text
  assert {' '.join(line.split()) for line in text.splitlines()} >= {
    'all-reduce 250.0 1.00 21.00 0.95 3.00 0.75 1, 4',
    'DDP float16 125.0 2.00 12.00 – 3.00 – 2, 4',
    'DDP allreduce 2e0 12.0 264 48',
    'DDP PowerSGD 2e0 > 24.0 > 48 > 48',
    'local 4 bits 2e0 16.0 32 18',  # 13.7 steps, in whole rounds
  }


def test_steps_are_interpolated():
  run = {'method': 'float16', 'losses': [5, 4, 3]}
  assert finetune.steps_to(3.75, run) == 5


def test_both_libraries_try_the_same_learning_rates():
  runs = network.select(complete([]), method='PowerSGD')
  assert [x['learning_rate'] for x in runs] == 2 * SETTINGS.learning_rates


def test_it_resumes_after_any_run():
  rows = complete([])
  for count in range(len(rows) + 1):
    assert complete(rows[:count]) == rows

"""The benchmark of simulations prints a line per policy and per method; no times are tested."""

import pytest

from experiments.benchmarks import simulation as benchmark


@pytest.mark.slow
def test_one_line_per_policy_and_per_method(capsys):
  benchmark.print_simulations(8, 200)
  first, header, _, *lines, _ = capsys.readouterr().out.splitlines()
  assert first == '200 events of 8 workers.' and header.split()[0] == 'policy'
  assert [line.split('  ')[0] for line in lines] == [
    'asp',
    'psp(4, 0)',
    'psp(4, 4)',
    'bsp',
  ]
  benchmark.print_replays(8, 64)
  first, header, _, *lines, _ = capsys.readouterr().out.splitlines()
  assert first == '64 events of 8 workers, with 19,968 parameters.'
  assert [line[:9].strip() for line in lines] == ['async_sgd', 'dgs 1%']

"""The benchmark of local steps compares equal computations, and leaves compilation out."""

import optax
import pytest

from experiments.benchmarks import local, timing


@pytest.mark.slow
@pytest.mark.parametrize(
  ('is_text', 'period'), [(False, None), (False, 3), (True, None)]
)
def test_a_lucky_call_does_not_decide_the_ratio(is_text, period, clock):
  problem = local.text() if is_text else local.one_pass(leaves=2, entries=100)
  # They take turns; the first calls compile.
  clock(timing, [1, 1, 4, 8, 2, 8, 3, 6])
  assert local.compare(problem, rounds=3, period=period) == (2, 6, 2)


def test_sides_that_compute_different_models_are_not_timed(monkeypatch):
  monkeypatch.setattr(
    local.transforms, 'local_steps', lambda *_: optax.sgd(0.5)
  )
  with pytest.raises(AssertionError):
    local.compare(local.one_pass(leaves=2, entries=100), rounds=1)


@pytest.mark.slow
def test_the_fastest_round_of_clients_counts(clock):
  clock(local, [1, 5, 3])
  found = local.federated_round(clients=3, steps=2, rounds=2)
  assert found['seconds'] == 3
  assert 0.01 < found['gib'] < 64

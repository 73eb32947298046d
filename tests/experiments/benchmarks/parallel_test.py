"""The bytes of embedding tables on groups of devices, as the paper's formula has them."""

from __future__ import annotations

import jax
import pytest

from experiments.benchmarks import parallel


def test_an_embedding_step_sends_and_holds_what_it_must():
  found = parallel.embedding(4, rows=800, width=16, batch=64)
  assert found.exchanged <= 1.05 * found.ideal
  assert found.table == found.formula == 800 * 16 * 4 // 2
  # Beside the table: a moment per row, and some counters.
  assert 0 < found.held - found.table * 17 // 16 < 100
  assert found.synchronized == found.table * 17 // 16


def test_records_link_bytes_per_number_of_groups(monkeypatch, recorded):
  lines = iter(parallel.Embedding(x, *[8e6] * 7) for x in (1, 2, 4))
  monkeypatch.setattr(parallel, 'embedding', lambda *_, **__: next(lines))
  parallel.print_embeddings()
  rows = [row[:4] for row in recorded('embedding_groups').rows]
  assert rows == [[1, 7, 1, 0], [2, 6, 1, 8], [4, 4, 1, 12]]


def test_records_both_gradients_at_two_sizes(monkeypatch, recorded):
  found = parallel.Growth(flops=1e6, accessed=2e6, temporary=3e6)
  monkeypatch.setattr(parallel, 'growth', lambda *_, **__: found)
  monkeypatch.setattr(parallel, 'step_seconds', lambda *_, **__: 0.004)
  monkeypatch.setattr(parallel.pods, 'devices', lambda *_, **__: [])
  parallel.print_growth(rows=1000)
  last_on_cpu = recorded('embedding_steps').rows[3]
  assert last_on_cpu == ['CPU', 64, 'sparse', 2.56, 1, None, 3, 4]


@pytest.mark.slow
def test_a_sparse_step_does_not_grow_with_its_table():
  def growth(rows):
    table = jax.ShapeDtypeStruct((rows, 64), 'float32')
    return parallel.growth(jax.devices()[:4], table, sparse=True)

  small, large = growth(100_000), growth(1_000_000)
  assert large.flops <= 1.2 * small.flops
  assert large.temporary <= 1.2 * small.temporary < 11e6

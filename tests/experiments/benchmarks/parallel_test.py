"""The bytes of embedding tables on groups of devices, as the paper's formula has them."""

from __future__ import annotations

import jax

from experiments.benchmarks import parallel


def test_an_embedding_step_sends_and_holds_what_it_must():
  found = parallel.embedding(4, rows=800, width=16, batch=64)
  assert found.exchanged <= 1.05 * found.ideal
  assert found.table == found.formula == 800 * 16 * 4 // 2
  # Beside the table: a moment per row, and some counters.
  assert 0 < found.held - found.table * 17 // 16 < 100
  assert found.synchronized == found.table * 17 // 16


def test_prints_one_line_per_number_of_groups(monkeypatch, capsys):
  lines = iter(
    parallel.Embedding(groups, 2, 2, 3, 4, 5, 6, 7) for groups in (1, 2, 4)
  )
  monkeypatch.setattr(parallel, 'embedding', lambda *_, **__: next(lines))
  parallel.print_embeddings()
  _, _, *rows = capsys.readouterr().out.splitlines()
  assert [row.split()[0] for row in rows] == ['1', '2', '4']


def test_a_sparse_step_does_not_grow_with_its_table():
  def growth(rows):
    table = jax.ShapeDtypeStruct((rows, 64), 'float32')
    return parallel.growth(jax.devices()[:4], table, sparse=True)

  small, large = growth(100_000), growth(1_000_000)
  assert large.flops <= 1.2 * small.flops
  assert large.temporary <= 1.2 * small.temporary < 11e6

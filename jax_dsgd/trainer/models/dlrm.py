"""The deep learning recommendation model: embeddings of ids, and their pairwise products."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.models import _model
from jax_dsgd.trainer.models.mlp import MLP

_TABLES = 'tables/embedding'


def _ids(rows: tuple[int, ...], x: jax.Array) -> dict[str, jax.Array]:
  """Returns the rows that the last columns name in the array of all tables."""
  first_rows = np.cumsum((0, *rows[:-1]), dtype=np.int32)
  return {_TABLES: x[:, -len(rows) :].astype(jnp.int32) + first_rows[None]}


class _DLRM(nnx.Module):
  """`rows` are those of each table. All tables are one array, one after the other."""

  def __init__(
    self,
    numbers: int,
    rows: tuple[int, ...],
    width: int,
    hidden: tuple[int, ...],
    outputs: int,
    *,
    rngs: nnx.Rngs,
  ):
    self.rows = rows
    vectors = len(rows) + 1
    pairs = vectors * (vectors - 1) // 2
    self.bottom = MLP((numbers, *hidden, width), rngs=rngs)
    self.tables = nnx.Embed(sum(rows), width, rngs=rngs)
    self.top = MLP((width + pairs, *hidden, outputs), rngs=rngs)

  def __call__(
    self, x: jax.Array, looked_up: dict[str, jax.Array] | None = None
  ) -> jax.Array:
    dense = self.bottom(x[:, : -len(self.rows)])
    if looked_up is None:
      embedded = self.tables(_ids(self.rows, x)[_TABLES])
    else:
      embedded = looked_up[_TABLES]

    # Every pair of the vectors [B, 1 + tables, width], and that of the numbers.
    vectors = jnp.concatenate([dense[:, None], embedded], axis=1)
    products = jnp.einsum('bid,bjd->bij', vectors, vectors)
    first, second = np.triu_indices(vectors.shape[1], k=1)
    return self.top(jnp.concatenate([dense, products[:, first, second]], 1))


def dlrm(
  dataset: datasets.Dataset,
  *,
  numbers: int = 4,
  width: int = 8,
  hidden: Sequence[int] = (32,),
  sparse: bool = False,
) -> _model.Model:
  """Returns a model of clicks: an embedding per id, pairwise products, and two perceptrons.

  Args:
    dataset: the data set. Columns after the first `numbers` are ids; each has a
      table with a row for every id in the data.
    numbers: how many columns are plain numbers.
    width: the length of an embedding.
    hidden: the widths of the hidden layers of both perceptrons.
    sparse: whether a step computes gradients only for the rows that it looks up,
      see `parallel.sparse_value_and_grad`. It needs the algorithm `sparse_2d`.

  Returns:
    The model. The paths of its tables begin with 'tables'.

  Raises:
    ValueError: if no column is left for ids, or if a size is below 1.

  >>> from jax_dsgd.trainer.data import synthetic
  >>> model = dlrm(synthetic.clicks(features=3, rows=50, examples=1000))
  >>> shapes = jax.tree.map(jnp.shape, model.init(jax.random.key(0)))
  >>> shapes['tables'], shapes['top']['layer_0']['kernel']
  ({'embedding': (150, 8)}, (14, 32))

  Reference: Naumov et al., "Deep Learning Recommendation Model for
    Personalization and Recommendation Systems", arXiv 1906.00091.
  """
  columns = _model.feature_count('dlrm', dataset)
  numbers = checks.integer('dlrm: numbers', numbers, at_most=columns - 1)
  width = checks.integer('dlrm: width', width)
  hidden = _model.layer_sizes('dlrm: hidden', hidden)
  inputs = np.concatenate([dataset.inputs, dataset.test_inputs])
  rows = tuple(int(n) + 1 for n in inputs[:, numbers:].max(axis=0))
  model = _model.from_module(
    lambda rngs: _DLRM(
      numbers, rows, width, hidden, dataset.outputs, rngs=rngs
    ),
    outputs=dataset.outputs,
  )
  return model._replace(ids=functools.partial(_ids, rows)) if sparse else model

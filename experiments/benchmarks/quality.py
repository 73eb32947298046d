"""The error of formats of few bits on distilgpt2, without and with a Hadamard rotation.

  python -m experiments.benchmarks.quality

It prints |C(x) - x|^2 / |x|^2 for a gradient of 128 tokens of Shakespeare, and for
the pseudo-gradient of four steps of AdamW. x is all matrices of the blocks.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from absl import app

from experiments.benchmarks import reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd import compressors, transforms
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.tasks import initial

SOURCE = 'distilbert/distilgpt2'
FORMATS = (
  compressors.scaled_sign(),
  compressors.scaled_blocks(2),
  compressors.four_levels(),
  compressors.scaled_blocks(4),
)


def samples() -> dict[str, list[jax.Array]]:
  """Returns the stacked matrices of the last gradient, and of the pseudo-gradient."""
  data = corpora.text(tokenizer=SOURCE)
  model: Any = models.pretrained(data, source=SOURCE)
  start = initial.arrays(model.init, model.weights, seed=0)
  adamw = optax.adamw(1e-4)

  def loss(params, batch):
    return model.token_losses(params, *batch).mean()

  @jax.jit
  def step(params, state, batch):
    gradients = jax.grad(loss)(params, batch)
    updates, state = adamw.update(gradients, state, params)
    return optax.apply_updates(params, updates), state, gradients

  def matrices(tree):
    return [x for x in jax.tree.leaves(tree['blocks']) if x.ndim == 3]

  params = start
  state = adamw.init(params)
  gradients = None
  for i in np.random.default_rng(0).integers(len(data.inputs), size=(4, 1)):
    params, state, gradients = step(
      params, state, (data.inputs[i], data.targets[i])
    )
  delta = optax.tree.sub(matrices(start), matrices(params))
  return {'gradient': matrices(gradients), 'pseudo-gradient': delta}


@functools.partial(jax.jit, static_argnums=(1, 2))
def squared_error(
  tree: list[jax.Array], compressor: compressors.Compressor, tile: int = 0
) -> jax.Array:
  """Returns the relative squared error, after rotating tiles of this side unless it is 0."""
  key = jax.random.key(0)

  def round_trip(x, params):
    return compressor.decode(compressor.encode(key, x), x, key)

  tx = optax.stateless_with_tree_map(round_trip)
  if tile:
    basis = transforms.hadamard_basis(tile)
    tx = transforms.in_basis(tx, basis, matrix_axes=[('*', (-2, -1))])
  error = optax.tree.sub(tx.update(tree, tx.init(tree))[0], tree)
  return jnp.square(optax.tree.norm(error) / optax.tree.norm(tree))


def main(argv: Sequence[str]) -> None:
  """Prints a row per format."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  trees = samples()
  rows = []
  for compressor in FORMATS:
    row: dict[Column | str, Any] = {'Format': f'`{compressor.name}`'}
    for name, tree in trees.items():
      columns = {
        0: Column(name.capitalize(), '', '.3f'),
        32: Detail(name.capitalize(), 'tiles of 32', '.3f'),
        256: Column(name.capitalize(), 'rotated', '.3f'),
      }
      for tile, column in columns.items():
        row[column] = float(squared_error(tree, compressor, tile))
    rows.append(row)
  reporting.Table('quality', 'quality', rows, seeds=[0]).show()


if __name__ == '__main__':
  app.run(reporting.recordable(main))

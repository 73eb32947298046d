"""Measures the parts of a config's model for `planning.plan_pipelines`, from shapes alone."""

from __future__ import annotations

from typing import NamedTuple

import jax
import numpy as np

from jax_dsgd import ledger, planning
from jax_dsgd.trainer.aot import work
from jax_dsgd.trainer.assembly import build, pipelines

# A trained parameter, its gradient, and two moments, as Adam has them.
_COPIES = 4
# A backward pass costs two forward passes, and recomputing a block one more.
_WITH_RECOMPUTATION = 4 / 3


class Sizes(NamedTuple):
  """What the parts of a model need. A frozen byte counts a quarter, since it has no copies.

  Attributes:
    layers: the blocks, and what is before and after them.
    block_bytes: of the parameters of a block.
    example_bytes: of the activation between two blocks, per example.
    work: a block's compute time in a pipeline, divided by the whole model's in
      plain training.
  """

  layers: planning.Layers
  block_bytes: float
  example_bytes: float = 0.0
  work: float = 1.0

  def memory(self, blocks: range) -> float:
    """Returns the bytes of a stage's parameters, gradients and moments."""
    model = self.layers
    is_first = 0 in blocks
    is_last = model.layers - 1 in blocks
    ends = is_first * model.first_bytes + is_last * model.last_bytes
    shared = (is_first or is_last) * model.shared_bytes
    return _COPIES * (len(blocks) * self.block_bytes + ends + shared)

  def checkpoint_bytes(self) -> list[float]:
    """Returns the bytes that move with each block: its memory without gradients."""
    share = 1 - self.layers.gradient_fraction / _COPIES
    blocks = range(self.layers.layers)
    return [share * self.memory(range(i, i + 1)) for i in blocks]


def of(experiment: build.Experiment, staged: pipelines.Staged) -> Sizes:
  """Returns the sizes of a model. Compute times follow the FLOPs of its matrix products."""
  params = staged.to_parts(pipelines.whole_shapes(experiment.task))
  trained = staged.to_parts(experiment.shapes)
  nbytes = {
    part: (
      ledger.payload_bytes(params[part])
      + (_COPIES - 1) * ledger.payload_bytes(trained[part])
    )
    / _COPIES
    for part in params
  }
  fraction = ledger.payload_bytes(trained) / sum(nbytes.values())
  if staged.layers == 1:
    whole = planning.Layers(1, gradient_fraction=fraction)
    return Sizes(whole, block_bytes=sum(nbytes.values()))

  fed = experiment.stream.read(0, 1, np.arange(1))
  example = jax.tree.map(lambda x: x[0, 0, :1], fed.batch)
  model = staged.model
  x = jax.eval_shape(model.apply_first, params, example)

  def flops(function, *args):
    return work.flops(jax.make_jaxpr(function)(params, *args).jaxpr)

  block = flops(model.apply_layers, x) / staged.layers
  head = flops(model.apply_last, x, example)
  recomputed = _WITH_RECOMPUTATION * block
  has_remat = model.policy is jax.checkpoint_policies.nothing_saveable
  plain = staged.layers * (recomputed if has_remat else block) + head
  return Sizes(
    layers=planning.Layers(
      staged.layers,
      first_bytes=nbytes['first'],
      last_bytes=nbytes['last'],
      shared_bytes=nbytes.get('shared', 0.0),
      last_work=head / recomputed,
      gradient_fraction=fraction,
    ),
    block_bytes=nbytes['layers'] / staged.layers,
    example_bytes=ledger.payload_bytes(x),
    work=recomputed / plain,
  )

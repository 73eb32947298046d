"""Four recipes that stored runs name; the six methods replace them.

`formats.configs` writes this module's path into stored configs. Their checkpoints
need these states and steps, so neither may change.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import compressors, memories, topologies, transforms
from jax_dsgd._internal import checks, leaves


def compressed_updates(
  inner: optax.GradientTransformation,
  compressor: compressors.CompressorOrPolicy | None = None,
  *,
  axis_name: str,
  server: memories.Memory | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Averages the updates of each worker's optimizer, compressed with error feedback."""
  compressor = compressors.require_contractive(
    'compressed_updates: compressor',
    compressors.scaled_sign() if compressor is None else compressor,
  )
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.residual(),
    server=server,
    seed=seed,
  )
  return optax.chain(
    transforms.only_when_active(
      checks.transform('compressed_updates: inner', inner)
    ),
    mean,
  )


def sparse_updates(
  inner: optax.GradientTransformation,
  fraction: float = 0.01,
  *,
  axis_name: str,
  outer_rate: float = 0.5,
  decay: float = 0.99,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the largest entries of each worker's update, with step-ahead error feedback."""
  checks.number(
    'sparse_updates: fraction', fraction, above=0, at_most=1, static=True
  )
  checks.number('sparse_updates: outer_rate', outer_rate, above=0)
  sparse = compressors.then(
    compressors.block_top_k(fraction), compressors.scaled_blocks(4)
  )
  local = transforms.only_when_active(
    checks.transform('sparse_updates: inner', inner)
  )
  memory = memories.residual(decay=decay)

  def for_tree(tree):
    # By name, since the compressor may see only a shard of a leaf.
    large = {
      leaves.leaf_name(path)
      for path, x in jax.tree.leaves_with_path(leaves.communicated(tree))
      if jnp.size(x) >= leaves.SPARSE_FROM
    }

    def compressor(name, like):
      return sparse if name in large else compressors.scaled_sign()

    def scale_large(path, x):
      is_large = leaves.leaf_name(path) in large
      return (outer_rate * x).astype(x.dtype) if is_large else x

    return optax.chain(
      local,
      transforms.mean_of_senders(
        compressor, axis_name=axis_name, memory=memory, server=server
      ),
      optax.stateless(lambda x, _: jax.tree.map_with_path(scale_large, x)),
    )

  def update(updates, state, params=None, **extra):
    return for_tree(updates).update(updates, state, params, **extra)

  tx = optax.GradientTransformationExtraArgs(
    lambda params: for_tree(params).init(params), update
  )
  return transforms.step_ahead(tx)


def majority_vote(
  inner: optax.GradientTransformation,
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Steps in the direction that the optimizers of most workers vote for."""
  vote = transforms.decay_after(
    checks.transform('majority_vote: inner', inner),
    transforms.vote_majority(axis_name=axis_name, server=server),
    axis_name=axis_name,
  )
  tx = optax.chain(
    vote, optax.scale_by_learning_rate(learning_rate, flip_sign=False)
  )

  # Checkpoints hold the three states side by side.
  def flat(state):
    return *state[0], state[1]

  def update(updates, state, params=None, **extra):
    updates, state = tx.update(updates, (state[:2], state[2]), params, **extra)
    return updates, flat(state)

  return optax.GradientTransformationExtraArgs(
    lambda params: flat(tx.init(params)), update
  )


def gossip(
  inner: optax.GradientTransformation,
  topology: topologies.Topology,
  compressor: compressors.CompressorOrPolicy | None = None,
  *,
  axis_name: str,
  consensus_rate: float | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Steps with each worker's optimizer, then averages the model with neighbors."""
  checks.transform('gossip: inner', inner)
  if compressor is not None and consensus_rate is not None:
    mix = transforms.mix_compressed(
      topology,
      compressor,
      axis_name=axis_name,
      consensus_rate=consensus_rate,
      seed=seed,
    )
  elif compressor is None and consensus_rate is None:
    mix = transforms.mix_neighbors(topology, axis_name=axis_name)
  else:
    raise ValueError(
      'gossip: compressor and consensus_rate must be given together, got '
      f'{compressor!r} and {consensus_rate!r}'
    )
  return optax.chain(inner, mix)

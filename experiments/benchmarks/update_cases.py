"""Trees, and updates from the catalog, which benchmarks and tests compile for accelerators."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import optax

from jax_dsgd import algorithms, compressors, memories, topologies, transforms

Shapes = list[tuple[int, ...]]
AXIS = 'workers'

_GPT2_LAYER: Shapes = [
  *[(768, 2304), (768, 768), (768, 3072), (3072, 768)],
  *[(2304,), (3072,), *[(768,)] * 6],
]
TREES: dict[str, Shapes] = {
  'large': [(2048, 2048)] * 2,
  'gpt2_layer': _GPT2_LAYER,
}

COMPRESSORS = {
  '8bit': compressors.scaled_blocks(8),
  '4bit': compressors.scaled_blocks(4),
  'sign': compressors.scaled_sign(),
  'block_top_k': compressors.block_top_k(0.01),
  'top_k': compressors.top_k(0.01),
}
SPARSE = compressors.by_leaf(
  (4096, compressors.then(COMPRESSORS['block_top_k'], COMPRESSORS['4bit'])),
  (0, COMPRESSORS['sign']),
)
_ADAMW = optax.adamw(1e-3)
_PMEAN = optax.stateless(lambda updates, _: jax.lax.pmean(updates, AXIS))


def _compressed(name: str, **options: Any) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    COMPRESSORS[name], axis_name=AXIS, memory=memories.residual(), **options
  )
  return optax.chain(mean, _ADAMW)


def _after_adamw(
  exchange: optax.GradientTransformation,
) -> optax.GradientTransformation:
  return optax.chain(_ADAMW, exchange)


def _muon(**options: Any) -> optax.GradientTransformation:
  muon = transforms.muon_adamw(1e-3, hidden='*', **options)
  return optax.chain(transforms.mean_over(AXIS), muon)


METHODS: dict[str, Callable[[], optax.GradientTransformation]] = {
  'plain': lambda: optax.chain(_PMEAN, _ADAMW),
  **{name: lambda name=name: _compressed(name) for name in COMPRESSORS},
  **{
    f'{name}_server': lambda name=name: _compressed(
      name, server=memories.residual()
    )
    for name in COMPRESSORS
  },
  'sharded': lambda: transforms.sharded(
    _ADAMW,
    COMPRESSORS['8bit'],
    axis_name=AXIS,
    memory=memories.residual(),
    server=memories.residual(),
  ),
  '8bit_server_rows': lambda: _compressed(
    '8bit', server=memories.residual(), whole_axes=1
  ),
  'sharded_rows': lambda: transforms.sharded(
    _ADAMW,
    COMPRESSORS['8bit'],
    axis_name=AXIS,
    memory=memories.residual(),
    server=memories.residual(),
    whole_axes=1,
  ),
  'demo': lambda: algorithms.demo(1e-3, axis_name=AXIS),
  'sparse_loco': lambda: algorithms.sparse_loco(_ADAMW, axis_name=AXIS),
  'demo_server': lambda: algorithms.demo(
    1e-3, axis_name=AXIS, server=memories.residual()
  ),
  'sparse_loco_server': lambda: algorithms.sparse_loco(
    _ADAMW, axis_name=AXIS, server=memories.residual()
  ),
  'power_sgd': lambda: optax.chain(
    transforms.low_rank_mean(4, axis_name=AXIS, memory=memories.residual()),
    _ADAMW,
  ),
  'mean_of_senders': lambda: _after_adamw(
    transforms.mean_of_senders(
      SPARSE, axis_name=AXIS, memory=memories.residual()
    )
  ),
  'signs_after_adamw': lambda: _after_adamw(
    transforms.compressed_mean(
      COMPRESSORS['sign'], axis_name=AXIS, memory=memories.residual()
    )
  ),
  'vote_majority': lambda: _after_adamw(
    transforms.vote_majority(axis_name=AXIS)
  ),
  'mix_compressed': lambda: _after_adamw(
    transforms.mix_compressed(
      topologies.ring(8),
      COMPRESSORS['sign'],
      axis_name=AXIS,
      consensus_rate=0.8,
    )
  ),
  'muon': _muon,
  'muon_bfloat16': lambda: _muon(newton_schulz_dtype='bfloat16'),
  'diloco': lambda: algorithms.diloco(_ADAMW, axis_name=AXIS),
}

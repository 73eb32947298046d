"""The trees and the methods of the benchmark `updates`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import optax

from jax_dsgd import algorithms, compressors, memories, transforms

Shapes = list[tuple[int, ...]]
AXIS = 'workers'

_GPT2_LAYER: Shapes = [
  *[(768, 2304), (768, 768), (768, 3072), (3072, 768)],
  *[(2304,), (3072,), *[(768,)] * 6],
]
# Width 960, with 15 heads of queries and 5 of keys and values
_LLAMA_LAYER: Shapes = [
  *[(960, 960), (960, 320), (960, 2560), (960,)] * 2,
  (2560, 960),
]
TREES: dict[str, Shapes] = {
  'large': [(2048, 2048)] * 2,
  'gpt2_layer': _GPT2_LAYER,
  'llama_layer': _LLAMA_LAYER,
  'embedding': [(50257, 768)],
  'gpt2': [(50257, 768), (1024, 768), (768,), (768,), *_GPT2_LAYER * 12],
  # Its layers are stacked, as for a scan.
  'llama': [(49152, 960), (960,), *[(32, *x) for x in _LLAMA_LAYER]],
}

COMPRESSORS = {
  '8bit': compressors.scaled_blocks(8),
  '4bit': compressors.scaled_blocks(4),
  'sign': compressors.scaled_sign(),
  'block_top_k': compressors.block_top_k(0.01),
  'top_k': compressors.top_k(0.01),
}
_ADAMW = optax.adamw(1e-3)
_PMEAN = optax.stateless(lambda updates, _: jax.lax.pmean(updates, AXIS))


def _compressed(name: str, **options: Any) -> optax.GradientTransformation:
  mean = transforms.compressed_mean(
    COMPRESSORS[name], axis_name=AXIS, memory=memories.residual(), **options
  )
  return optax.chain(mean, _ADAMW)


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
  # `updates` offloads the state of this one.
  'diloco_host': lambda: algorithms.diloco(_ADAMW, axis_name=AXIS),
  'diloco': lambda: algorithms.diloco(_ADAMW, axis_name=AXIS),
}

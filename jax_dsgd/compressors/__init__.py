"""Compressors: the wire format of one leaf. `Compressor` describes the contract.

Families:

* All entries as floats: `identity`, `cast`.
* All entries in few bits: `qsgd`, `ternary`, `scaled_blocks`, `microscaled`,
  `natural`, `binned`, `four_levels`, and for activations `scaled_features`; one
  bit: `scaled_sign`, with its scales `mean_magnitude` and `unit_magnitude`.
* The largest entries: `top_k`, `block_top_k`, `sampled_top_k`, `sign_top_k`,
  `threshold`.
* Random entries: `random_k`, `importance_sampling`.
* Chosen entries in few bits: `then` combines a member of the last two families
  with one of the others.
* A compressor for each leaf: `by_leaf`. Such a policy can be used wherever a
  compressor can.

Inside a transform, some leaves are compressed as another matrix, which TPUs read
much faster. A large matrix whose rows are not a multiple of 32 gets up to 1 % more
rows, of zeros. Short rows are joined, such as those of attention heads: [768, 12,
64] becomes [768, 768].

For authors of transforms: `for_tree` returns the `TreeCoder` of a whole tree,
with one `LeafCoder` per leaf. `compressor_of` asks a compressor or policy for
the compressor of one leaf. `with_check`, `require_compressor`,
`require_contractive` and `require_unbiased` check both kinds.
"""

from jax_dsgd.compressors._binned import binned
from jax_dsgd.compressors._block_top_k import block_top_k
from jax_dsgd.compressors._compose import then
from jax_dsgd.compressors._compressor import Compressor
from jax_dsgd.compressors._dense import cast, identity
from jax_dsgd.compressors._features import scaled_features
from jax_dsgd.compressors._four_levels import four_levels
from jax_dsgd.compressors._microscaled import microscaled
from jax_dsgd.compressors._policy import (
  CompressorOrPolicy,
  Policy,
  by_leaf,
  require_compressor,
  require_contractive,
  require_unbiased,
  with_check,
)
from jax_dsgd.compressors._quantize import natural, qsgd, scaled_blocks, ternary
from jax_dsgd.compressors._sign import (
  mean_magnitude,
  scaled_sign,
  unit_magnitude,
)
from jax_dsgd.compressors._sparsify import random_k, sign_top_k, top_k
from jax_dsgd.compressors._threshold import (
  importance_sampling,
  sampled_top_k,
  threshold,
)
from jax_dsgd.compressors._tree import (
  LeafCoder,
  TreeCoder,
  compressor_of,
  for_tree,
)

__all__ = (
  'Compressor',
  'CompressorOrPolicy',
  'LeafCoder',
  'Policy',
  'TreeCoder',
  'binned',
  'block_top_k',
  'by_leaf',
  'cast',
  'compressor_of',
  'for_tree',
  'four_levels',
  'identity',
  'importance_sampling',
  'mean_magnitude',
  'microscaled',
  'natural',
  'qsgd',
  'random_k',
  'require_compressor',
  'require_contractive',
  'require_unbiased',
  'sampled_top_k',
  'scaled_blocks',
  'scaled_features',
  'scaled_sign',
  'sign_top_k',
  'ternary',
  'then',
  'threshold',
  'top_k',
  'unit_magnitude',
  'with_check',
)

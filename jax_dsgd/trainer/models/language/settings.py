"""The architecture of a decoder, and the options of its training."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

from jax_dsgd._internal import checks


class RopeScaling(NamedTuple):
  """Llama 3's scaling of RoPE for long contexts, with the names of config.json."""

  factor: float
  low_freq_factor: float
  high_freq_factor: float
  original_max_position_embeddings: float


@dataclasses.dataclass(kw_only=True, unsafe_hash=True)
class Architecture:
  """What determines the parameters of a decoder and its logits.

  Attributes:
    family: 'gpt2' (learned positions, LayerNorm, GELU) or 'llama' (RoPE,
      RMSNorm, SwiGLU).
    vocabulary: the number of token ids.
    context: the largest number of tokens in a sequence.
    width: the width of the residual stream.
    depth: the number of blocks.
    heads: the number of query heads.
    kv_heads: the number of key and value heads; 0 for `heads`.
    head_width: the width of a head; 0 for `width / heads`.
    mlp_width: the hidden units of an MLP; 0 for `4 width` in GPT-2, and for
      `8/3 width` rounded up to a multiple of 128 in Llama.
    bias: whether the linear layers of blocks and LayerNorm have biases.
    tied: whether the output layer is the embedding.
    norm_epsilon: added to the variance in each norm.
    rope_theta: the base of RoPE's wavelengths.
    rope_scaling: None for plain RoPE.
    qk_norm: whether the queries and keys of each head pass an RMSNorm, before
      RoPE. The heads of a block share its two learned scales.
    qkv_bias: whether Llama's projections to queries, keys and values have biases, as in Qwen2.
  """

  family: str
  vocabulary: int
  context: int
  width: int = 64
  depth: int = 2
  heads: int = 4
  kv_heads: int = 0
  head_width: int = 0
  mlp_width: int = 0
  bias: bool = False
  tied: bool = True
  norm_epsilon: float = 1e-5
  rope_theta: float = 10_000.0
  rope_scaling: RopeScaling | None = None
  qk_norm: bool = False
  qkv_bias: bool = False

  def __post_init__(self) -> None:
    for name in ('vocabulary', 'context', 'width', 'depth', 'heads'):
      setattr(self, name, checks.integer(name, getattr(self, name)))
    for name in ('kv_heads', 'head_width', 'mlp_width'):
      setattr(self, name, checks.integer(name, getattr(self, name), at_least=0))
    for name in ('norm_epsilon', 'rope_theta'):
      checks.number(name, getattr(self, name), above=0)
    for name in ('bias', 'tied', 'qk_norm'):
      checks.instance(name, getattr(self, name), bool, 'True or False')
    if self.width % self.heads:
      raise ValueError(
        f'heads must divide width {self.width}, got {self.heads}'
      )

    # Three matrices of 8/3 width have as many entries as two of 4 width.
    gated = 128 * -(-8 * self.width // (3 * 128))
    self.mlp_width = self.mlp_width or (
      gated if self.is_llama else 4 * self.width
    )
    self.kv_heads = self.kv_heads or self.heads
    self.head_width = self.head_width or self.width // self.heads
    if self.heads % self.kv_heads:
      raise ValueError(
        f'kv_heads must divide heads {self.heads}, got {self.kv_heads}'
      )
    if self.is_llama and self.head_width % 2:
      raise ValueError(
        f'the width of a head must be even for RoPE, got {self.head_width}'
      )

  @property
  def is_llama(self) -> bool:
    """Whether the family is Llama."""
    return self.family == 'llama'

  def flops(self, length: int) -> float:
    """Returns the operations of a forward pass on one sequence.

    Only matrix products count, and of attention only the causal half.
    """
    projections = 2 * (self.heads + self.kv_heads) * self.head_width
    mlp = (3 if self.is_llama else 2) * self.mlp_width
    weights = self.width * (self.depth * (projections + mlp) + self.vocabulary)
    attention = self.depth * self.heads * self.head_width * length
    return 2.0 * length * (weights + attention)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Options:
  """How a decoder is computed and trained.

  Attributes:
    dtype: that of activations and matrix products, 'float32' or 'bfloat16'.
      Trained parameters, logits and the loss are always float32.
    remat: whether the backward pass recomputes the activations inside a block.
    fused_attention: whether to use a fused kernel where there is one.
    dropout: the rate on the embeddings and on each residual branch.
    lora_rank: if positive, only LoRA adapters of this rank are trained, on all
      linear layers of the blocks.
    lora_alpha: adapters are scaled by `lora_alpha / lora_rank`; None for the rank.
    lora_tokens: the ids whose rows of the embedding and the output layer are trained
      beside the adapters. In a config also tokens as text, and by default the end
      tokens of the data that the source does not stop at.
    document_mask: that of the data set, whose inputs then mark the documents.
  """

  dtype: str = 'float32'
  remat: bool = False
  fused_attention: bool = True
  dropout: float = 0.0
  lora_rank: int = 0
  lora_alpha: float | None = None
  lora_tokens: tuple[int, ...] = ()
  document_mask: bool = False

  def __post_init__(self) -> None:
    checks.choice('dtype', self.dtype, ('float32', 'bfloat16'))
    for name in ('remat', 'fused_attention'):
      checks.instance(name, getattr(self, name), bool, 'True or False')
    checks.number('dropout', self.dropout, at_least=0, below=1)
    checks.integer('lora_rank', self.lora_rank, at_least=0)
    if self.lora_alpha is not None:
      checks.number('lora_alpha', self.lora_alpha, above=0)
      checks.integer('with lora_alpha, lora_rank', self.lora_rank)
    if self.lora_tokens:
      checks.integer('with lora_tokens, lora_rank', self.lora_rank)

  @property
  def lora_scale(self) -> float:
    """The factor of an adapter's product."""
    return 1.0 if self.lora_alpha is None else self.lora_alpha / self.lora_rank

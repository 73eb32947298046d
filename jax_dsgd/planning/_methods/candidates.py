"""The calls among which `plan_method` chooses, and what each one sends and stores."""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import numpy as np
import optax

from jax_dsgd import compressors, transforms
from jax_dsgd._internal import costs, leaves
from jax_dsgd._internal.intervals import REFRESH
from jax_dsgd.transforms._methods import (
  compressed_updates,
  gate,
  quantized,
  round_gain,
  shared_moments,
  top_k,
)
from jax_dsgd.transforms._methods.recipe import DEFAULT as RECIPE

# Bits per entry, with the scales
_FOUR_BITS = 4.125
_SIGN_BITS = 1 + 16 / RECIPE.sign_block
_VOTE_BITS = (1 + 2) / 2  # of the votes and of their result
_LARGEST_BITS = 6 / 32 + 32 / 4096
# The float32 copies of the model that each adds to the peak of dense AdamW, under `wrap_step` on
# a GPU. They are those of `experiments.benchmarks.peak_memory`.
_COPIES = {
  'dense': 0,
  'quantized_all_reduce': 1.2,
  'error_feedback': 2.5,
  'local_steps': 4.4,
  'compression': 2.5,
  'sign_momentum': 0.6,
  'gossip': 5.9,
}


class Traffic(NamedTuple):
  """The bytes on a worker's link, and the round trips for which it waits over Gloo."""

  nbytes: float
  round_trips: float


class Candidate(NamedTuple):
  """Dense training in bfloat16, or one of the six methods with its arguments."""

  method: str
  period: int = 1
  four_bits: bool = False
  non_iid: bool = False
  is_muon: bool = False
  bits: float = 4  # of `quantized_all_reduce`, as a mean over the entries

  def build(
    self, optimizer: optax.GradientTransformation, *, axis_name: str
  ) -> optax.GradientTransformationExtraArgs:
    """Returns the transform around an optimizer."""
    if self.method == 'dense':
      mean = transforms.mean_over(axis_name, dtype='bfloat16')
      return optax.chain(mean, optimizer)
    if self.method == 'quantized_all_reduce':
      return quantized.quantized_all_reduce(optimizer, axis_name=axis_name)
    options: dict[str, Any] = {}
    if self.four_bits:
      options['compressor'] = compressors.scaled_blocks(4)
    if self.period > 1:
      options['period'] = self.period
    return getattr(compressed_updates, self.method)(
      optimizer, axis_name=axis_name, **options
    )

  @property
  def sends_steps(self) -> bool:
    """Whether each worker runs its own optimizer, so that their data matter."""
    return self.method not in ('dense', 'quantized_all_reduce')

  @property
  def copies(self) -> float:
    """The float32 copies of the model that it adds to the peak of dense training."""
    # Around Muon, local steps keep two more averages.
    return _COPIES[self.method] + 2 * (
      self.is_muon and self.method == 'local_steps'
    )

  def traffic(
    self, shapes: list[tuple[Any, ...]], workers: int, steps: int
  ) -> Traffic:
    """Returns the mean over the steps of a run, for Adam on leaves of these shapes."""
    if workers == 1:
      return Traffic(0.0, 0.0)
    sizes = np.array([math.prod(x) for x in shapes], float)
    part = shared_moments.part_size(shapes, sizes.sum(), self.period, RECIPE)
    part += 2 * sum(len(x) > 1 for x in shapes)  # the levels of their margins
    if self.method != 'sign_momentum':
      sums = RECIPE.gate_sums // gate.count_turns(self.period, RECIPE)
      part += (2 * sums + 4) * len(sizes) + 2
    messages = self._messages(sizes, part, workers, steps)
    return Traffic(*(np.sum(messages, 0) / self.period).tolist())

  def _messages(
    self, sizes: np.ndarray, numbers: int, workers: int, steps: int
  ) -> list[Traffic]:
    """Returns those of one exchange, on which so many numbers ride."""
    one_bit = sizes.sum() / 8
    sample = Traffic(RECIPE.samples / 4, 1)  # for the gain
    # A number takes one byte to its owner and two back, as does an exponent per owner.
    rider = Traffic(3 * (workers - 1) * (math.ceil(numbers / workers) + 1), 0)
    if self.method == 'dense':
      chunk = 16 * one_bit / workers
      scatter = Traffic((workers - 1) * chunk, workers - 1)
      return [scatter, _gather(chunk, workers)]
    if self.method == 'quantized_all_reduce':
      bits = self.bits + 16 / RECIPE.quantized_block
      return _two_phases(bits * one_bit, workers)
    if self.four_bits:
      return [*_two_phases(_FOUR_BITS * one_bit, workers), sample, rider]
    if self.method == 'compression' and not top_k.has_too_many_workers(
      sizes.tolist(), workers, 0.01, RECIPE
    ):
      bits = np.where(sizes >= RECIPE.sparse_from, _LARGEST_BITS, 1)
      return [_gather(float(bits @ sizes) / 8 + numbers, workers), sample]
    if self.method == 'gossip':
      is_ring = workers <= RECIPE.largest_ring
      degree = min(workers - 1, 2) if is_ring else RECIPE.expander_degree
      refreshes = int(math.log2(REFRESH)) + steps // REFRESH
      refresh = np.sum(_two_phases(4.25 * one_bit, workers), 0)
      return [Traffic(one_bit + numbers, 1)] * degree + [
        Traffic(*refresh * refreshes / steps)
      ]
    if self.method == 'sign_momentum':
      return [*_two_phases(_VOTE_BITS * one_bit, workers), rider]
    signs = _two_phases(_SIGN_BITS * one_bit, workers)
    if self.method == 'local_steps':
      sample = _gather(
        round_gain.sign_bytes(int(sizes.sum()), workers, RECIPE), workers
      )
    return [*signs, sample, rider]


def _gather(nbytes: float, workers: int) -> Traffic:
  on_link = costs.link_bytes('all-gather', nbytes, workers)
  return Traffic(on_link, 1 if nbytes < leaves.ONE_HOP_BYTES else workers - 1)


def _two_phases(nbytes: float, workers: int) -> list[Traffic]:
  scatter = Traffic(costs.link_bytes('all-to-all', nbytes, workers), 1)
  return [scatter, _gather(nbytes / workers, workers)]


# By their names in the table of costs. The earlier one is nearer to dense training.
ALL = {
  'dense, bfloat16': Candidate('dense'),
  'quantized_all_reduce': Candidate('quantized_all_reduce'),
  'error_feedback, four bits': Candidate('error_feedback', four_bits=True),
  **{
    x: Candidate(x)
    for x in ('error_feedback', 'compression', 'sign_momentum', 'gossip')
  },
  **{
    'local_steps' + f', period {x}' * (x != 8): Candidate('local_steps', x)
    for x in (2, 4, 8, 16, 32, 64)
  },
}

"""`transforms.muon_adamw` in PyTorch, so that both libraries run the same optimizer.

It takes the steps of `torch.optim.Muon`, but with our faster Newton-Schulz iteration,
and in float32: a CPU may take 20 times longer in bfloat16.
"""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import collections
import math
from typing import Any

import torch

_A, _B, _C = 3.4445, -4.7750, 2.0315
_MOMENTUM = 0.9


def adamw(params: Any, learning_rate: float) -> torch.optim.Optimizer:
  """Returns AdamW with the decays of `muon_adamw`."""
  return torch.optim.AdamW(
    params, learning_rate, betas=(0.9, 0.99), weight_decay=0, fused=True
  )


class Muon:
  """Muon for the blocks' matrices, and AdamW for the rest."""

  def __init__(self, model: torch.nn.Module, learning_rate: float):
    self._model = model
    self._learning_rate = learning_rate
    self._batches = collections.defaultdict(list)  # by the shape, made wide
    others = []
    for name, x in model.named_parameters():
      is_hidden = 'block' in name and x.ndim == 2
      (self._batches[_wide(x).shape] if is_hidden else others).append(x)
    self._momenta = {
      shape: torch.zeros(len(x), *shape) for shape, x in self._batches.items()
    }
    self.optimizers = (adamw(others, learning_rate),)
    self.param_groups = [{'params': list(model.parameters())}]

  def zero_grad(self, set_to_none: bool = True) -> None:
    """Clears the gradients."""
    self._model.zero_grad(set_to_none)

  @torch.no_grad()
  def step(self) -> None:
    """Updates the parameters. AdamW steps last, so that its hooks see all of them."""
    for shape, params in self._batches.items():
      grads = torch.stack([_wide(x.grad) for x in params])
      momentum = self._momenta[shape].lerp_(grads, 1 - _MOMENTUM)
      steps = _orthonormalize(grads.lerp_(momentum, _MOMENTUM))
      size = 0.2 * math.sqrt(max(shape)) * self._learning_rate
      for x, step in zip(params, steps, strict=True):
        _wide(x).sub_(step, alpha=size)
    self.optimizers[-1].step()


def _wide(x: torch.Tensor) -> torch.Tensor:
  return x.T if x.shape[0] > x.shape[1] else x


def _orthonormalize(x: torch.Tensor) -> torch.Tensor:
  """The iteration of `newton_schulz`, for [batch, n, m >= n]."""
  x = x / (x.norm(dim=(1, 2), keepdim=True) + 1e-8)
  for steps in (2, 3) if x.shape[2] > 1.5 * x.shape[1] else (1,) * 5:
    gram = x @ x.mT
    total = step = gram.baddbmm(gram, gram, beta=_B, alpha=_C)
    for k in range(1, steps):
      half = gram.baddbmm(step, gram, beta=_A)
      gram = half.baddbmm(half, step, beta=_A)
      step = gram.baddbmm(gram, gram, beta=_B, alpha=_C)
      total = total.baddbmm(step, total, beta=_A).add_(step, alpha=_A**k)
    x = x.baddbmm(total, x, beta=_A**steps)
  return x

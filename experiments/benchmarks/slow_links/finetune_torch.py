"""One host of `finetune` that trains with transformers and DistributedDataParallel."""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import gc
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
import transformers
from torch.nn import functional

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links import network_torch


def _loss(model: torch.nn.Module, windows: torch.Tensor) -> torch.Tensor:
  logits = model(windows[:, :-1], use_cache=False).logits
  targets = windows[:, 1:]
  return functional.cross_entropy(logits.flatten(0, 1), targets.flatten())


class _Trainer:
  """Implements `hosts.Trainer`."""

  def __init__(self, source: str, file: str):
    self._source = source
    with np.load(file) as archive:
      self._train = torch.tensor(archive['train'][dist.get_rank()]).long()
      self._test = torch.tensor(archive['test'][dist.get_rank()]).long()

  def start(self, method: str, learning_rate: float) -> None:
    # Free the previous run.
    self._net: Any = None
    self._optimizer: Any = None
    gc.collect()
    model = transformers.AutoModelForCausalLM.from_pretrained(
      self._source, dtype=torch.float32
    )
    model.eval()  # No dropout, so that both libraries compute the same.
    adamw = torch.optim.AdamW(
      model.parameters(), learning_rate, weight_decay=0.01, fused=True
    )
    self._net, self._optimizer = network_torch.distribute(model, adamw, method)

  def advance(self, first: int, steps: int) -> None:
    for windows in self._train[first : first + steps]:
      self._optimizer.zero_grad()
      _loss(self._net, windows).backward()
      self._optimizer.step()

  def test_loss(self) -> float:
    with torch.no_grad():
      loss = _loss(self._net.module, self._test)
    dist.all_reduce(loss)
    return float(loss) / dist.get_world_size()

  def barrier(self) -> None:
    dist.barrier()


if __name__ == '__main__':
  transformers.logging.disable_progress_bar()
  network_torch.connect()
  hosts.serve(_Trainer, answers=dist.get_rank() == 0)

"""The peer of `cpu_updates`: the same codecs in eager PyTorch, on one flat vector per worker.

  python experiments/benchmarks/cpu_updates_torch.py SIZE WORKERS

It prints the CPU seconds of a step of all workers as JSON. The workers run in turn on one thread,
with fused AdamW. No message is sent: a worker decodes its own payloads in place of the others'.
"""

# pyright: reportMissingImports=false

import ctypes
import json
import statistics
import sys
import time

import torch
from torch import Tensor


class Levels:
  """Four bits per entry, in blocks of 64."""

  block = 64

  def encode(self, rows: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the bytes and the scales of blocks."""
    scales = rows.abs().amax(1, keepdim=True).bfloat16()
    levels = rows * (7 / scales.float().clamp_min(1e-30))
    low, high = levels.round_().clamp_(-7, 7).add_(7).byte().chunk(2, 1)
    return low | high << 4, scales

  def decode(self, words: Tensor, scales: Tensor) -> Tensor:
    """Returns the blocks."""
    levels = torch.cat([words & 15, words >> 4], 1).float()
    return levels.sub_(7).mul_(scales.float() / 7)


class Signs:
  """One bit per entry, in blocks of 512."""

  block = 512
  shifts = torch.arange(8, dtype=torch.uint8).view(8, 1)

  def encode(self, rows: Tensor) -> tuple[Tensor, Tensor]:
    """Returns the bytes and the scales of blocks."""
    mean = torch.linalg.vector_norm(rows, 1, 1, keepdim=True) / self.block
    rms = torch.linalg.vector_norm(rows, 2, 1, keepdim=True) / self.block**0.5
    scales = torch.minimum(rms**2 / mean.clamp_min(1e-30), mean + 3 * rms)
    bits = (rows >= 0).view(torch.uint8).view(len(rows), 8, -1)
    return (bits << self.shifts).sum(1, dtype=torch.uint8), scales.bfloat16()

  def decode(self, words: Tensor, scales: Tensor) -> Tensor:
    """Returns the blocks."""
    bits = (words[:, None] >> self.shifts & 1).flatten(1).float()
    return bits.sub_(0.5).mul_(2 * scales.float())


def exchanged(
  code: Levels | Signs, gradient: Tensor, residual: Tensor, workers: int
) -> Tensor:
  """Runs both phases as the first owner, updates the residual, and returns the mean."""
  rows = residual.add_(gradient).view(-1, code.block)
  payload = code.encode(rows)
  rows -= code.decode(*payload)
  own = rows[: len(rows) // workers]
  arrived = code.decode(*payload).view(workers, *own.shape)
  mean = arrived.sum(0).add_(own).div_(workers)
  answer = code.encode(mean)
  torch.mul(mean.sub_(code.decode(*answer)), workers, out=own)
  return code.decode(*(x.repeat(workers, 1) for x in answer)).view(-1)


@torch.no_grad()
def seconds_per_step(code: Levels | Signs, size: int, workers: int) -> float:
  """Returns the median over steps."""
  size += -size % (workers * Signs.block)
  models = [torch.ones(size) for _ in range(workers)]
  optimizers = [torch.optim.AdamW([x], fused=True) for x in models]
  arrays = [(torch.randn(size), torch.zeros(size)) for _ in models]
  seconds = []
  for _ in range(15):
    before = time.process_time()
    for x, optimizer, (g, e) in zip(models, optimizers, arrays, strict=True):
      x.grad = exchanged(code, g, e, workers)
      optimizer.step()
    seconds.append(time.process_time() - before)
  return statistics.median(seconds)


if __name__ == '__main__':
  # As in the JAX process, glibc keeps freed memory: M_MMAP_MAX = 0, and no M_TRIM_THRESHOLD.
  for option in (-4, 0), (-1, -1):
    ctypes.CDLL(None).mallopt(*option)
  torch.set_num_threads(1)
  codes = {'quantized_all_reduce': Levels(), 'error_feedback': Signs()}
  sizes = list(map(int, sys.argv[1:]))
  print(json.dumps({k: seconds_per_step(x, *sizes) for k, x in codes.items()}))

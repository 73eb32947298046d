"""The peers of the part `speed`: PyTorch's fused AdamW, alone and after torchft's codec.

  python experiments/on_gpu/peers_torch.py SHAPES WORKERS

It prints their milliseconds per update as JSON. The codec runs only if torchft is installed. It
encodes the gradients in eight bits, reduces one worker's share and decodes, but sends nothing.
"""

# pyright: reportMissingImports=false

import importlib.util
import json
import sys
import time
from collections.abc import Callable

import torch

_ROUND = 8  # updates between two waits for the device
_ROW = 4096  # entries per scale, if the codec gets one flat buffer


def milliseconds(function: Callable[[], object]) -> float:
  """Returns the time per call in the fastest of six rounds."""
  seconds = []
  for _ in range(6):
    torch.cuda.synchronize()
    begin = time.perf_counter()
    for _ in range(_ROUND):
      function()
    torch.cuda.synchronize()
    seconds.append(time.perf_counter() - begin)
  return 1e3 * min(seconds) / _ROUND


def codec_milliseconds(gradients: list[torch.Tensor], workers: int) -> float:
  """Returns the time of torchft's three kernels."""
  from torchft import quantization

  def exchange():
    message = quantization.fused_quantize_into_fp8(gradients, workers)
    mean = torch.distributed.ReduceOp.AVG
    quantization.fused_reduce_fp8(gradients, message, workers, 0, mean)
    quantization.fused_dequantize_from_fp8(gradients, message, workers)

  return milliseconds(exchange)


def measure(shapes: list[list[int]], workers: int) -> dict[str, float]:
  """Returns the times. The codec gets the leaves or one flat buffer, whichever is faster."""
  params = [torch.randn(x, device='cuda') for x in shapes]
  gradients = list(map(torch.randn_like, params))
  for x, gradient in zip(params, gradients, strict=True):
    x.grad = gradient
  adamw = milliseconds(torch.optim.AdamW(params, fused=True).step)
  if not importlib.util.find_spec('torchft'):
    return {'adamw_ms': adamw}
  rows = sum(x.numel() for x in params) // _ROW
  flat = [torch.randn(rows, _ROW, device='cuda')]
  codec = min(codec_milliseconds(x, workers) for x in (gradients, flat))
  return {'adamw_ms': adamw, 'torchft_ms': adamw + codec}


if __name__ == '__main__':
  print(json.dumps(measure(*map(json.loads, sys.argv[1:]))))

"""One host of the network benchmark that trains with PyTorch's DistributedDataParallel.

It trains the task `text` of `tasks` from the same parameters on the same
batches, with the communication hooks that come with PyTorch. It reads and
answers lines as `network_jax` does, and needs only PyTorch.
"""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import (
  default_hooks,
  post_localSGD_hook,
  powerSGD_hook,
)
from torch.distributed.algorithms.model_averaging import averagers
from torch.distributed.optim import PostLocalSGDOptimizer
from torch.nn import functional

from experiments.benchmarks import hosts
from experiments.benchmarks.slow_links.muon_torch import Muon, adamw

PERIOD = 8
# The methods that have run in this process: a first run takes longer.
_WARM: set[str] = set()


class Model(nn.Module):
  """The transformer, from the parameters of the library's model."""

  def __init__(self, weights: dict[str, np.ndarray]):
    super().__init__()
    self.names = {name: name.replace('/', ' ') for name in weights}
    self.weights = nn.ParameterDict(
      {self.names[name]: torch.tensor(x) for name, x in weights.items()}
    )

  def get(self, name: str) -> torch.Tensor:
    """Returns a parameter by its path."""
    return self.weights[self.names[name]]

  def forward(self, tokens: torch.Tensor) -> torch.Tensor:
    """Returns the logits of a decoder with two blocks and four heads."""

    def norm(x, name):
      return functional.rms_norm(
        x, x.shape[-1:], self.get(f'{name}/scale'), 1e-6
      )

    def dense(x, name):
      return x @ self.get(f'{name}/kernel')

    x = self.get('embed/embedding')[tokens] + self.get('positions')
    batch, length, width = x.shape
    for block in ('block_0', 'block_1'):
      heads = dense(norm(x, f'{block}/norm_0'), f'{block}/query_key_value')
      heads = heads.view(batch, length, 3, 4, width // 4).permute(2, 0, 3, 1, 4)
      attended = functional.scaled_dot_product_attention(*heads, is_causal=True)
      attended = attended.transpose(1, 2).reshape(x.shape)
      x = x + dense(attended, f'{block}/attention_out')
      inner = dense(norm(x, f'{block}/norm_1'), f'{block}/mlp_in')
      inner = functional.gelu(inner, approximate='tanh')
      x = x + dense(inner, f'{block}/mlp_out')
    return dense(norm(x, 'norm'), 'head')


def _optimizer(model: Model, name: str, learning_rate: float) -> Any:
  """Returns 'Muon' or 'AdamW'."""
  if name == 'Muon':
    return Muon(model, learning_rate)
  return adamw(model.parameters(), learning_rate)


def distribute(
  model: nn.Module, optimizer: torch.optim.Optimizer, method: str
) -> tuple[nn.Module, Any]:
  """Returns the model and the optimizer of a method of PyTorch."""
  # With its default, which makes several buckets, PowerSGD waits forever on Gloo.
  bucket = 10_000 if method == 'PowerSGD' else None
  net = nn.parallel.DistributedDataParallel(
    model, gradient_as_bucket_view=True, bucket_cap_mb=bucket
  )
  if method == 'float16':
    net.register_comm_hook(None, default_hooks.fp16_compress_hook)
  elif method == 'PowerSGD':
    state = powerSGD_hook.PowerSGDState(
      None, matrix_approximation_rank=4, start_powerSGD_iter=2
    )
    net.register_comm_hook(state, powerSGD_hook.powerSGD_hook)
  elif method.startswith('local steps'):
    period = int(method.partition(' of ')[2] or PERIOD)
    state = post_localSGD_hook.PostLocalSGDState(
      None, None, start_localSGD_iter=0, post_local_gradient_allreduce=False
    )
    net.register_comm_hook(state, post_localSGD_hook.post_localSGD_hook)
    averager = averagers.PeriodicModelAverager(period, warmup_steps=period - 1)
    optimizer = PostLocalSGDOptimizer(optimizer, averager)
  return net, optimizer


def run(
  file: str,
  method: str,
  calls: int,
  target: float | None,
  learning_rate: float,
) -> dict[str, list[float]]:
  """Trains, and measures like `network_jax.run`.

  Args:
    file: an archive with the parameters, the batches of all hosts and the test
      set, see `network.save_task`.
    method: one of PyTorch's in `recipes.METHODS`.
    calls: the largest number of calls.
    target: the run ends at this test loss; None to train without evaluation.
    learning_rate: that of the optimizer in the method's name.
  """
  with np.load(file) as archive:
    arrays = dict(archive)
  weights = {
    name.removeprefix('params/'): x
    for name, x in arrays.items()
    if name.startswith('params/')
  }

  def tensors(name: str) -> list[torch.Tensor]:
    x = torch.tensor(arrays[f'{name}inputs'])
    return [x, torch.tensor(arrays[f'{name}targets']).long()]

  inputs, targets = tensors('')
  batches = arrays['batches'][:, dist.get_rank()]

  def loss(model: Callable, inputs: Any, targets: Any) -> torch.Tensor:
    logits = model(inputs)
    return functional.cross_entropy(logits.flatten(0, -2), targets.flatten())

  def start() -> tuple[nn.Module, Any, nn.Module]:
    model = Model(weights)
    name, _, hook = method.rpartition(', ')
    optimizer = _optimizer(model, name, learning_rate)
    return *distribute(model, optimizer, hook), model

  def advance(net: nn.Module, optimizer: Any, first: int) -> None:
    for batch in batches[first : first + PERIOD]:
      optimizer.zero_grad()
      loss(net, inputs[batch], targets[batch]).backward()
      optimizer.step()

  # The first steps of a method, which are slower, are not measured.
  if method not in _WARM:
    _WARM.add(method)
    net, optimizer, _ = start()
    advance(net, optimizer, 0)
  net, optimizer, model = start()
  result = {'seconds': [], 'bytes': [], 'losses': []}
  for call in range(calls):
    dist.barrier()
    sent = hosts.bytes_on_link()
    begin = time.perf_counter()
    advance(net, optimizer, PERIOD * call)
    result['seconds'].append(time.perf_counter() - begin)
    result['bytes'].append(hosts.bytes_on_link() - sent)
    if target is not None:
      test_loss = torch.zeros(())
      if dist.get_rank() == 0:
        with torch.no_grad():
          test_loss = loss(model, *tensors('test_'))
      dist.broadcast(test_loss, 0)
      result['losses'].append(float(test_loss))
      if result['losses'][-1] <= target:
        break
  return result


def connect() -> None:
  """Takes one core, and joins the other hosts."""
  hosts.share_cores(int(os.environ['RANK']))
  torch.set_num_threads(1)
  dist.init_process_group('gloo')


def main() -> None:
  """Answers every line of the input."""
  connect()
  for line in sys.stdin:
    result = run(**json.loads(line))
    if dist.get_rank() == 0:
      print('RESULT', json.dumps(result), flush=True)


if __name__ == '__main__':
  main()

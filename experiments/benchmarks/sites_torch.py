"""One host of `sites` that runs torchft's DiLoCo, with the same model and inner optimizer.

It takes the file of the weights and a JSON object of sizes, trains on random tokens,
and logs each round as the trainer does. It needs only PyTorch and torchft.
"""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import json
import os
import sys
from typing import Any

import numpy as np
import torch
import torchft
from torch.nn import functional
from torchft import coordination, local_sgd

from experiments.benchmarks.slow_links import network_torch

_LIGHTHOUSE_PORT = 29510


def connect(model: Any, host: int, addresses: list[str]) -> tuple[Any, Any]:
  """Returns torchft's manager of a model, and the servers that must stay alive as long as it."""
  lighthouse = None
  if not host:
    lighthouse = coordination.LighthouseServer(
      f'{addresses[0]}:{_LIGHTHOUSE_PORT}', min_replicas=len(addresses)
    )
  store = torch.distributed.TCPStore(
    addresses[host], 0, is_master=True, wait_for_workers=False
  )
  manager = torchft.Manager(
    torchft.ProcessGroupGloo(),
    model.load_state_dict,
    model.state_dict,
    min_replica_size=len(addresses),
    use_async_quorum=False,
    rank=0,
    world_size=1,
    store_addr=addresses[host],
    store_port=store.port,
    lighthouse_addr=f'http://{addresses[0]}:{_LIGHTHOUSE_PORT}',
    replica_id=str(host),
    hostname=addresses[host],
    init_sync=False,
  )
  return manager, (lighthouse, store)


def main(
  file: str,
  *,
  host: int,
  addresses: list[str],
  batch: int,
  period: int,
  steps: int,
) -> None:
  """Trains for so many steps."""
  torch.set_num_threads(1)
  with np.load(file) as archive:
    model = network_torch.Model(dict(archive))
  manager, servers = connect(model, host, addresses)
  inner = network_torch.Muon(model, 0.001)
  outer = torch.optim.SGD(model.parameters(), 0.9, momentum=0.8, nesterov=True)
  length, _ = model.get('positions').shape
  # Its hooks go on the optimizer that steps last.
  with local_sgd.DiLoCo(
    manager,
    [model],
    inner.optimizers[-1],
    outer,
    period,
    pin_memory=False,
    use_bucketization=True,
  ):
    for step in range(1, steps + 1):
      tokens = torch.randint(256, (batch, length + 1))
      inner.zero_grad()
      logits = model(tokens[:, :-1]).flatten(0, 1)
      functional.cross_entropy(logits, tokens[:, 1:].flatten()).backward()
      inner.step()
      if step % period == 0:
        print(f'host {host} step {step}/{steps}', flush=True)
  if manager.current_step() != steps // period:
    sys.exit('torchft has discarded a round')
  del servers
  os._exit(0)  # Its threads would wait for the lighthouse.


if __name__ == '__main__':
  main(sys.argv[1], **json.loads(sys.argv[2]))

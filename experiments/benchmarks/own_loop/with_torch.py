"""One site of torchft's DiLoCo in this benchmark. Its argument is a JSON object."""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import json
import sys

import torch
import torchft
from torch.nn import functional
from torchft import coordination, local_sgd

from experiments.benchmarks.own_loop import task

_LIGHTHOUSE_PORT = 29510


def main(
  addresses: list[str], site: int, period: int, outer: list[float]
) -> None:
  """Races to the target, with the outer learning rate and momentum. Site 0 has the lighthouse."""
  torch.set_num_threads(1)
  address = f'{addresses[0]}:{_LIGHTHOUSE_PORT}'
  lighthouse = site or coordination.LighthouseServer(
    address, min_replicas=task.SITES
  )
  model = torch.nn.ParameterList(map(torch.tensor, task.first_weights()))
  data = task.Data()

  def loss_of(batch):
    batch = torch.tensor(batch).long()
    table, *hidden, last = model
    x = table[batch[:, :-1]].flatten(1)
    for matrix in hidden:
      x = functional.relu(x @ matrix)
    return functional.cross_entropy(x @ last, batch[:, -1])

  store = torch.distributed.TCPStore(
    addresses[site], 0, is_master=True, wait_for_workers=False
  )
  manager = torchft.Manager(
    torchft.ProcessGroupGloo(),
    model.load_state_dict,
    model.state_dict,
    min_replica_size=task.SITES,
    use_async_quorum=False,
    rank=0,
    world_size=1,
    store_addr=addresses[site],
    store_port=store.port,
    lighthouse_addr=f'http://{address}',
    replica_id=str(site),
    hostname=addresses[site],
    init_sync=False,
  )
  inner = torch.optim.Adam(model.parameters(), task.LEARNING_RATE, fused=True)
  nesterov = torch.optim.SGD(model.parameters(), *outer, nesterov=True)

  def train(i):
    inner.zero_grad()
    loss_of(data.read(site, i)).backward()
    inner.step()

  evaluate = torch.no_grad()(lambda: float(loss_of(data.test)))
  options = {'pin_memory': False, 'use_bucketization': True}
  with local_sgd.DiLoCo(manager, [model], inner, nesterov, period, **options):
    task.race(range(task.MOST_STEPS), period, train, evaluate)
  del lighthouse


if __name__ == '__main__':
  main(**json.loads(sys.argv[1]))

"""One site of torchft's DiLoCo in this benchmark. Its argument is a JSON object."""

# PyTorch is no dependency.
# pyright: reportMissingImports=false

from __future__ import annotations

import json
import sys

import torch
from torch.nn import functional
from torchft import local_sgd

from experiments.benchmarks import sites_torch
from experiments.benchmarks.own_loop import task


def main(
  addresses: list[str], site: int, period: int, outer: list[float]
) -> None:
  """Races to the target, with the outer learning rate and momentum. Site 0 has the lighthouse."""
  torch.set_num_threads(1)
  model = torch.nn.ParameterList(map(torch.tensor, task.first_weights()))
  data = task.Data()

  def loss_of(batch):
    batch = torch.tensor(batch).long()
    table, *hidden, last = model
    x = table[batch[:, :-1]].flatten(1)
    for matrix in hidden:
      x = functional.relu(x @ matrix)
    return functional.cross_entropy(x @ last, batch[:, -1])

  manager, servers = sites_torch.connect(model, site, addresses)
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
  del servers


if __name__ == '__main__':
  main(**json.loads(sys.argv[1]))

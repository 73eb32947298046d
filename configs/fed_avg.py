"""598 roles of Shakespeare are clients, ten of which train in each round: federated averaging.

Claim: FedSGD averages one gradient per client and round. Federated averaging
needs far fewer rounds and bytes to a test loss of 2.5 if each client trains for
one epoch per round, and fewer still with five.

Results: experiments/results/fed_avg.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun fed_avg`
writes the file.

A worker plays a new client in each round, and clients are weighted by their
number of lines. The loss is evaluated every 20, 5 and 2 rounds. The longest
roles, a quarter of the clients, do not finish their epochs: a round ends after 25
and 125 steps of ten lines. FedSGD takes 50 lines per client, some of them twice
if a client has fewer.

Tuning: the learning rate is 1 in all runs; FedSGD diverges with 2.

Time: about half a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=fed_avg --workdir=runs/fed_avg` with
`--seeds=5`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'fed_avg_5') -> ml_collections.ConfigDict:
  config = base.get_base()
  workers = 10
  config.update(workers=workers, clients=598)
  config.dataset = {
    'name': 'shakespeare',
    'sequence_length': 32,
    'test_fraction': 0.02,
  }
  config.split = {'name': 'by_client'}
  config.model = {'name': 'transformer', 'width': 32, 'depth': 1, 'heads': 2}

  def rounds(
    count: int, *, every: int, period: int, epochs: int, batch: int
  ) -> dict[str, Any]:
    """Returns the fields of a run of `count` rounds that is evaluated `every` few rounds."""
    return base.rounds(
      count,
      every=every,
      period=period,
      batch_size=batch * workers,
      feed={'name': 'drawn_clients', 'period': period, 'epochs': epochs},
      algorithm={'name': 'fed_avg', 'learning_rate': 1.0, 'period': period},
    )

  variants: dict[str, dict[str, Any]] = {
    'fed_sgd': rounds(600, every=20, period=1, epochs=1, batch=50),
    'fed_avg_1': rounds(60, every=5, period=25, epochs=1, batch=10),
    'fed_avg_5': rounds(20, every=2, period=125, epochs=5, batch=10),
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **rounds(2, every=1, period=4, epochs=1, batch=10),
    'dataset': {'name': 'shakespeare', 'sequence_length': 16, 'roles': 12},
    'clients': 12,
    'workers': 4,
    'batch_size': 16,
    'model': {'name': 'transformer', 'width': 8, 'depth': 1, 'heads': 2},
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs one step per round, then one epoch, then five."""
  add(variant='fed_sgd')
  add(variant='fed_avg_1')
  add(variant='fed_avg_5')

"""Ten clients of five speeds learn the digits, and a server trains what is too slow for them.

Claim: if slow clients train only the first layers of the model, and a server the
others at the same time (DTFL), a round takes less time than with FedAvg. How much
less depends on the activations that clients send. The paper reports up to 80 %
less time to an accuracy. Such a saving appears with the sizes in its public code
(`dtfl_tenth`), which are a tenth of the real ones. With the real sizes (`dtfl`),
the saving is much smaller.

Results: experiments/results/dtfl.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun dtfl` writes
the file.

FedAvg and DTFL differ in the time of a round; their rounds to the target differ
only by noise. In the last six runs, all clients are in one tier. As in the paper,
a larger part at the client is not always slower, because it sends less.

The scheduler gives the whole model to the eight fastest clients. It minimizes the
time of a round, and does not know that rounds with all clients in tier 3 or 4,
which are about as long, may teach more: their advantage is within the noise.
Links are those of the public code, in MiB/s. With the Mbit/s of the paper and the
real sizes, the scheduler leaves the whole model with every client, which is
FedAvg.

What is simulated: a step costs what a batch of 100 images costs with ResNet-56,
and in tier 3 it sends 12.5 MiB of activations. What is trained: an MLP with six
hidden layers, which has as many tiers. With `--config.runtime=ray`, a client
holds only its tier, and sends the activations of the MLP.
`jax-dsgd clients runs/dtfl/00*/seed=0` shows who holds which digits.

Tuning: the learning rate, 0.1, is the same for all; with 0.3 some runs diverged.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=dtfl --workdir=runs/dtfl` with `--seeds=5`.
"""

from __future__ import annotations

import pathlib
from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base

# ResNet-56 in six tiers, and whole: seconds per batch of 100 images at the
# client and at the server, and MiB that the client sends.
_CLIENT = (0.019, 0.037, 0.060, 0.065, 0.118, 0.160, 0.165)
_SERVER = (0.133, 0.105, 0.098, 0.063, 0.026, 0.005, 0.0)
_ACTIVATIONS = (25.0, 25.0, 12.5, 12.5, 6.25, 6.25, 0.0)


def get_config(variant: str = 'dtfl') -> ml_collections.ConfigDict:
  config = base.get_base()
  period = 9  # one epoch of a client with an average number of examples
  rounds = 60
  config.update(
    workers=10,
    batch_size=160,
    steps=rounds * period,
    local_steps=period,
    log_every=period,
    eval_every=period,
    checkpoint_every=rounds * period,
  )
  config.split = {'name': 'dirichlet', 'alpha': 0.5, 'min_examples': 16}
  config.model = {'name': 'tiered_mlp', 'hidden': (32,) * 6}
  config.algorithm = {
    'name': 'fed_avg',
    'learning_rate': 0.1,
    'period': period,
    'own': {'name': 'jax_dsgd.trainer.models:heads_of_clients'},
  }
  machines = pathlib.Path(__file__).with_suffix('.yaml')
  config.cluster = {'name': 'from_yaml', 'path': str(machines)}

  def tiers(*, fraction_sent: float = 1.0, **options: Any) -> dict[str, Any]:
    """Returns the policy of DTFL, or of all clients in one tier."""
    policy = {
      'name': 'dynamic_tiers',
      'client': [seconds / _CLIENT[-1] for seconds in _CLIENT],
      'server': list(_SERVER),
      'nbytes': [fraction_sent * 2**20 * x for x in _ACTIVATIONS],
      **options,
    }
    return {'policy': policy}

  variants: dict[str, dict[str, Any]] = {
    'fed_avg': {'policy': {'name': 'bulk'}},
    'dtfl': tiers(),
    # The sizes in the public code are a tenth of the real ones.
    'dtfl_tenth': tiers(fraction_sent=0.1),
  }
  for tier in range(1, 7):
    variants[f'tier_{tier}'] = tiers(tier=tier)
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **variants['dtfl'],
    'model': {'name': 'tiered_mlp', 'hidden': (8,) * 6},
    'steps': 2 * period,
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs whole models, then tiers by the scheduler, then each tier for all clients."""
  add(variant='fed_avg')
  add(variant='dtfl')
  add(variant='dtfl_tenth')
  for tier in range(1, 7):
    add(variant=f'tier_{tier}')

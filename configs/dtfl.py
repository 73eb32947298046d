"""Ten clients of five speeds learn the digits, and a server trains what is too slow for them.

Claim: if slow clients train only the first layers of the model, and a server
the others at the same time (DTFL), the same accuracy takes less time than with
FedAvg. How much less depends on the activations that clients send. The paper
reports up to 80 % less. That is what comes out with the sizes in its public
code, which are a tenth of the real ones. With the real sizes it is 17 %.

Expected on 359 test images: mean ± standard deviation of 5 seeds, for the first
evaluation with an accuracy of 90 %, in simulated seconds. FedAvg and DTFL differ
in time and not in rounds:

  run         rounds to 90 %     sim. s  accuracy after 60 rounds
  fed_avg             26 ± 3   666 ± 87                  96 ± 1 %
  dtfl                27 ± 3   555 ± 71                  96 ± 1 %
  dtfl_tenth          27 ± 6   141 ± 34              95.2 ± 0.7 %
  tier_1              24 ± 4  620 ± 110              95.4 ± 0.8 %
  tier_2              23 ± 3   655 ± 78                  95 ± 1 %
  tier_3              22 ± 3   460 ± 64              95.4 ± 0.8 %
  tier_4              24 ± 4   503 ± 83                  95 ± 1 %
  tier_5              26 ± 4   632 ± 97                  95 ± 1 %
  tier_6              33 ± 8  1011 ± 252                 94 ± 1 %

The learning rate, 0.1, is the same for all; with 0.3 some runs
diverged. A round of `dtfl` takes 20 % less than one of `fed_avg`, whatever the
target; the rest is noise in the number of rounds.

In the last six all clients are in one tier. As in the paper, a larger part at
the client is not always slower, because it sends less.

The scheduler gives the whole model to the eight fastest clients. It minimizes
the seconds of a round, and does not know that rounds with all clients in tier 3
or 4, which are as long, may teach more: their advantage is within the noise.

Links are those of the public code, in MiB/s. With the Mbit/s of the paper, the
scheduler leaves the whole model with every client, which is FedAvg. Seconds of a
round of 50 batches by `planning.plan_tiers`; FedAvg takes 142:

  activations   Mbit/s  MiB/s
  real             142    114
  a tenth          104     29

What is simulated: a step costs what a batch of 100 images costs with ResNet-56.
What is trained: a perceptron with six hidden layers, which has as many tiers.
The bytes in the tables of the sweep are those of its parameters. Each client
sends 3.3 MB of them, and in tier 3 also 12.5 MiB of simulated activations per
step. With `--config.runtime=ray`, a client holds only its tier, and sends the
activations of the perceptron.

Time: 5 s per run on one core, 4 minutes for all 45.

Command: `jax-dsgd sweep --config=dtfl --workdir=runs/dtfl`
with `--seeds=5`, then `jax-dsgd report --target=0.9 runs/dtfl/0*` for
the steps (9 per round) and simulated seconds to 90 %, and
`jax-dsgd clients runs/dtfl/00*/seed=0` for who holds which digits.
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

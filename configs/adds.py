"""Ten clients have about four roles of Shakespeare each, and hold half of the model.

Claim: clients that train subnets save bytes only at first, also if they learn
which units their text needs. Subnets reach 40 % with fewer bytes than whole models,
45 % with slightly more, and 48 % with half more. Learned subnets are not better
than random ones. The paper of ADDS reports large savings. (Its equations are a
reconstruction, see `algorithms.adds`.)

Expected: the accuracy of the next character on 5,023 test examples, and the
rounds and MB on a client's link until the paper's targets were first reached;
mean ± standard deviation of 5 seeds:

  run      rounds to 40 %      MB  rounds to 45 %        MB    at the end   MB
  fed_avg              40      31       124 ± 11     96 ± 9  50.0 ± 0.2 %  388
  random           56 ± 9  23 ± 4       256 ± 17    105 ± 7  48.4 ± 0.4 %  411
  adds            60 ± 14  25 ± 6       276 ± 26   114 ± 11  48.1 ± 0.3 %  411

The third target is 50 %. Three of the five seeds reached it with whole models,
after 350 to 430 rounds, and none did with subnets.

A client sends the values that it holds, and its mask as bits. These bytes are
modeled; with `--config.runtime=ray` clients really send only subnets. The accuracy was
evaluated every 8 MB: every 10 rounds of FedAvg, and every 20 of the others. The
learning rate, 2, was the best of 0.5, 1 and 2 for FedAvg with a smaller model and
one seed; 4 diverges. It was not tuned for subnets, and neither was the rate at
which they are learned, so the comparison favors whole models.

Time: 3 minutes per run of FedAvg and 10 minutes per run of the others, on one
core, and an hour for all on two.

Command: `jax-dsgd sweep --config=adds --workdir=runs/adds`
with `--seeds=5`, then `jax-dsgd report --target=0.45 runs/adds/0*` for
the steps, 20 per round.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'adds') -> ml_collections.ConfigDict:
  config = base.get_base()
  rate = base.decaying(config, 2.0)
  workers = 10
  period = 20
  config.update(workers=workers, batch_size=32 * workers)
  text = {
    'name': 'shakespeare',
    'sequence_length': 8,
    'test_fraction': 0.005,
    'roles': 40,
    'next_only': True,
  }
  config.dataset = text
  config.split = {'name': 'by_client'}
  config.model = {'name': 'mlp', 'hidden': (512,), 'embedding': 16}

  def rounds(
    count: int, *, every: int, algorithm: str, **options: Any
  ) -> dict[str, Any]:
    """Returns the fields of a run of `count` rounds that is evaluated `every` few rounds."""
    method = {'name': algorithm, 'learning_rate': rate, 'period': period}
    return base.rounds(
      count, every=every, period=period, algorithm={**method, **options}
    )

  # Subnets of half of the model take twice the rounds for the same bytes.
  subnets = {
    'algorithm': 'adds',
    'units': {'name': 'jax_dsgd.trainer.models:hidden_units', 'layers': 1},
    'budget': 0.5,
  }
  variants: dict[str, dict[str, Any]] = {
    'fed_avg': rounds(500, every=10, algorithm='fed_avg'),
    'random': rounds(1000, every=20, mask_rate=0.0, **subnets),
    'adds': rounds(1000, every=20, **subnets),
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {
    **rounds(2, every=1, **subnets),
    'dataset': {**text, 'roles': 4},
    'workers': 4,
    'batch_size': 16,
    'model': {'name': 'mlp', 'hidden': (8,), 'embedding': 2},
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs whole models, then random subnets, then learned ones."""
  add(variant='fed_avg')
  add(variant='random')
  add(variant='adds')

"""Twenty workers learn the digits, two of them five times slower: should the others wait?

Claim: for the loss at a given simulated time, it matters more who waits for
whom than how old the gradients are. It is slowest to wait for all workers
(BSP), or for all that are five steps behind (SSP). ASP, where nobody waits, and
PSP, where each worker waits for one other, drawn at random, reach the final
loss of BSP in a quarter of its time. If each round takes the 18 fastest
workers, it takes a third or less. Groups of four without a server (partial
all-reduce, with the filter for workers that fall behind) take somewhat longer,
and send most.

Expected after 145 simulated seconds, on 359 test images: mean ± standard
deviation of 5 seeds. `to bsp` is the simulated time, in seconds, at which a run
reaches the final test loss of BSP with the same seed:

  run                  test loss      accuracy   MB on a link    to bsp
  bsp                0.33 ± 0.03      92 ± 2 %          0.253   144 ± 4
  ssp                0.28 ± 0.04      93 ± 2 %          0.314  115 ± 12
  psp                0.13 ± 0.03      96 ± 1 %          1.199    35 ± 2
  asp                0.12 ± 0.02  96.5 ± 0.5 %          1.301    31 ± 3
  fastest            0.14 ± 0.03      96 ± 1 %          1.890    41 ± 7
  partial_allreduce  0.15 ± 0.03      96 ± 1 %          1.372    53 ± 6

The last four end at losses that cannot be distinguished. So gradients that are
19 updates old on average do little harm at this rate, and the sampling of PSP
has little to repair. With seed 0 the 18 fastest workers never include the two
slow ones, so the model does not learn from their examples.

Bytes: `fastest` counts a ring of all workers, and partial all-reduce one within
the group. The others count pushes, but not the answers of the server. A
step of `bsp`, `ssp`, `psp` and `asp` is a push; a step of `fastest` is a round;
a step of `partial_allreduce` is the averaging step of one group.

Time: 5 s to 10 s per run on 2 shared cores; one minute for the six runs of the
sweep.

Command: `jax-dsgd sweep --config=stragglers --workdir=runs/stragglers`
with `--seeds=5`, or one run:
`jax-dsgd train --config=stragglers:psp --workdir=runs/psp`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(variant: str = 'psp') -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=20, batch_size=320, eval_every=10, checkpoint_every=1000
  )
  config.split = {'name': 'dirichlet', 'alpha': 0.3, 'min_examples': 16}
  config.model = {'name': 'mlp', 'hidden': (32,)}
  config.cluster = {
    'name': 'with_stragglers',
    'fraction': 0.1,
    'factor': 5.0,
    'law': {'name': 'log_normal', 'seconds': 1.0, 'sigma': 0.2},
  }

  # A push has a twentieth of the rate of a mean, so that a gradient counts
  # equally in all methods.
  rate = 0.5
  pushed = {'name': 'async_sgd', 'learning_rate': rate / 20}
  # `steps` are what fits into 150 simulated seconds: pushes, rounds, or
  # averaging steps of groups.
  variants: dict[str, dict[str, Any]] = {
    'bsp': {
      'algorithm': pushed,
      'policy': {'name': 'bsp'},
      'steps': 560,
      'log_every': 20,
    },
    'ssp': {
      'algorithm': pushed,
      'policy': {'name': 'ssp', 'slack': 4},
      'steps': 680,
      'log_every': 20,
    },
    'psp': {
      'algorithm': pushed,
      'policy': {'name': 'psp', 'sample': 1},
      'steps': 2560,
      'log_every': 20,
    },
    'asp': {
      'algorithm': pushed,
      'policy': {'name': 'asp'},
      'steps': 2770,
      'log_every': 20,
    },
    'fastest': {
      'algorithm': {'name': 'allreduce_sgd', 'learning_rate': rate},
      'policy': {'name': 'fastest', 'k': 18},
      'steps': 106,
      'log_every': 1,
      'eval_every': 2,
    },
    'partial_allreduce': {
      'algorithm': {'name': 'prague_sgd', 'learning_rate': rate},
      'policy': {'name': 'group_generator', 'size': 4, 'threshold': 4},
      'steps': 615,
      'log_every': 5,
    },
  }
  # A few steps of a small run, for the tests.
  variants['smoke'] = {**variants['psp'], 'steps': 60}
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs the barriers from BSP to ASP, then the fastest workers, then groups without a server."""
  add(variant='bsp')
  add(variant='ssp')
  add(variant='psp')
  add(variant='asp')
  add(variant='fastest')
  add(variant='partial_allreduce')

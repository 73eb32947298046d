"""Twenty workers learn the digits, two of them five times slower: should the others wait?

Claim: for the loss at a given simulated time, who waits for whom matters more
than how stale the gradients are. It is slowest to wait for all workers (BSP), or
for all that are five steps behind (SSP). ASP, where nobody waits, and PSP, where
each worker waits for one other, drawn at random, reach the final loss of BSP
several times sooner. Rounds of the 18 fastest workers (`fastest`) take about as
long, and put the most bytes on a worker's link. Groups of four without a server
(partial all-reduce, with the filter for slow workers) take somewhat longer, and
send about as much as ASP.

Results: experiments/results/stragglers.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun stragglers`
writes the file.

The last four end at losses that cannot be distinguished. So stale gradients do
little harm at this learning rate, and the sampling of PSP has little to repair.
With seed 0, the 18 fastest workers never include the two slow ones, so the model
does not learn from their examples.

Link bytes are those of one worker in one direction. `fastest` counts a ring of
all workers, and partial all-reduce one within the group. The others use a
parameter server, whose link carries the pushes of all 20 workers in, and as many
answers out: it is the busiest link of all runs. A step of `bsp`, `ssp`, `psp` and
`asp` is a push; a step of `fastest` is a round; a step of `partial_allreduce` is
the averaging step of one group.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=stragglers --workdir=runs/stragglers` with
`--seeds=5`, or one run:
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
    workers=20, batch_size=320, eval_every=20, checkpoint_every=1000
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
      'eval_every': 10,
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

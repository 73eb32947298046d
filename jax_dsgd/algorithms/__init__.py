"""Published methods: short functions, named as in their papers, that return chains of transforms.

This is the catalog; the six methods at the top of the package need no tuning.
For AdamW and Muon, use those six. They exchange the optimizer's updates, because
these optimizers do not tolerate the delay of error feedback before them.

* Compression: `d_qsgd`, `power_sgd`; over slow links `demo`,
  `cocktail_sgd`; with orthonormalized steps `dion`, `dion2`.
* Error feedback: `topk_sgd`, `ef_sign_sgd`, `d_ef_sgd`,
  `linear_ef_sgd`, `saef_sgd`, `sasg`; with compressed differences `diana`,
  `ef21_sgd`, `ef21_momentum_sgd`.
* Sign momentum: `signum`; with local steps
  `distributed_sign_momentum`.
* Gossip: `dsgd`, `d_psgd`, `hierarchical_dsgd`, `stochastic_gradient_push`,
  `wagma_sgd`, `prague_sgd`; compressed `choco_sgd`, `deep_squeeze`,
  `squarm_sgd`.
* Gossip on heterogeneous data: `gradient_tracking`, `momentum_tracking`,
  `exact_diffusion`, `decent_lam`, `qg_dsgdm`, `lazy_dual_ascent`.
* Dense: `allreduce_sgd`, `lsgd`, `large_batch_sgd`.
* Adaptive: `cd_adam`, `one_bit_adam`, `quantized_adam`; with a part of the state on
  each worker `distributed_muon`.
* Local steps: `local_sgd`, `slow_mo`, `diloco`, `muloco`;
  overlapped with communication `overlap_local_sgd`,
  `streaming_diloco`, `dream_ddp`; on machines that fail `decoupled_diloco`; over
  slow links `sparse_loco`, `no_loco`, `geo_mesh`; with a trained network `lopt_a`,
  `lagg_a`.
* Federated: `fed_avg`, `fed_opt`, `fed_prox`, `scaffold`, `bvr_l_sgd`; with clients
  that hold a part of the model `adds`.
* Momentum: `scaled_momentum_sgd`; for sparse messages `dgc_sgd`,
  `synchronous_dgs`.
* Cyclic data: `mm_psgd`, `mc_psgd`.
* Embedding tables: `sparse_2d`.

Integer and boolean leaves of the parameters stay. For steps in a `jax.lax.scan`
leave them out with `optax.masked`, since optax's own momentum makes floats of
them.

Asynchronous methods, with a parameter server, are in `servers`.

Every method has an example like this one, where `jnp` is `jax.numpy`. It
emulates a few workers by `jax.vmap`. Their losses have different minima, and
the method finds the minimum of the mean loss.

>>> tx = allreduce_sgd(0.5, axis_name='workers')
>>> x = jnp.zeros(4)  # one parameter per worker
>>> state = jax.vmap(tx.init)(x)
>>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
>>> for _ in range(10):  # worker w minimizes (x - w)^2 / 2
...   updates, state = update(x - jnp.arange(4.0), state, x)
...   x = x + updates
>>> print(x.round(1))
[1.5 1.5 1.5 1.5]
"""

from jax_dsgd.algorithms._adaptive import cd_adam, one_bit_adam, quantized_adam
from jax_dsgd.algorithms._compression import (
  cocktail_sgd,
  d_qsgd,
  demo,
  power_sgd,
)
from jax_dsgd.algorithms._cyclic_data import mc_psgd, mm_psgd
from jax_dsgd.algorithms._dense import allreduce_sgd, lsgd
from jax_dsgd.algorithms._differences import diana, ef21_momentum_sgd, ef21_sgd
from jax_dsgd.algorithms._embeddings import sparse_2d
from jax_dsgd.algorithms._error_feedback import (
  d_ef_sgd,
  ef_sign_sgd,
  linear_ef_sgd,
  saef_sgd,
  sasg,
  topk_sgd,
)
from jax_dsgd.algorithms._federated import (
  adds,
  bvr_l_sgd,
  fed_avg,
  fed_opt,
  fed_prox,
  scaffold,
)
from jax_dsgd.algorithms._gossip import (
  choco_sgd,
  d_psgd,
  deep_squeeze,
  dsgd,
  hierarchical_dsgd,
  prague_sgd,
  squarm_sgd,
  stochastic_gradient_push,
  wagma_sgd,
)
from jax_dsgd.algorithms._large_batches import large_batch_sgd
from jax_dsgd.algorithms._learned import lagg_a, lopt_a
from jax_dsgd.algorithms._local_steps import (
  diloco,
  geo_mesh,
  local_sgd,
  muloco,
  no_loco,
  slow_mo,
  sparse_loco,
)
from jax_dsgd.algorithms._local_steps_decoupled import decoupled_diloco
from jax_dsgd.algorithms._local_steps_overlapped import (
  dream_ddp,
  overlap_local_sgd,
  streaming_diloco,
)
from jax_dsgd.algorithms._momentum import (
  dgc_sgd,
  scaled_momentum_sgd,
  synchronous_dgs,
)
from jax_dsgd.algorithms._orthonormal import dion, dion2
from jax_dsgd.algorithms._sharded import distributed_muon
from jax_dsgd.algorithms._sign_momentum import (
  distributed_sign_momentum,
  signum,
)
from jax_dsgd.algorithms._tracking import (
  decent_lam,
  exact_diffusion,
  gradient_tracking,
  lazy_dual_ascent,
  momentum_tracking,
  qg_dsgdm,
)

__all__ = (
  'adds',
  'allreduce_sgd',
  'bvr_l_sgd',
  'cd_adam',
  'choco_sgd',
  'cocktail_sgd',
  'd_ef_sgd',
  'd_psgd',
  'd_qsgd',
  'decent_lam',
  'decoupled_diloco',
  'deep_squeeze',
  'demo',
  'dgc_sgd',
  'diana',
  'diloco',
  'dion',
  'dion2',
  'distributed_muon',
  'distributed_sign_momentum',
  'dream_ddp',
  'dsgd',
  'ef21_momentum_sgd',
  'ef21_sgd',
  'ef_sign_sgd',
  'exact_diffusion',
  'fed_avg',
  'fed_opt',
  'fed_prox',
  'geo_mesh',
  'gradient_tracking',
  'hierarchical_dsgd',
  'lagg_a',
  'large_batch_sgd',
  'lazy_dual_ascent',
  'linear_ef_sgd',
  'local_sgd',
  'lopt_a',
  'lsgd',
  'mc_psgd',
  'mm_psgd',
  'momentum_tracking',
  'muloco',
  'no_loco',
  'one_bit_adam',
  'overlap_local_sgd',
  'power_sgd',
  'prague_sgd',
  'qg_dsgdm',
  'quantized_adam',
  'saef_sgd',
  'sasg',
  'scaffold',
  'scaled_momentum_sgd',
  'signum',
  'slow_mo',
  'sparse_2d',
  'sparse_loco',
  'squarm_sgd',
  'stochastic_gradient_push',
  'streaming_diloco',
  'synchronous_dgs',
  'topk_sgd',
  'wagma_sgd',
)

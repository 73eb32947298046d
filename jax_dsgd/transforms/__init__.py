"""Transforms: optax gradient transformations for training on several workers.

Chain them with any optax transform. Those that communicate take `axis_name`,
and run under `jax.vmap`, `jax.shard_map` and `jax.pmap` (see `runtime`).

* Means over workers: `mean_over`, `compressed_mean`, `mean_of_senders`, `low_rank_mean`,
  `lazy_mean`, `vote_majority`; `decay_after` keeps weight decay out of them.
  `sharded` runs an optimizer between the two ways of
  a mean, with a part of its state on each worker, and `clip_sharded` clips in it.
  `recompress`, `step_ahead` and
  `average_residual` refine a compressed mean; `in_basis` runs one on the
  coefficients in `cosine_basis` or `hadamard_basis`; `radial_mean` averages
  lengths and directions apart; `scale_by_frozen_adam` is the core of 1-bit Adam,
  `orthonormal_low_rank_mean` and `orthonormal_rows_mean` those of Dion and Dion2.
  `robust_mean` tolerates wrong workers, by one of the rules
  `coordinate_median`, `trimmed_mean`, `geometric_median`, `centered_clipping` and
  `norm_clipping`.
* Gossip with neighbors: `mix_neighbors`, `mix_compressed`, `mix_push_sum`,
  `mix_without_waiting`. `before_step`, `track_gradients`, `correct_diffusion`
  and `quasi_global_momentum` combine with any of them; `chebyshev` speeds up
  several rounds; `ascend_dual` solves the dual problem.
* Local steps: `local_steps`, with schedules of its period (`growing_period`,
  `listed_period`, `post_local_period`), rules for its inner state
  (`average_state`, `reset_state`) and `in_local_units` for its outer optimizer;
  `average_copies` needs no second copy of the parameters.
* Gradients and steps: `correct_drift`, `pull_to_start` and
  `recursive_gradients`, each with its `renew_...` rule for `local_steps`;
  `correct_bias` for normalized steps on non-IID data; `clip_by_mean_norm`;
  `proximal`, `reduce_variance`, `orthogonalize`, `sign_momentum`,
  `skip_nonfinite`, `stages`, `scale_by_rowwise_adagrad` for embedding tables
  and their `SparseRows`, and `accumulate` for larger batches. `gradients_of`
  gives `grad_fn` to methods that take gradients themselves, and
  `transform_gradients` puts clipping or weight decay in front of these.
* An optimizer for each worker: `muon_adamw`, whose choice of leaves
  `describe_muon` lists. `describe_optimizer` lists what the six methods find in any.
* For workers that are separate programs: `Cut`.
* Uneven rounds, directed by `Control`: `weighted_sum`, `coded_sum`,
  `mix_groups`, `fold_late`, `substitute_missing`, `only_when_active`,
  `skip_empty`, `limit_local_steps`; `sample_subnets` for clients that hold a part
  of the model; for stale gradients `discount_staleness`,
  `compensate_delay`, `delayed_nesterov`; for cyclic data `average_by_block`,
  `choose_chain_by_block`.

States are named tuples; `optax.tree.get(state, 'skipped')` reads a field by its
name.
"""

from jax_dsgd.transforms._base.active import only_when_active, skip_empty
from jax_dsgd.transforms._base.control import Control, limit_local_steps
from jax_dsgd.transforms._base.cut import Cut
from jax_dsgd.transforms._base.grad_fn import (
  GradFn,
  gradients_of,
  transform_gradients,
)
from jax_dsgd.transforms._base.schedule import Period, Phases
from jax_dsgd.transforms._base.sparse import SparseRows
from jax_dsgd.transforms._gossip.dual import ascend_dual, chebyshev
from jax_dsgd.transforms._gossip.mix import mix_compressed, mix_neighbors
from jax_dsgd.transforms._gossip.push_sum import mix_push_sum
from jax_dsgd.transforms._gossip.tracking import (
  before_step,
  correct_diffusion,
  quasi_global_momentum,
  track_gradients,
)
from jax_dsgd.transforms._gossip.wait_avoiding import mix_without_waiting
from jax_dsgd.transforms._gradients.accumulate import accumulate
from jax_dsgd.transforms._gradients.bias import correct_bias
from jax_dsgd.transforms._gradients.decay import decay_after
from jax_dsgd.transforms._gradients.mean_norm import clip_by_mean_norm
from jax_dsgd.transforms._gradients.momentum import (
  momentum_from_learning_rate,
  sign_momentum,
)
from jax_dsgd.transforms._gradients.muon import muon_adamw
from jax_dsgd.transforms._gradients.muon_leaves import describe_muon
from jax_dsgd.transforms._gradients.nonfinite import skip_nonfinite
from jax_dsgd.transforms._gradients.orthogonalize import orthogonalize
from jax_dsgd.transforms._gradients.proximal import (
  Prox,
  proximal,
  reduce_variance,
  soft_threshold,
)
from jax_dsgd.transforms._gradients.rowwise_adagrad import (
  scale_by_rowwise_adagrad,
)
from jax_dsgd.transforms._gradients.stages import stages
from jax_dsgd.transforms._local.blocks import (
  average_by_block,
  choose_chain_by_block,
)
from jax_dsgd.transforms._local.copies import average_copies
from jax_dsgd.transforms._local.drift import (
  correct_drift,
  pull_to_start,
  recursive_gradients,
  renew_drift_correction,
  renew_recursion,
  renew_start,
)
from jax_dsgd.transforms._local.periods import (
  growing_period,
  listed_period,
  post_local_period,
)
from jax_dsgd.transforms._local.state import OnSync, average_state, reset_state
from jax_dsgd.transforms._local.steps import LocalStepsState, local_steps
from jax_dsgd.transforms._local.subnets import (
  SubnetState,
  Units,
  sample_subnets,
)
from jax_dsgd.transforms._local.units import in_local_units
from jax_dsgd.transforms._mean.compressed import (
  compressed_mean,
  mean_of_senders,
)
from jax_dsgd.transforms._mean.dense import mean_over
from jax_dsgd.transforms._mean.frozen_adam import scale_by_frozen_adam
from jax_dsgd.transforms._mean.in_basis import (
  cosine_basis,
  hadamard_basis,
  in_basis,
)
from jax_dsgd.transforms._mean.lazy import lazy_mean
from jax_dsgd.transforms._mean.low_rank import Rank, low_rank_mean
from jax_dsgd.transforms._mean.orthonormal import (
  orthonormal_low_rank_mean,
  orthonormal_rows_mean,
)
from jax_dsgd.transforms._mean.radial import radial_mean
from jax_dsgd.transforms._mean.recompress import recompress
from jax_dsgd.transforms._mean.residual import average_residual, step_ahead
from jax_dsgd.transforms._mean.robust import (
  RobustRule,
  centered_clipping,
  coordinate_median,
  geometric_median,
  norm_clipping,
  robust_mean,
  trimmed_mean,
)
from jax_dsgd.transforms._mean.sharded import clip_sharded, sharded
from jax_dsgd.transforms._mean.vote import vote_majority
from jax_dsgd.transforms._methods.optimizer_traits import describe_optimizer
from jax_dsgd.transforms._uneven.coded import coded_sum, weighted_sum
from jax_dsgd.transforms._uneven.groups import mix_groups
from jax_dsgd.transforms._uneven.late import fold_late, substitute_missing
from jax_dsgd.transforms._uneven.staleness import (
  compensate_delay,
  delayed_nesterov,
  discount_staleness,
)

__all__ = (
  'Control',
  'Cut',
  'GradFn',
  'LocalStepsState',
  'OnSync',
  'Period',
  'Phases',
  'Prox',
  'Rank',
  'RobustRule',
  'SparseRows',
  'SubnetState',
  'Units',
  'accumulate',
  'ascend_dual',
  'average_by_block',
  'average_copies',
  'average_residual',
  'average_state',
  'before_step',
  'centered_clipping',
  'chebyshev',
  'choose_chain_by_block',
  'clip_by_mean_norm',
  'clip_sharded',
  'coded_sum',
  'compensate_delay',
  'compressed_mean',
  'coordinate_median',
  'correct_diffusion',
  'correct_drift',
  'cosine_basis',
  'correct_bias',
  'decay_after',
  'delayed_nesterov',
  'describe_muon',
  'describe_optimizer',
  'discount_staleness',
  'fold_late',
  'geometric_median',
  'gradients_of',
  'growing_period',
  'hadamard_basis',
  'in_basis',
  'in_local_units',
  'lazy_mean',
  'limit_local_steps',
  'listed_period',
  'local_steps',
  'low_rank_mean',
  'mean_of_senders',
  'mean_over',
  'mix_compressed',
  'mix_groups',
  'mix_neighbors',
  'mix_push_sum',
  'mix_without_waiting',
  'momentum_from_learning_rate',
  'muon_adamw',
  'norm_clipping',
  'only_when_active',
  'orthogonalize',
  'orthonormal_low_rank_mean',
  'orthonormal_rows_mean',
  'post_local_period',
  'proximal',
  'pull_to_start',
  'quasi_global_momentum',
  'radial_mean',
  'recompress',
  'recursive_gradients',
  'reduce_variance',
  'renew_drift_correction',
  'renew_recursion',
  'renew_start',
  'reset_state',
  'robust_mean',
  'sample_subnets',
  'scale_by_frozen_adam',
  'scale_by_rowwise_adagrad',
  'sharded',
  'sign_momentum',
  'skip_empty',
  'skip_nonfinite',
  'soft_threshold',
  'stages',
  'step_ahead',
  'substitute_missing',
  'track_gradients',
  'transform_gradients',
  'trimmed_mean',
  'vote_majority',
  'weighted_sum',
)

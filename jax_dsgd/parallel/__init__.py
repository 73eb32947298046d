"""Models that are cut across machines.

* Pipelines: `gpipe` runs the stages of a `StagedModel`, and
  `one_forward_one_backward` trains them with less memory. `split_stages`
  distributes the parameters, and `join_stages` puts them together again.
* Planned pipelines: `PlannedPipelines` trains a `StagedModel` on the uneven
  pipelines of `planning.plan_pipelines`, with a `PlannedState`, and executes
  recovery plans.
* Boundaries: `compressed_boundary` sends activations and their gradients
  between stages, as a `Boundary` with a `BoundaryState`.
* Embedding tables: `look_up` fetches the rows of tables that the devices of a
  group share, and `sparse_value_and_grad` returns the gradients of only these.
  `shard_tables` and `join_tables` cut and join tables, `group_sizes` and
  `needed_capacity` choose sizes.
"""

from jax_dsgd.parallel._embedding_lookup import look_up, sparse_value_and_grad
from jax_dsgd.parallel._embedding_shards import (
  group_sizes,
  join_tables,
  needed_capacity,
  shard_tables,
)
from jax_dsgd.parallel._pipeline import gpipe
from jax_dsgd.parallel._pipeline_1f1b import one_forward_one_backward
from jax_dsgd.parallel._pipeline_boundary import (
  Boundary,
  BoundaryState,
  compressed_boundary,
)
from jax_dsgd.parallel._pipeline_model import StagedModel
from jax_dsgd.parallel._pipeline_samples import Visit
from jax_dsgd.parallel._pipeline_stages import join_stages, split_stages
from jax_dsgd.parallel._planned import PlannedPipelines, PlannedState

__all__ = (
  'Boundary',
  'BoundaryState',
  'PlannedPipelines',
  'PlannedState',
  'StagedModel',
  'Visit',
  'compressed_boundary',
  'gpipe',
  'group_sizes',
  'join_stages',
  'join_tables',
  'look_up',
  'needed_capacity',
  'one_forward_one_backward',
  'shard_tables',
  'sparse_value_and_grad',
  'split_stages',
)

"""Communication between workers: the only folder that calls a collective of `jax.lax`.

Every function takes this worker's values and the name of the workers' axis, and
gives the same numbers under `jax.vmap(axis_name=...)`, `jax.shard_map` and
`jax.pmap`.

* Axes: `worker_count`, `worker_index`, `worker_key`, `worker_entry`,
  `is_emulated`, the `inner_axes` of a worker, and the
  types of values that differ between workers (`vary`, `vary_like`,
  `vary_like_any`, `require_varying`, `require_varying_like`).
* Branches: `require_uniform_branches` refuses communication that one worker's
  values decide about; `require_equal_updates` refuses a transform after which
  workers differ; `own_results` finds what differs, except after `assume_equal`,
  and `communicates` a collective among the `equations` of a program.
* Reductions: `sum`, `sum_in_layers`, `sum_by_program`, `mean`,
  `mean_of_holders`, `mean_of_payloads`, `all_reduce`, `all_agree`, `uniform`,
  `gather`, `all_to_all`, `permute`, `shift`. `in_buckets` keeps the reductions of several
  groups of leaves apart; `bucket_of` selects one group; `in_one_buffer` joins them,
  and `can_overlap` tells whether they are kept apart.
* Mixing: `mix` averages with the neighbors of a topology, `mix_by_matrix` with
  any matrix.
* The start: `require_same_rows` and `zero_after_same_start` refuse unequal initial weights.
* Separate programs: `cut_at_collectives` binds the axis for them;
  each worker sends through a `Port`, which may raise `OtherProcessError`.

Trees are sent in few buffers, with one collective each. Small leaves that are
gathered or permuted share one flat buffer per word size (1, 2 or 4 bytes).
Matrices of 32 KiB or more keep their shape, and those of one width are stacked:
below 512 KiB, and always in an all-to-all. Leaves that are summed share one
all-reduce per dtype, which XLA builds without a copy. Between processes on CPU
each message costs its latency: there all leaves below 4 MiB share a buffer.
"""

from jax_dsgd.collectives._axes import (
  Axes,
  axis_names,
  cut_axis,
  inner_axes,
  is_emulated,
  require_varying,
  require_varying_like,
  uniform,
  vary,
  vary_like,
  vary_like_any,
  worker_count,
  worker_entry,
  worker_index,
  worker_key,
)
from jax_dsgd.collectives._branches import (
  assume_equal,
  communicates,
  equations,
  is_collective,
  own_parts,
  own_results,
  require_equal_updates,
  require_uniform_branches,
)
from jax_dsgd.collectives._buckets import (
  bucket_of,
  can_overlap,
  in_buckets,
  in_one_buffer,
)
from jax_dsgd.collectives._cut import cut_at_collectives
from jax_dsgd.collectives._endpoint import OtherProcessError, Port
from jax_dsgd.collectives._mixing import mix, mix_by_matrix, require_size
from jax_dsgd.collectives._programs import program_messages, sum_by_program
from jax_dsgd.collectives._reductions import (
  all_agree,
  all_reduce,
  all_to_all,
  gather,
  mean,
  mean_of_holders,
  mean_of_payloads,
  permute,
  shift,
  sum,
  sum_in_layers,
)
from jax_dsgd.collectives._same_start import (
  require_same_rows,
  zero_after_same_start,
)

__all__ = (
  'assume_equal',
  'Axes',
  'OtherProcessError',
  'Port',
  'all_agree',
  'all_reduce',
  'all_to_all',
  'axis_names',
  'bucket_of',
  'can_overlap',
  'communicates',
  'cut_at_collectives',
  'cut_axis',
  'equations',
  'gather',
  'in_buckets',
  'in_one_buffer',
  'inner_axes',
  'is_collective',
  'is_emulated',
  'mean',
  'mean_of_holders',
  'mean_of_payloads',
  'mix',
  'mix_by_matrix',
  'own_parts',
  'own_results',
  'permute',
  'program_messages',
  'require_equal_updates',
  'require_same_rows',
  'require_size',
  'require_uniform_branches',
  'require_varying',
  'require_varying_like',
  'shift',
  'sum',
  'sum_by_program',
  'sum_in_layers',
  'uniform',
  'vary',
  'vary_like',
  'vary_like_any',
  'worker_count',
  'worker_entry',
  'worker_index',
  'worker_key',
  'zero_after_same_start',
)

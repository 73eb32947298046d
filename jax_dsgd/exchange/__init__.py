"""The compressed exchange that every communicating transform is made of: a memory and a channel.

`update` adds what the memory holds to this worker's tree, sends it through the
channel, and records what was lost. The table in `memories` shows what results.

A channel is compression followed by a linear reduction over workers:
`mean_channel`, `senders_mean_channel` (of those who sent an entry),
`two_phase_mean_channel`, `two_phase_residual_channel`, `two_phase_blocks_channel` (with a
`BlockCode`, such as `sign_code` or `level_code`) and `two_phase_senders_channel` (compressed both
ways, see also `pool_small_leaves`) or `mixing_channel` and `neighbor_channel` (the neighbors of a
topology). `chunk_mean_channel` and `all_chunks_channel` are the two ways of a mean, for what
happens between them. `by_label` sorts the leaves of a message, and pools them.
`from_each_device` lets the devices of a worker each send their shard.
`count_messages`, `count_all_reduce` and `count_held` count the bytes of transforms
that need no channel. `warn_above_dense` and `warn_of_costly_gather` compare with an
all-reduce.
"""

from jax_dsgd.exchange._block_codes import level_code, sign_code
from jax_dsgd.exchange._blocks import BlockCode, two_phase_blocks_channel
from jax_dsgd.exchange._channels import (
  Channel,
  Delivery,
  has_compressor,
  mean_channel,
  mixing_channel,
  senders_mean_channel,
  warn_of_costly_gather,
)
from jax_dsgd.exchange._counting import (
  Traffic,
  count_all_reduce,
  count_held,
  count_messages,
  warn_above_dense,
)
from jax_dsgd.exchange._exchange import (
  ExchangeState,
  Trigger,
  init,
  select_sent,
  update,
)
from jax_dsgd.exchange._neighbors import neighbor_channel
from jax_dsgd.exchange._per_shard import from_each_device
from jax_dsgd.exchange._pooling import (
  Pools,
  by_label,
  deal_short_pools,
  pool_small_leaves,
)
from jax_dsgd.exchange._riders import Rider, with_rider
from jax_dsgd.exchange._two_phase import (
  all_chunks_channel,
  chunk_mean_channel,
  own_chunks,
  two_phase_mean_channel,
  two_phase_residual_channel,
  two_phase_senders_channel,
)

__all__ = (
  'BlockCode',
  'Channel',
  'Delivery',
  'ExchangeState',
  'Pools',
  'Rider',
  'Traffic',
  'Trigger',
  'all_chunks_channel',
  'by_label',
  'chunk_mean_channel',
  'count_all_reduce',
  'count_held',
  'count_messages',
  'deal_short_pools',
  'from_each_device',
  'has_compressor',
  'init',
  'level_code',
  'mean_channel',
  'mixing_channel',
  'neighbor_channel',
  'own_chunks',
  'pool_small_leaves',
  'select_sent',
  'senders_mean_channel',
  'sign_code',
  'two_phase_blocks_channel',
  'two_phase_mean_channel',
  'two_phase_residual_channel',
  'two_phase_senders_channel',
  'update',
  'warn_above_dense',
  'warn_of_costly_gather',
  'with_rider',
)

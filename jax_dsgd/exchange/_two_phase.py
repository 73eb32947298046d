"""The mean that is compressed both ways, without a server: every worker averages one chunk.

The two ways are also channels of their own, for what stands between them.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd import collectives, compressors, ledger, memories
from jax_dsgd._internal import costs, leaves, shards, stacks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.exchange import _chunks, _riders, _stacks
from jax_dsgd.exchange._channels import (
  Channel,
  Delivery,
  gather_filler,
  has_compressor,
)
from jax_dsgd.exchange._counting import warn_above_dense


def two_phase_mean_channel(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  server: memories.Memory,
  server_compressor: compressors.CompressorOrPolicy | None = None,
  whole_axes: int = 0,
  of_nonzeros: bool = False,
) -> Channel:
  """R = the mean in two phases. What a worker sends does not grow with the number of workers.

  Each leaf is cut into W chunks, and worker j acts as the server of chunk j.
  First, all workers send their compressed chunk j to worker j, which averages
  them. Then worker j compresses the average once more, with the server's
  memory, and sends it to all. With `of_nonzeros`, each entry is averaged over the
  workers whose decoded value is not zero. See `transforms.compressed_mean` for
  the other arguments.

  Raises:
    ValueError: a server memory that keeps what it received. `init` needs the
      number of workers, and therefore a bound axis.
  """

  def chunk_like(x):
    workers = collectives.worker_count(axis_name)
    shape = x.shape if whole_axes else (x.size,)
    return _chunks.chunk_like(shape, workers, whole_axes)

  def init(like):
    if leaves.is_placeholder(like):
      return leaves.opaque()
    chunks = jax.tree.map(
      lambda x: jnp.zeros(chunk_like(x).shape, jnp.float32), like
    )
    chunks = collectives.vary_like(chunks, like)
    state = leaves.init_chunks(server.init, chunks, like, whole_axes)
    if isinstance(state.state, memories.ReferenceState):
      raise ValueError(
        f'server must be memories.none() or memories.residual(), got {server!r}'
      )
    return state

  def send(tree, state, key, time):
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    chunks = jax.tree.map(chunk_like, tree)
    mean = _send_to_owners(coder, tree, chunks, axis_name, of_nonzeros)
    message, memory = server.prepare(state.state, mean.received)
    if server_compressor is not None:
      _require_way_back(server_compressor, tree)
      coder = _coder_of_worker(server_compressor, tree, key, axis_name)
    answer = _send_to_all(coder, message, axis_name)
    _, received, memory = server.record(
      memory, answer.own, answer.received, answer.lost
    )
    return Delivery(
      own=mean.own,
      received=received,
      state=state.replace(memory),
      nbytes=mean.nbytes + answer.nbytes,
      on_link=(mean.on_link or 0) + (answer.on_link or 0),
      lost=mean.lost,
    )

  return Channel(
    init, send, has_compressor(compressor), counts_senders=of_nonzeros
  )


def two_phase_residual_channel(
  compressor: compressors.CompressorOrPolicy, *, axis_name: str
) -> Channel:
  """R = the mean in two phases, whose errors all go into the workers' residuals.

  The owner of a chunk averages its own part uncompressed. So its residual is free
  there, and takes W times what the way back loses. The channel has no state, and
  the state of an exchange does not depend on the number of workers.
  """

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    worker = collectives.worker_index(axis_name)
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    chunks = jax.tree.map(
      lambda x: _chunks.chunk_like((x.size,), workers, 0), tree
    )
    mean = _send_to_owners(coder, tree, chunks, axis_name)

    def with_own_error(chunk, lost):
      own = _chunks.chunk_of(lost, worker, leaves.shape_of(chunk), workers)
      return chunk + own / workers

    message = jax.tree.map(with_own_error, mean.received, mean.lost)
    answer = _send_to_all(coder, message, axis_name)
    lost = jax.tree.map(
      lambda x, error: _chunks.with_chunk(x, worker, workers * error, workers),
      mean.lost,
      answer.lost,
    )
    return Delivery(
      own=jax.tree.map(jnp.subtract, tree, lost),
      received=answer.received,
      state=state,
      nbytes=mean.nbytes + answer.nbytes,
      on_link=(mean.on_link or 0) + (answer.on_link or 0),
      lost=lost,
    )

  return Channel(lambda like: (), send)


def two_phase_senders_channel(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  server: memories.Memory,
) -> Channel:
  """R = the mean over senders, in two phases of 4 bits per entry.

  Many workers together send nearly all entries, so the mean is dense. A zero
  stays a zero, and marks an entry that is not sent.
  """
  dense = two_phase_mean_channel(
    compressors.scaled_blocks(4),
    axis_name=axis_name,
    server=server,
    of_nonzeros=True,
  )

  def send(tree, state, key, time):
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    chosen = coder.decode(coder.encode(tree))
    # The memory gets the errors of both compressors.
    return dense.send(chosen, state, key, time)._replace(lost=None)

  return dense._replace(send=send, sends_leaf=has_compressor(compressor))


def chunk_mean_channel(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  whole_axes: int,
) -> Channel:
  """R = this worker's chunk of the mean, see `own_chunks`: a compressed reduce-scatter."""

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    chunks = jax.tree.map(
      lambda x: _chunks.chunk_like(x.shape, workers, whole_axes), tree
    )
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    return _send_to_owners(coder, tree, chunks, axis_name)

  return Channel(lambda like: (), send, has_compressor(compressor))


def all_chunks_channel(
  compressor: compressors.CompressorOrPolicy, like: PyTree, *, axis_name: str
) -> Channel:
  """R = the leaves that the chunks of all workers make up: a compressed all-gather.

  Args:
    compressor: the compressor of every chunk.
    like: the leaves, or their shapes; None where a leaf is not cut into chunks.
    axis_name: the workers' axis.

  Raises:
    ValueError: a policy without a compressor for one of the leaves.
  """
  names = _require_way_back(compressor, like)

  def send(chunks, state, key, time):
    coder = _coder_of_worker(compressor, like, key, axis_name)
    return _send_to_all(coder, chunks, axis_name)

  return Channel(lambda like: (), send, lambda path, shape: path in names)


@shards.part_of_exchange
def own_chunks(tree: PyTree, *, axis_name: str, whole_axes: int) -> PyTree:
  """Returns the chunk of every leaf that this worker owns, in float32 or wider."""
  if leaves.is_placeholder(tree):
    return tree
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)

  def own(x):
    chunk = _chunks.chunk_like(x.shape, workers, whole_axes)
    return _chunks.through_lanes(_chunks.chunk_of(x, worker, chunk, workers))

  return jax.tree.map(own, leaves.at_least_float32(tree))


def _require_way_back(
  compressor: compressors.CompressorOrPolicy, like: PyTree
) -> set[str]:
  """Returns the names of the leaves, all of which must have a compressor."""
  is_sent = has_compressor(compressor)
  names = set()
  for path, x in jax.tree_util.tree_leaves_with_path(like):
    name = leaves.leaf_name(path)
    if not is_sent(name, leaves.shape_of(x)):
      raise ValueError(
        f'leaf {name!r} must have a compressor both ways, got None for the way back'
      )
    names.add(name)
  return names


def _coder_of_worker(
  compressor: compressors.CompressorOrPolicy,
  tree: PyTree,
  key: jax.Array,
  axis_name: str,
) -> compressors.TreeCoder:
  """Returns the coder of whole leaves. A policy sees their shapes, not those of chunks."""
  worker = collectives.worker_index(axis_name)
  return compressors.for_tree(compressor, tree, key, worker=worker)


def _send_to_owners(
  coder: compressors.TreeCoder,
  tree: PyTree,
  chunks: PyTree,
  axis_name: str,
  of_nonzeros: bool = False,
) -> Delivery:
  """The first phase: compresses each chunk, and sends it to its owner, which averages.

  Args:
    coder: the coder of whole leaves.
    tree: the leaves.
    chunks: the shape of their chunks.
    axis_name: the workers' axis.
    of_nonzeros: whether zeros do not count in the mean.
  """
  workers = collectives.worker_count(axis_name)
  groups = _stacks.groups_of(coder, vectors=False)
  of_leaves, of_own = _chunk_coders(coder, chunks, groups, axis_name)
  arrays = stacks.stack(jax.tree.leaves(tree), groups)
  payloads, lost = of_leaves.encode_with_error(arrays)
  received = _riders.all_to_all(payloads, axis_name)

  means = []
  for leaf, parts in zip(of_own.leaves, received, strict=True):
    count = workers
    if of_nonzeros:
      count = jnp.maximum(
        leaf.senders(parts, jnp.ones(workers, jnp.float32)), 1
      )
    means.append(leaf.decode_sum(parts) / count)

  nbytes = ledger.payload_bytes(payloads)
  on_link = costs.link_bytes('all-to-all', nbytes, workers)
  # The way back is taken to be as long. Dense chunks may have 1 % of padding.
  warn_above_dense(
    2 * on_link / 1.01,
    4 * sum(x.size for x in jax.tree.leaves(tree)),
    workers,
    what=f'sending {nbytes} bytes in {workers} padded chunks',
    advice='compress more, or cut along an axis that the number of workers divides',
  )
  return Delivery(
    own=of_leaves.decode(payloads),
    received=of_own.unflatten(means),
    state=(),
    nbytes=nbytes if workers > 1 else 0,
    on_link=on_link,
    lost=lost,
  )


def _send_to_all(
  coder: compressors.TreeCoder, chunks: PyTree, axis_name: str
) -> Delivery:
  """The second phase: every owner compresses its chunk, and sends it to all.

  Args:
    coder: the coder of whole leaves.
    chunks: this worker's chunk of every leaf.
    axis_name: the workers' axis.
  """
  workers = collectives.worker_count(axis_name)
  # The second phase needs other keys than the first.
  folded = (
    x._replace(key=jax.random.fold_in(x.key, workers)) for x in coder.leaves
  )
  coder = coder._replace(leaves=tuple(folded))
  groups = _stacks.groups_of(coder, vectors=False)
  of_leaves, of_own = _chunk_coders(coder, chunks, groups, axis_name)
  arrays = stacks.stack(jax.tree.leaves(chunks), groups)
  payloads, lost = of_own.encode_with_error(arrays)
  filler = gather_filler(payloads)
  gathered, _ = _riders.gather((payloads, filler), axis_name)
  nbytes = ledger.payload_bytes((payloads, filler))
  return Delivery(
    own=of_own.decode(payloads),
    received=collectives.vary(of_leaves.decode(gathered), axis_name),
    state=(),
    nbytes=nbytes if workers > 1 else 0,
    on_link=costs.link_bytes('all-gather', nbytes, workers),
    lost=lost,
  )


def _chunk_coders(
  coder: compressors.TreeCoder,
  chunks: PyTree,
  groups: stacks.Groups,
  axis_name: str,
) -> tuple[compressors.TreeCoder, compressors.TreeCoder]:
  """Returns the coder of all chunks of every leaf, and that of this worker's chunks."""
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)
  of_leaves = []
  of_own = []
  for leaf, x in zip(coder.leaves, jax.tree.leaves(chunks), strict=True):
    chunk = leaves.shape_of(x)
    cut = _chunks.chunk_coder(leaf.compressor, chunk, workers)
    of_leaves.append(leaf._replace(compressor=cut.all))
    key = jax.random.fold_in(leaf.key, worker)
    of_own.append(compressors.LeafCoder(cut.one, chunk, key))
  # The payloads of all chunks keep the workers as their first axis.
  return (
    _stacks.stacked(coder._replace(leaves=tuple(of_leaves)), groups, axis=1),
    _stacks.stacked(coder._replace(leaves=tuple(of_own)), groups),
  )

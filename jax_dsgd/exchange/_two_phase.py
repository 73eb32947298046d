"""The mean that is compressed both ways, without a server: every worker averages one chunk.

The two ways are also channels of their own, for what stands between them.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp

from jax_dsgd import (
  collectives,
  compressors,
  costs,
  leaves,
  ledger,
  memories,
  shards,
)
from jax_dsgd.exchange._channels import (
  Channel,
  Delivery,
  gather_filler,
  has_compressor,
)
from jax_dsgd.leaves import PyTree


def two_phase_mean_channel(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  server: memories.Memory,
) -> Channel:
  """R = the mean in two phases. What a worker sends does not grow with the number of workers.

  Each leaf is cut into W chunks, and worker j acts as the server of chunk j.
  First, all workers send their compressed chunk j to worker j, which averages
  them. Then worker j compresses the average once more, with the server's
  memory, and sends it to all.

  Raises:
    ValueError: a server memory that keeps what it received. `init` needs the
      number of workers, and therefore a bound axis.
  """

  def cut(tree):
    """Returns the tree with leaves [workers, chunk]."""
    workers = collectives.worker_count(axis_name)
    return jax.tree.map(
      lambda x: leaves.to_rows(x.astype(jnp.float32), workers), tree
    )

  def init(like):
    if leaves.is_placeholder(like):
      return leaves.opaque()
    chunk = jax.tree.map(
      lambda rows: rows[0], cut(jax.tree.map(jnp.zeros_like, like))
    )
    state = leaves.init_chunks(server.init, chunk, like)
    if isinstance(state.state, memories.ReferenceState):
      raise ValueError(
        f'server must be memories.none() or memories.residual(), got {server!r}'
      )
    return state

  def send(tree, state, key, time):
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    mean = _send_to_owners(coder, tree, cut(tree), axis_name)
    message, memory = server.prepare(state.state, mean.received)
    answer = _send_to_all(coder, message, tree, axis_name)
    _, received, memory = server.record(
      memory, answer.own, answer.received, answer.lost
    )
    return Delivery(
      own=mean.own,
      received=received,
      state=state.replace(memory),
      nbytes=mean.nbytes + answer.nbytes,
      on_link=(mean.on_link or 0) + (answer.on_link or 0),
    )

  return Channel(init, send, has_compressor(compressor))


def chunk_mean_channel(
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  whole_axes: int,
) -> Channel:
  """R = this worker's chunk of the mean, see `own_chunks`: a compressed reduce-scatter."""

  def send(tree, state, key, time):
    workers = collectives.worker_count(axis_name)
    rows = jax.tree.map(
      lambda x: leaves.to_chunks(x.astype(jnp.float32), workers, whole_axes),
      tree,
    )
    coder = _coder_of_worker(compressor, tree, key, axis_name)
    return _send_to_owners(coder, tree, rows, axis_name)

  return Channel(lambda like: (), send, has_compressor(compressor))


def all_chunks_channel(
  compressor: compressors.CompressorOrPolicy, like: PyTree, *, axis_name: str
) -> Channel:
  """R = the leaves that the chunks of all workers make up: a compressed all-gather.

  Args:
    compressor: of every chunk.
    like: the leaves, or their shapes; None where a leaf is not cut into chunks.
    axis_name: the workers' axis.

  Raises:
    ValueError: a policy without a compressor for one of the leaves.
  """
  is_sent = has_compressor(compressor)
  names = set()
  for path, x in jax.tree_util.tree_leaves_with_path(like):
    name = leaves.leaf_name(path)
    if not is_sent(name, leaves.shape_of(x)):
      raise ValueError(
        f'leaf {name!r} must have a compressor both ways, got None for the way back'
      )
    names.add(name)

  def send(chunks, state, key, time):
    coder = _coder_of_worker(compressor, like, key, axis_name)
    return _send_to_all(coder, chunks, like, axis_name)

  return Channel(lambda like: (), send, lambda path, shape: path in names)


@shards.part_of_exchange
def own_chunks(tree: PyTree, *, axis_name: str, whole_axes: int) -> PyTree:
  """Returns the chunk of every leaf that this worker owns, in float32 or wider."""
  if leaves.is_placeholder(tree):
    return tree
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)
  return jax.tree.map(
    lambda x: leaves.to_chunks(x, workers, whole_axes)[worker],
    leaves.at_least_float32(tree),
  )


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
  coder: compressors.TreeCoder, tree: PyTree, rows: PyTree, axis_name: str
) -> Delivery:
  """The first phase: compresses each chunk, and sends it to its owner, which averages.

  Args:
    coder: of whole leaves.
    tree: the leaves.
    rows: their chunks, leaves [workers, ...].
    axis_name: the workers' axis.
  """
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)

  # What this worker sends to every owner.
  coder = _of_shapes(coder, rows)
  row_coder = _by_row(coder)
  payloads = row_coder.encode(rows)
  own = row_coder.decode(payloads)

  # What it receives as the owner of its chunk.
  received = collectives.all_to_all(payloads, axis_name)
  chunk_coder = _of_row(coder, worker)
  sums = [
    leaf.decode_sum(p)
    for leaf, p in zip(chunk_coder.leaves, received, strict=True)
  ]
  nbytes = ledger.payload_bytes(payloads)
  return Delivery(
    own=jax.tree.map(leaves.from_rows, own, tree),
    received=coder.unflatten([x / workers for x in sums]),
    state=(),
    nbytes=nbytes if workers > 1 else 0,
    on_link=costs.link_bytes('all-to-all', nbytes, workers),
  )


def _send_to_all(
  coder: compressors.TreeCoder, chunks: PyTree, like: PyTree, axis_name: str
) -> Delivery:
  """The second phase: every owner compresses its chunk, and sends it to all.

  Args:
    coder: of whole leaves.
    chunks: this worker's chunk of every leaf.
    like: the whole leaves.
    axis_name: the workers' axis.
  """
  workers = collectives.worker_count(axis_name)
  worker = collectives.worker_index(axis_name)
  rows = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct((workers, *x.shape), x.dtype), chunks
  )
  # Other keys than those of the first phase.
  coder = _fold_keys(_of_shapes(coder, rows), workers)
  chunk_coder = _of_row(coder, worker)
  payloads, lost = chunk_coder.encode_with_error(chunks)
  filler = gather_filler(payloads)
  gathered, _ = collectives.gather((payloads, filler), axis_name)
  received = jax.tree.map(
    leaves.from_rows, _by_row(coder).decode(gathered), like
  )
  nbytes = ledger.payload_bytes((payloads, filler))
  return Delivery(
    own=chunk_coder.decode(payloads),
    received=collectives.vary(received, axis_name),
    state=(),
    nbytes=nbytes if workers > 1 else 0,
    on_link=costs.link_bytes('all-gather', nbytes, workers),
    lost=lost,
  )


# Coders of leaves [workers, chunk]. Row i has the leaf's key with i folded in,
# so that the server of a chunk derives the same key as the workers that sent
# it.


def _of_shapes(
  coder: compressors.TreeCoder, rows: PyTree
) -> compressors.TreeCoder:
  """Returns the coder for leaves that were cut into rows, after a policy has seen them whole."""
  cut = [
    leaf._replace(shape=leaves.shape_of(x))
    for leaf, x in zip(coder.leaves, jax.tree.leaves(rows), strict=True)
  ]
  return coder._replace(leaves=tuple(cut))


def _of_row(
  coder: compressors.TreeCoder, row: jax.Array
) -> compressors.TreeCoder:
  """Returns the coder of one row of every leaf."""

  def of_row(leaf):
    shape = jax.ShapeDtypeStruct(leaf.shape.shape[1:], leaf.shape.dtype)
    return leaf._replace(shape=shape, key=jax.random.fold_in(leaf.key, row))

  return coder._replace(leaves=tuple(map(of_row, coder.leaves)))


def _by_row(coder: compressors.TreeCoder) -> compressors.TreeCoder:
  """Returns the coder that compresses each row of a leaf separately."""
  return coder._replace(
    leaves=tuple(
      leaf._replace(compressor=_row_wise(leaf.compressor))
      for leaf in coder.leaves
    )
  )


def _row_wise(compressor: compressors.Compressor) -> compressors.Compressor:
  def row_keys(key, rows):
    return jax.vmap(lambda i: jax.random.fold_in(key, i))(jnp.arange(rows))

  def encode(key, x):
    return jax.vmap(compressor.encode)(row_keys(key, x.shape[0]), x)

  def decode(payload, like, key):
    row = jax.ShapeDtypeStruct(like.shape[1:], like.dtype)

    def decode_row(payload, key):
      return compressor.decode(payload, row, key)

    return jax.vmap(decode_row)(payload, row_keys(key, like.shape[0]))

  return compressor._replace(
    encode=encode,
    decode=decode,
    decode_sum=None,
    encode_with_error=lambda shape: None,
  )


def _fold_keys(
  coder: compressors.TreeCoder, data: int
) -> compressors.TreeCoder:
  """Returns the coder with new keys."""
  return coder._replace(
    leaves=tuple(
      leaf._replace(key=jax.random.fold_in(leaf.key, data))
      for leaf in coder.leaves
    )
  )

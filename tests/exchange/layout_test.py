"""Stacks, chunks and buffers change no number, and servers do what they say."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import (
  algorithms,
  collectives,
  compressors,
  memories,
  runtime,
  transforms,
)
from jax_dsgd._internal import leaves
from jax_dsgd.exchange import _chunks

AXIS = 'workers'
KEY = jax.random.key(0)
NONE = memories.none()
RESIDUAL = memories.residual()


def normal(*shape):
  return np.random.default_rng(0).normal(size=shape).astype(np.float32)


def on_mesh(function, count):
  mesh = jax.sharding.Mesh(np.array(jax.devices()[:count]), (AXIS,))
  return jax.jit(runtime.on_mesh(mesh, AXIS).spmd(function))


def first_step(tx, x):
  workers = runtime.emulate(len(jax.tree.leaves(x)[0]))
  return jax.jit(workers.spmd(lambda x: tx.update(x, tx.init(x), x)))(x)


def test_large_leaves_keep_their_shape_and_equal_ones_are_stacked():
  tree = [
    *normal(3, 2, 2, 32, 128),
    *normal(2, 2, 2, 512, 128),
    *normal(2, 2, 2, 5),
  ]
  send = on_mesh(
    lambda x: (collectives.gather(x, AXIS), collectives.all_to_all(x, AXIS)), 2
  )
  shapes = re.findall(
    r'\[([\d,]+)\]\S* = all_gather', str(send.trace(tree).jaxpr)
  )
  assert shapes == ['2,20', '2,6,32,128', '2,2,512,128', '2,2,512,128']
  assert str(send.trace(tree).jaxpr).count('all_to_all[') == 2
  for x, gathered, traded in zip(tree, *send(tree), strict=True):
    np.testing.assert_array_equal(gathered, [x, x])
    np.testing.assert_array_equal(traded, x.swapaxes(0, 1))


@pytest.mark.sampled
@pytest.mark.parametrize('workers', [2, 3])
def test_half_precision_over_gloo_is_equal_on_all_workers(workers, monkeypatch):
  for module in (collectives._reductions, collectives._buffers):
    monkeypatch.setattr(module, 'uses_gloo', lambda: True)
  monkeypatch.setattr(collectives._buffers, '_ALONE_BYTES_OVER_GLOO', 100)
  tree = [normal(workers, 20, 7), normal(workers, 5), None]
  means = on_mesh(
    lambda x: collectives.mean(x, AXIS, dtype='bfloat16'), workers
  )(tree)
  for x, mean in zip(tree[:2], jax.device_get(means[:2]), strict=True):
    assert not np.ptp(mean, axis=0).any()
    np.testing.assert_allclose(mean[0], x.mean(0), atol=0.02)


@pytest.mark.parametrize('server', [None, RESIDUAL], ids=repr)
def test_more_layers_need_no_more_traces(server):
  def traces(layers):
    calls = []
    cast = compressors.cast()
    counted = cast._replace(
      encode=lambda key, x: calls.append(1) or cast.encode(key, x)
    )
    tx = transforms.compressed_mean(
      counted, axis_name=AXIS, memory=RESIDUAL, server=server
    )
    jax.eval_shape(
      lambda x: first_step(tx, x), [normal(2, 4, 6), normal(2, 6)] * layers
    )
    return len(calls)

  assert traces(2) == traces(4) > 0


@pytest.mark.slow
def test_stacked_vectors_keep_their_keys():
  tree = [*normal(2, 1, 16), normal(1, 5), normal(1, 16)]
  tx = transforms.compressed_mean(
    compressors.ternary(), axis_name=AXIS, memory=NONE
  )

  @jax.jit
  def one_by_one(tree):
    coder = compressors.for_tree(
      compressors.ternary(), tree, jax.random.fold_in(KEY, 0), worker=0
    )
    return coder.decode(coder.encode(tree))

  jax.tree.map(
    np.testing.assert_array_equal, first_step(tx, tree)[0], one_by_one(tree)
  )


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('shape', 'whole_axes'),
  [((192, 256), 0), ((49151,), 0), ((257, 301), 0), ((257, 301), 1)],
)
def test_the_loops_of_tpu_compress_each_chunk_by_itself(
  shape, whole_axes, monkeypatch
):
  monkeypatch.setattr(
    _chunks.ChunkCoder, '_either', lambda self, in_turn, at_once, x: in_turn(x)
  )
  compressor = compressors.scaled_blocks(8, stochastic=True)
  chunk = _chunks.chunk_like(shape, 3, whole_axes)
  coder = _chunks.ChunkCoder(compressor, chunk, 3)

  def round_trip(i, x):
    key = jax.random.fold_in(KEY, i)
    return compressor.decode(compressor.encode(key, x), chunk, key)

  @jax.jit
  def errors(x):
    chunks = jax.vmap(round_trip)(
      jnp.arange(3), leaves.to_chunks(x, 3, whole_axes)
    )
    payloads = coder.all.encode(KEY, x)
    return (
      coder.all.decode(payloads, x, KEY) - leaves.from_rows(chunks, x),
      coder.one.decode_sum(payloads, chunk, KEY) - chunks.sum(0),
    )

  for error in errors(normal(*shape)):
    np.testing.assert_allclose(error, 0, atol=2e-6)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('shape', 'whole_axes', 'chunk'),
  [((2, 6403, 4), 1, (3202, 4)), ((127, 300), 0, (3,))],
)
def test_two_phases_lose_nothing_with_odd_rows(shape, whole_axes, chunk):
  x = normal(*shape)
  tx = transforms.compressed_mean(
    compressors.scaled_blocks(4),
    axis_name=AXIS,
    memory=RESIDUAL,
    server=RESIDUAL,
    whole_axes=whole_axes,
  )
  mean, state = first_step(tx, x)
  of_server = np.asarray(state.channel.state.residual)
  assert of_server.shape[1:] == chunk
  held = np.mean(state.memory.residual, 0) + leaves.from_rows(of_server, x[0])
  np.testing.assert_allclose(mean[0] + held, x.mean(0), atol=1e-5)
  assert np.abs(held).max() < 0.5


def test_a_server_counts_the_same_votes():
  x = normal(4, 101)
  votes, _ = first_step(
    transforms.vote_majority(axis_name=AXIS, server=NONE), x
  )
  np.testing.assert_array_equal(votes[0], np.sign(np.sign(x).sum(0)))


def test_a_server_averages_over_senders():
  tx = transforms.mean_of_senders(
    compressors.top_k(k=1), axis_name=AXIS, memory=RESIDUAL, server=RESIDUAL
  )
  mean, state = first_step(tx, np.float32([[0, 2, 1], [0, 4, 3], [6, 0, 1]]))
  np.testing.assert_allclose(mean[0], [6, 3, 0], atol=1e-5)
  np.testing.assert_allclose(state.memory.residual[1], [0, 0, 3], atol=1e-5)


@pytest.mark.slow
def test_the_residual_of_a_server_does_not_amplify_unbiased_noise():
  tx = algorithms.diana(
    0.05, compressors.qsgd(1), axis_name=AXIS, server=RESIDUAL
  )

  def train(target):
    def step(_, carry):
      x, state = carry
      updates, state = tx.update(x - target, state, x)
      return x + updates, state

    return jax.lax.fori_loop(0, 1000, step, (0 * target, tx.init(target)))[0]

  targets = normal(4, 256)
  x = jax.jit(runtime.emulate(4).spmd(train))(targets)
  np.testing.assert_allclose(x[0], targets.mean(0), atol=1e-3)


def test_servers_that_do_not_fit_raise():
  sign = compressors.scaled_sign()
  with pytest.raises(ValueError, match='ef21_sgd: server must be None or'):
    algorithms.ef21_sgd(0.1, sign, axis_name=AXIS, server=NONE)
  with pytest.raises(ValueError, match='server must be given'):
    transforms.compressed_mean(
      sign, axis_name=AXIS, memory=RESIDUAL, whole_axes=1
    )

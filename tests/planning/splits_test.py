"""The rules by which operations are split: they are right, and cover Flax's layers."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import linen as nn

from jax_dsgd import planning
from jax_dsgd.planning._shardings import splits as splits_lib


def one_operation(function, *operands):
  """The splits of the last operation of a function, and what it computes."""
  program = jax.make_jaxpr(function)(*operands)
  eqn = program.jaxpr.eqns[-1]
  assert len(program.jaxpr.eqns) == 1, program
  splits = splits_lib.splits_of(
    eqn.primitive.name,
    eqn.params,
    [x.aval.shape for x in eqn.invars],
    eqn.outvars[0].aval.shape,
  )
  return splits, np.asarray(function(*operands))


A = np.random.default_rng(0).normal(size=(4, 6, 8)).astype(np.float32)
B = np.random.default_rng(1).normal(size=(4, 8, 6)).astype(np.float32)
ROWS = np.array([[[0], [3]], [[1], [1]]], np.int32)
START = tuple(np.array([0, 1, 0], np.uint32))
SCATTER = jax.lax.ScatterDimensionNumbers(
  update_window_dims=(1,),
  inserted_window_dims=(1,),
  scatter_dims_to_operand_dims=(1,),
  operand_batching_dims=(0,),
  scatter_indices_batching_dims=(0,),
)
GATHER = jax.lax.GatherDimensionNumbers(
  offset_dims=(2, 3), collapsed_slice_dims=(0,), start_index_map=(0,)
)


@pytest.mark.parametrize(
  ('function', 'operands', 'count'),
  [
    (jax.lax.sin, [A], 3),
    (lambda x, y: jax.lax.mul(x, y), [A, A], 3),
    (lambda x: jax.lax.reshape(x, (4, 48)), [A], 2),
    (lambda x: jax.lax.reshape(x, (2, 2, 6, 4, 2)), [A], 3),
    (lambda x: jax.lax.transpose(x, (2, 0, 1)), [A], 3),
    (lambda x: jax.lax.slice(x, (0, 1, 0), (4, 3, 8)), [A], 2),
    (lambda x: jax.lax.pad(x, 0.0, ((0, 0, 0), (1, 1, 0), (0, 0, 0))), [A], 2),
    (lambda x: jax.lax.broadcast_in_dim(x, (2, 4, 6, 8), (1, 2, 3)), [A], 4),
    (lambda x, y: jax.lax.concatenate([x, y], 1), [A, A], 2),
    (lambda x: jax.lax.cumsum(x, 2), [A], 2),
    (lambda x: jax.lax.reduce_sum(x, (1,)), [A], 3),
    (
      lambda x, y: jax.lax.dot_general(x, y, (((2,), (1,)), ((0,), (0,)))),
      [A, B],
      4,
    ),
    (
      lambda x, y: jax.lax.conv_general_dilated(
        x, y, (1,), 'SAME', dimension_numbers=('NWC', 'WIO', 'NWC')
      ),
      [A, B[:3]],
      3,
    ),
    (
      lambda x: jax.lax.gather(x, ROWS, GATHER, (1, 6, 8), mode='clip'),
      [A],
      5,
    ),
    (lambda x, y: jax.lax.mul(x, y), [A, A[:1, :, :1]], 3),
    (lambda x: jax.lax.split(x, (2, 6), 2)[0], [A], 2),
    (lambda x: jax.lax.rev(x, (0, 2)), [A], 1),
    (lambda x: jax.lax.pad(x, 0.0, ((0, 0, 0), (1, -1, 0), (0, 0, 0))), [A], 2),
    (lambda x: jax.lax.top_k(x, 2)[0], [A], 2),
    (lambda x: jax.lax.argmax(x, 1, np.int32), [A], 2),
    (lambda x, y: jax.lax.stack([x, y], 1), [A, A], 3),
    (lambda x: jax.lax.unstack(x, 1)[0], [A], 2),
    (lambda x: jax.lax.tile(x, (1, 2, 1)), [A], 2),
    (
      lambda x: jax.lax.reduce_window(
        x, 0.0, jax.lax.add, (1, 3, 1), (1, 1, 1), 'SAME'
      ),
      [A],
      2,
    ),
    (lambda x: jax.lax.dynamic_slice(x, START, (4, 2, 8)), [A], 2),
    (lambda x, y: jax.lax.dynamic_update_slice(x, y, START), [A, A[:, :2]], 2),
    (
      lambda x, y: jax.lax.conv_general_dilated(
        x,
        y,
        (1,),
        'SAME',
        dimension_numbers=('NWC', 'WIO', 'NWC'),
        feature_group_count=8,
      ),
      [A, A[:3, :1]],
      2,
    ),
    (
      lambda x, i, y: jax.lax.scatter_add(x, i, y, SCATTER),
      [A, ROWS.reshape(4, 1), A[:, 0]],
      2,
    ),
  ],
)
def test_parts_of_an_operation_make_the_whole(function, operands, count):
  """Of each half of the operands, a result has its own half, or an addend."""
  splits, whole = one_operation(function, *operands)
  assert len(splits) == count
  for split in splits:
    halves = []
    for half in range(2):
      parts = [x.copy() for x in operands]
      for x, d in zip(parts, split.operands, strict=False):
        if d is not None:
          size = x.shape[d]
          np.moveaxis(x, d, 0)[
            slice(size // 2, size) if half == 0 else slice(0, size // 2)
          ] = 0
      halves.append(np.asarray(function(*parts)))
    if split.result is None:
      np.testing.assert_allclose(halves[0] + halves[1], whole, atol=1e-5)
    else:
      size = whole.shape[split.result] // 2
      first, _ = np.split(halves[0], [size], axis=split.result)
      _, second = np.split(halves[1], [size], axis=split.result)
      joined = np.concatenate([first, second], axis=split.result)
      np.testing.assert_allclose(joined, whole, atol=1e-5)


def pooled(pool):
  return nn.Sequential([nn.Dense(8), lambda x: pool(x, (2,), (2,))])


def after_dense(function):
  return nn.Sequential([nn.Dense(8), function])


LAYERS = {
  'dense': nn.DenseGeneral((2, 4)),
  'einsum': nn.Einsum((8, 4), 'btd,de->bte'),
  'conv': nn.Conv(8, (3,), strides=2),
  'circular': nn.Conv(8, (3,), padding='CIRCULAR'),
  'reflect': nn.Conv(8, (3,), padding='REFLECT'),
  'depthwise': nn.Conv(8, (3,), feature_group_count=8),
  'conv_transpose': nn.ConvTranspose(8, (3,), (2,)),
  'conv_local': nn.ConvLocal(8, (3,)),
  'batch_norm': nn.BatchNorm(use_running_average=False),
  'layer_norm': nn.LayerNorm(),
  'rms_norm': nn.RMSNorm(),
  'group_norm': nn.GroupNorm(2),
  'instance_norm': nn.InstanceNorm(),
  'weight_norm': nn.WeightNorm(nn.Dense(8)),
  'dropout': after_dense(nn.Dropout(0.1, deterministic=False)),
  'attention': nn.MultiHeadAttention(2, dropout_rate=0.1, deterministic=False),
  'gru': nn.RNN(nn.GRUCell(8)),
  'lstm': nn.Bidirectional(
    nn.RNN(nn.OptimizedLSTMCell(8)), nn.RNN(nn.LSTMCell(8))
  ),
  'embed': nn.Sequential([lambda x: x.argmax(-1), nn.Embed(8, 8)]),
  'prelu': nn.PReLU(),
  **{x.__name__: pooled(x) for x in (nn.max_pool, nn.avg_pool)},
  **{
    name: after_dense(getattr(nn, name))
    for name in 'celu elu gelu glu hard_swish leaky_relu log_sigmoid log_softmax relu6 selu '
    'silu softmax softplus standardize'.split()
  },
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', LAYERS)
def test_a_layer_of_flax_is_split_over_the_batch(name):
  layer = LAYERS[name]

  def loss(params, x, key, others):
    y, _ = layer.apply(params | others, x, rngs={'dropout': key}, mutable=True)
    return optax.softmax_cross_entropy_with_integer_labels(
      y, jnp.zeros(y.shape[:-1], int)
    ).mean()

  x = jax.ShapeDtypeStruct((4096, 6, 8), jnp.float32)
  key = jax.random.key(0)
  others = jax.eval_shape(layer.init, key, x)
  params = {'params': others.pop('params')}

  def plan(devices):
    mesh = jax.sharding.AbstractMesh((devices,), ('model',))
    return planning.plan_shardings(
      loss, params, x, key, others, mesh=mesh, flops=1e9, bandwidth=1e10
    )

  split = plan(8)
  assert not split.unsplit
  assert split.seconds <= split.data_parallel_seconds < plan(1).seconds / 7.5

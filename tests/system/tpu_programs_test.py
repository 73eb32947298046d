"""Programs that are lowered for TPUs send packed words in few messages, and use their kernels.

This needs no libtpu. `aot_test.py` has what only the compiler can show.
"""

import functools
import math
import re

import jax
import jax.numpy as jnp
import optax
import pytest
from jax.sharding import (
  AbstractDevice,
  AbstractMesh,
  AxisType,
  NamedSharding,
  PartitionSpec,
)

from experiments.benchmarks import update_cases
from jax_dsgd import algorithms, ledger, planning, runtime, transforms
from jax_dsgd.trainer.models.language import attention
from tests.laws import methods_test

AXIS = update_cases.AXIS
MESH = AbstractMesh(
  (8,),
  (AXIS,),
  (AxisType.Auto,),
  abstract_device=AbstractDevice('TPU v5 lite', 1, 'tpu'),
)
WORKERS = runtime.Workers(
  8, AXIS, MESH, NamedSharding(MESH, PartitionSpec(AXIS))
)
# By method: at least how many times fewer link bytes than a float32 all-reduce it sends,
# by its bits per entry; at most how many collectives carry them; whether it has kernels.
PROMISES = {
  'five_error_feedback': (30.5, 8, False),
  'five_compression': (37, 5, False),
  'five_sign_momentum': (20, 7, False),
  'five_gossip': (27, 12, False),
  'five_local_steps': (30.5, 6, False),  # in the step that ends a round
  'plain': (1, 3, False),
  '8bit': (0.95, 5, True),
  '4bit': (1.9, 5, True),
  'sign': (7.9, 4, True),
  'block_top_k': (16, 4, True),
  'top_k': (12, 2, False),
  '8bit_server': (3.9, 7, False),
  '4bit_server': (7.5, 6, False),
  'sign_server': (31, 6, False),
  'block_top_k_server': (64, 4, True),
  'top_k_server': (48, 4, False),
  'sharded': (3.9, 7, False),
  '8bit_server_rows': (3.9, 8, True),
  'sharded_rows': (3.9, 8, True),
  'demo': (20, 2, True),
  'demo_server': (7.5, 6, True),
  'sparse_loco': (27, 3, True),
  'sparse_loco_server': (7.5, 6, True),
  'power_sgd': (230, 2, False),
  'mean_of_senders': (37, 3, True),
  'signs_after_adamw': (7.9, 4, True),
  'vote_majority': (7.9, 4, True),
  'mix_compressed': (27, 8, False),
  'muon': (1, 3, False),
  'diloco': (1, 3, False),
  'muloco': (1, 3, False),
  'streaming_diloco': (1, 3, False),
}
# The others select with a kernel, since a TPU sorts slowly and scatters entry by entry.
MAY_SORT = (
  'top_k',
  'top_k_server',
  'block_top_k',
  'block_top_k_server',
  'demo',
  'demo_server',
)
MAY_SCATTER = ('top_k', 'top_k_server', 'block_top_k_server')
SHAPES = (2048, 2048), (2048, 2048), (2048,)
METHODS = {
  **update_cases.METHODS,
  **{
    f'five_{name}': functools.partial(method, optax.adamw(0.1))
    for name, method in methods_test.METHODS.items()
  },
  'muloco': lambda: algorithms.muloco(0.1, axis_name=AXIS, hidden='*'),
  'streaming_diloco': lambda: algorithms.streaming_diloco(
    optax.adamw(0.1), 8, axis_name=AXIS, fragments=2
  ),
}


def rows(*shapes, dtype='float32'):
  return [
    jax.ShapeDtypeStruct((8, *x), dtype, sharding=WORKERS.sharding)
    for x in shapes
  ]


def lowered(function, *args):
  traced = jax.jit(WORKERS.spmd(function)).trace(*args)
  return traced.lower(lowering_platforms=('tpu',))


@pytest.fixture(autouse=True)
def on_tpus():
  with jax.sharding.use_abstract_mesh(MESH):
    yield


@pytest.mark.slow
@pytest.mark.filterwarnings('ignore:gathering')
@pytest.mark.parametrize('name', PROMISES)
def test_an_update_sends_few_bytes_in_few_messages(name):
  tx = optax.with_extra_args_support(METHODS[name]())
  params = rows(*SHAPES)

  def step(params, state):
    gradients, grad_fn = transforms.gradients_of(
      lambda x: jax.tree.map(jnp.sin, x), params
    )
    return tx.update(gradients, state, params, grad_fn=grad_fn)

  program = lowered(step, params, jax.eval_shape(WORKERS.spmd(tx.init), params))
  messages = ledger.collectives(program.as_text('hlo'))
  fewer, most_messages, has_kernels = PROMISES[name]
  dense = planning.link_bytes('all-reduce', 4 * sum(map(math.prod, SHAPES)), 8)
  sent = sum(planning.link_bytes(x.kind, x.nbytes, 8) for x in messages)
  assert fewer <= dense / sent < 1.15 * fewer
  assert len(messages) <= most_messages

  # An all-reduce of narrow integers would wrap, and save nothing on a TPU.
  summed = [x for x in messages if x.kind == 'all-reduce']
  assert all(y.startswith('f32') for x in summed for y in x.operands)

  text = program.as_text()
  assert ('tpu_custom_call' in text) == has_kernels
  assert name in MAY_SORT or not re.search(r'stablehlo\.sort|top_k\(', text)
  assert name in MAY_SCATTER or 'stablehlo.scatter' not in text


@pytest.mark.slow
@pytest.mark.parametrize('name', ['plain', 'fused'])
def test_only_plain_attention_holds_all_scores(name):
  gradient = jax.grad(lambda *x: getattr(attention, name)(*x).sum())
  program = lowered(gradient, *rows(*[(2, 384, 2, 64)] * 3, dtype='bfloat16'))
  text = program.as_text()
  assert ('x384x384xf32>' in text) == (name == 'plain')
  assert ('splash_mha_dq' in text) == (name == 'fused')
  assert not ledger.collectives(program.as_text('hlo'))

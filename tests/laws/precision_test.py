"""No method or compressor leaves a product of float32 to an accelerator's default precision.

That is TF32 on a GPU and bfloat16 on a TPU, so unlike workers would compute different results.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax._src import source_info_util

from jax_dsgd import transforms
from jax_dsgd._internal import devices, jaxprs
from tests.laws import sites_test
from tests.laws.algorithms_test import AXIS, ROWS, D, W
from tests.laws.transforms_test import EXAMPLES, random_tree

EXEMPT = {
  # Each worker sums its own gradient, and only the signs of the sums are sent.
  'random_sums',
  # Muon's products dominate its time, and its authors use bfloat16. Sites are realigned.
  '_iterate',
}
on_accelerators = pytest.mark.parametrize('platform', ['gpu', 'tpu'])


@pytest.fixture(autouse=True)
def _traced_for(request, monkeypatch):
  platform = request.node.callspec.params['platform']
  monkeypatch.setattr(devices, 'platform', lambda mesh=None: platform)
  # The context keeps these traces apart from those of other platforms in JAX's caches.
  with jax.default_matmul_precision(
    {'gpu': 'tensorfloat32', 'tpu': 'bfloat16'}[platform]
  ):
    yield


def rounded_products(function, *args):
  """Returns the names of the functions that multiply float32 below the highest precision."""
  found = set()
  for eqn in jaxprs.equations(jax.make_jaxpr(function)(*args).jaxpr):
    if 'precision' not in eqn.params:
      continue
    is_float32 = any(x.aval.dtype == jnp.float32 for x in eqn.invars)
    is_highest = eqn.params['precision'] == (jax.lax.Precision.HIGHEST,) * 2
    if is_float32 and not is_highest:
      frame = source_info_util.user_frame(eqn.source_info.traceback)
      found.add(frame.function_name)
  return found - EXEMPT


def rounded_in_update(tx, rows):
  tx = optax.with_extra_args_support(tx)

  def update(params):
    gradients, grad_fn = transforms.gradients_of(lambda x: x, params)
    return tx.update(gradients, tx.init(params), params, grad_fn=grad_fn)

  return rounded_products(jax.vmap(update, axis_name=AXIS), rows)


@on_accelerators
def test_a_default_product_is_found(platform):
  def square(x):
    return x @ x

  tx = optax.stateless(lambda x, _: jax.jit(square)(x))
  (name,) = rounded_in_update(tx, np.ones((W, 2, 2), np.float32))
  assert name.endswith('square')


@pytest.mark.sampled
@on_accelerators
@pytest.mark.parametrize('name', EXAMPLES)
def test_a_transform_multiplies_in_float32(name, platform):
  assert not rounded_in_update(EXAMPLES[name][1](W), random_tree(W))


@pytest.mark.sampled
@on_accelerators
@pytest.mark.parametrize(
  'name', [*ROWS, *(f'five_{x}' for x in sites_test.FIVE)]
)
def test_a_method_multiplies_in_float32(name, platform):
  shape = (W, 128, 512) if name.startswith('five_') else (W, D)
  rows = jax.ShapeDtypeStruct(shape, np.float32)
  assert not rounded_in_update(sites_test.example(name), rows)


@pytest.mark.sampled
@on_accelerators
def test_a_compressor_multiplies_in_float32(compressor, platform):
  def round_trip(x):
    key = jax.random.key(0)
    return compressor.decode(compressor.encode(key, x), x, key)

  like = jax.ShapeDtypeStruct((128, 512), np.float32)
  assert not rounded_products(round_trip, like)

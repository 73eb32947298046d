"""The counted work against the compiler's count."""

import jax
import jax.numpy as jnp
import pytest

from jax_dsgd import planning
from jax_dsgd.planning._shardings import program
from jax_dsgd.trainer.aot import work


def convolve(x, kernel, stride=1, groups=1):
  return jax.lax.conv_general_dilated(
    x,
    kernel,
    (stride, stride),
    'VALID',
    dimension_numbers=('NHWC', 'HWIO', 'NHWC'),
    feature_group_count=groups,
  )


@pytest.mark.parametrize(('stride', 'groups'), [(1, 1), (2, 1), (1, 2)])
def test_convolutions_count_as_in_xla(stride, groups):
  args = jnp.ones((3, 65, 65, 4)), jnp.ones((3, 3, 4 // groups, 6))

  def forward(x, kernel):
    return convolve(x, kernel, stride, groups)

  def backward(x, kernel):
    y, vjp = jax.vjp(forward, x, kernel)
    return vjp(y)

  # The gradient of the input also counts its padding.
  for function, tolerance in ((forward, 0), (backward, 0.03)):
    traced = jax.jit(function).trace(*args)
    expected = traced.lower().cost_analysis()['flops']
    assert work.flops(traced.jaxpr.jaxpr) == pytest.approx(expected, tolerance)


def transposed(x, kernel):
  return jax.lax.conv_transpose(x, kernel, (2, 2), 'VALID')


def grouped(x, kernel):
  return convolve(x, kernel, stride=2, groups=2)


@pytest.mark.parametrize(
  ('function', 'kernel_shape', 'terms'),
  [
    # Each of 8 x 8 x 4 inputs meets 2 x 2 weights for each of 6 features.
    (transposed, (2, 2, 4, 6), 256 * 4 * 6),
    # Each of 3 x 3 x 6 outputs sums 3 x 3 pixels of the 2 features of its group.
    (grouped, (3, 3, 2, 6), 54 * 9 * 2),
  ],
)
def test_the_trainer_and_the_planners_count_the_same_convolution(
  function, kernel_shape, terms
):
  x, kernel = jnp.ones((1, 8, 8, 4)), jnp.ones(kernel_shape)
  traced = jax.make_jaxpr(function)(x, kernel)
  assert work.flops(traced.jaxpr) == 2 * terms
  operations, _ = program.trace(traced, parameters=2)
  assert operations[-1].flops == 2 * terms


def test_the_gradients_of_a_strided_convolution_take_the_same_time():
  """That of the input is a transposed convolution."""

  def loss(params):
    return convolve(*params, stride=2).sum()

  params = jnp.ones((1, 16, 16, 64)), jnp.ones((2, 2, 64, 64))
  messages = planning.gradient_messages(loss, params, compute=2.0)
  ready = sorted(x.ready for x in messages)
  assert ready == pytest.approx([1, 2], abs=0.02)


@pytest.mark.parametrize(('platform', 'products'), [('tpu', 2), ('cuda', 1)])
def test_only_the_branch_of_a_platform_counts(platform, products):
  def power(x):
    return jax.lax.platform_dependent(
      x, tpu=lambda x: x @ x @ x, default=lambda x: x @ x
    )

  program = jax.make_jaxpr(power)(jax.numpy.eye(10)).jaxpr
  assert work.flops(program, platform=platform) == 2000 * products

"""The counted work against the compiler's count."""

import jax
import jax.numpy as jnp
import pytest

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

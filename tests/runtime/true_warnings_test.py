"""A message of `wrap_step` claims only what its analysis knows. The referee is `verify`."""

import equinox as eqx
import equinox.internal as eqxi
import jax
import jax.numpy as jnp
import pytest
from jax.extend import core
from jax.interpreters import batching, mlir

import jax_dsgd as dsgd
from tests.runtime.wrapped_step_test import BATCH, wrapped


def low_pass(x, kernel):
  """The derivative of the slice pads with a complex zero."""
  kept = jnp.fft.rfft(x) * (kernel[:1, :5] + 1j * kernel[1:2, :5])
  return jnp.fft.irfft(kept[:, :3], 8)


def asserted(x, kernel):
  return jax.vmap(lambda x: eqx.error_if(x, jnp.isnan(x).any(), 'NaN'))(
    x @ kernel
  )


def looped(x, kernel):
  """Each example takes its own number of steps, and stores them in a buffer."""

  def one(x):
    def advance(carry):
      i, y, saved = carry
      y = jnp.tanh(y @ kernel)
      return i + 1, y, saved.at[i].set(y)

    return eqxi.while_loop(
      lambda carry: carry[0] < 2 + (x[0] > 0),
      advance,
      (0, x, jnp.zeros((3, 8))),
      max_steps=3,
      buffers=lambda carry: carry[2],
      kind='checkpointed',
    )[2]

  return jax.vmap(one)(x)


def solved(x, kernel):
  diffrax = pytest.importorskip('diffrax')

  def one(x):
    return diffrax.diffeqsolve(
      diffrax.ODETerm(lambda t, y, kernel: jnp.tanh(y @ kernel)),
      diffrax.Heun(),
      0.0,
      1.0,
      0.1,
      x,
      kernel,
      saveat=diffrax.SaveAt(ts=jnp.linspace(0, 1, 3)),
      stepsize_controller=diffrax.PIDController(rtol=1e-2, atol=1e-4),
    ).ys

  with jax.numpy_rank_promotion('allow'):
    return jax.vmap(one)(x)


def program(layer, reduction=jnp.mean):
  return wrapped(
    loss=lambda params, x: reduction(layer(x, params['kernel']) ** 2)
  )


LAYERS = [low_pass, asserted, looped, solved]


@pytest.mark.sampled
@pytest.mark.parametrize('layer', LAYERS)
def test_a_right_step_gets_no_warning(layer):
  step, *args = program(layer)
  step.trace(*args, BATCH)
  assert not dsgd.verify(step, *args, BATCH).differences


@pytest.mark.sampled
@pytest.mark.parametrize('layer', LAYERS)
def test_the_same_step_with_a_summed_loss_is_exact(layer):
  step, *args = program(layer, jnp.sum)
  step.trace(*args, BATCH)
  assert not dsgd.verify(step, *args, BATCH).differences


def test_a_mean_of_complex_numbers_divides_by_a_complex_size():
  step, *args = program(
    lambda x, kernel: (x @ kernel) * 1j, lambda y: y.mean().real
  )
  step.trace(*args, BATCH)


def unknown(function):
  """Returns a function as the primitive of another library."""
  primitive = core.Primitive('unknown')
  primitive.def_abstract_eval(
    lambda x: x.update(shape=jax.eval_shape(function, x).shape)
  )
  mlir.register_lowering(primitive, mlir.lower_fun(function, False))
  batching.primitive_batchers[primitive] = lambda args, axes: (
    jax.vmap(function, axes)(*args),
    0,
  )
  return primitive.bind


@pytest.mark.parametrize(
  ('function', 'differs'), [(jnp.max, True), (lambda x: jnp.float32(2), False)]
)
def test_after_an_unknown_primitive_only_verify_can_tell(function, differs):
  step, *args = program(lambda x, kernel: x @ kernel / unknown(function)(x))
  text = r'may change the gradient: .* cannot follow the step at \S*true_warnings_test.*verify'
  with pytest.warns(UserWarning, match=text) as caught:
    step.trace(*args, BATCH)
  assert len(caught) == 1
  assert bool(dsgd.verify(step, *args, BATCH).differences) == differs


def test_an_unknown_primitive_on_each_example_hides_nothing():
  def layer(x, kernel):
    return unknown(jnp.sin)(x) @ kernel

  step, *args = program(layer)
  step.trace(*args, BATCH)
  step, *args = program(layer, jnp.sum)
  assert not dsgd.verify(step, *args, BATCH).differences


def test_clipping_in_a_branch_is_not_claimed():
  """An adaptive solver of the adjoint equation takes such maxima, and changes nothing."""

  @jax.custom_vjp
  def identity(y):
    return y

  def backward(y, cotangent):
    is_small = jnp.all(y < 100)
    return (
      jax.lax.cond(
        is_small, lambda x: jnp.minimum(x, 9.0), lambda x: x, cotangent
      ),
    )

  identity.defvjp(lambda y: (y, y), backward)
  step, *args = program(lambda x, kernel: identity(x @ kernel))
  with pytest.warns(UserWarning, match='cannot follow the step'):
    step.trace(*args, BATCH)

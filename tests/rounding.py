"""Makes a CPU round the operands of float32 products, as accelerators do by default."""

import contextlib
import dataclasses
from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import pytest
from jax._src.interpreters import mlir

_HIGHEST = (jax.lax.Precision.HIGHEST,) * 2
_MANTISSA_BITS = 10


@contextlib.contextmanager
def tf32() -> Iterator[None]:
  """Compiles products below the highest precision as a GPU does from Ampere on.

  Use it with a new `jit`, since a function keeps the program that was compiled first.
  """
  primitive = jax.lax.dot_general_p
  rules = mlir._platform_specific_lowerings['cpu']
  exact = rules.get(primitive) or mlir._lowerings[primitive]

  def rounded(*operands: jax.Array, **params: Any) -> jax.Array:
    narrow = [jax.lax.reduce_precision(x, 8, _MANTISSA_BITS) for x in operands]
    return primitive.bind(*narrow, **params | {'precision': _HIGHEST})

  def rule(ctx: Any, *operands: Any, **params: Any) -> Any:
    is_float32 = all(x.dtype == jnp.float32 for x in ctx.avals_in)
    if is_float32 and params['precision'] != _HIGHEST:
      lower = mlir.lower_fun(rounded, multiple_results=False)
      return lower(ctx, *operands, **params)
    return exact.rule(ctx, *operands, **params)

  with pytest.MonkeyPatch.context() as patch:
    patch.setitem(rules, primitive, dataclasses.replace(exact, rule=rule))
    yield

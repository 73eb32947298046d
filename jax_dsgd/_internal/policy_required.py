"""How a transform declares that, on real workers, it needs a policy.

It does so while its `update` is traced. So the declaration passes through any chain
or wrapper, and is absent where a wrapper or a feed supplies the `control` itself.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Iterator

_REASONS: contextvars.ContextVar[list[str] | None] = contextvars.ContextVar(
  'reasons', default=None
)


def declare_policy(reason: str) -> bool:
  """Declares that this step needs a policy; returns whether anyone is collecting that."""
  reasons = _REASONS.get()
  if reasons is not None:
    reasons.append(reason)
  return reasons is not None


@contextlib.contextmanager
def collecting() -> Iterator[list[str]]:
  """Yields the reasons that are declared in this block, which must only trace shapes.

  >>> from jax_dsgd import transforms
  >>> step = jax.vmap(transforms.mix_groups(axis_name='w').update, axis_name='w')
  >>> state = jax.vmap(transforms.mix_groups(axis_name='w').init)(jnp.ones(2))
  >>> with collecting() as reasons:
  ...   _ = jax.eval_shape(step, jnp.ones(2), state, jnp.ones(2))
  >>> reasons
  ['mix_groups needs control.group']
  """
  reasons: list[str] = []
  token = _REASONS.set(reasons)
  try:
    yield reasons
  finally:
    _REASONS.reset(token)

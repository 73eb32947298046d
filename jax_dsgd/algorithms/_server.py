"""What the two-phase mean needs with reference memories and unbiased compressors."""

from __future__ import annotations

from jax_dsgd import compressors, memories
from jax_dsgd._internal import leaves


def of_reference(
  name: str, server: memories.Memory | None
) -> memories.Memory | None:
  """Returns a server that loses nothing: its errors would stay in the references forever."""
  if server is not None and repr(server) != repr(memories.residual()):
    raise ValueError(
      f'{name}: server must be None or memories.residual(), got {server!r}'
    )
  return server


def of_unbiased(
  compressor: compressors.CompressorOrPolicy, server: memories.Memory | None
) -> compressors.CompressorOrPolicy | None:
  """Returns the server's compressor: C / (1 + omega) if it has a residual, which C may amplify."""
  if getattr(server, 'kind', None) != 'residual':
    return None
  return lambda path, like: _contractive(
    compressors.compressor_of(compressor, path, like)
  )


@leaves.cached
def _contractive(unbiased: compressors.Compressor) -> compressors.Compressor:
  def delta(n):
    assert unbiased.omega is not None
    return 1 / (1 + unbiased.omega(n))

  return unbiased._replace(
    encode=lambda key, x: unbiased.encode(key, delta(x.size) * x),
    encode_with_error=lambda shape: None,
    omega=None,
    delta=delta,
  )

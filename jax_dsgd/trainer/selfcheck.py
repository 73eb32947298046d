"""Compares each method and each kernel on the local devices with the CPU's result."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd
from jax_dsgd import compressors, memories, runtime, transforms
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.models.language import attention

PLAIN = 'plain'
ATTENTION = 'attention'
# The relative error of an array. Rounding moves a few entries to another level of
# a quantizer, and bfloat16 changes all of them a little.
TOLERANCE = 0.1
WIDTH = 1024  # Smaller matrices get no kernels.

_AXIS = 'workers'
_EMULATED = 2  # workers on a single device
_MOST_WORKERS = 8
_STEPS = 2  # The second one reads the memories.
_TIMED_SECONDS = 0.2
# With a small epsilon, all entries of the first step would tie.
_ADAMW = optax.adamw(1e-2, eps=1.0)


class Result(NamedTuple):
  """The outcome of one check.

  Attributes:
    name: what was checked.
    error: the largest relative error of an array; NaN if the check raised.
    slowdown: its time over that of the plain update, or of XLA's attention.
    problem: the first line of the exception, if any.
  """

  name: str
  error: float = math.nan
  slowdown: float = math.nan
  problem: str = ''

  @property
  def is_right(self) -> bool:
    """Whether the devices agree with the CPU."""
    return self.error <= TOLERANCE


def methods() -> dict[str, optax.GradientTransformation]:
  """Returns the plain update, the six methods, and a mean with each compressor that has kernels."""
  axis: dict[str, Any] = {'axis_name': _AXIS}
  mean = transforms.mean_over(_AXIS)

  def through(compressor):
    memory = memories.residual() if compressor.delta else memories.none()
    compressed = transforms.compressed_mean(compressor, memory=memory, **axis)
    return optax.chain(compressed, _ADAMW)

  return {
    PLAIN: optax.chain(mean, _ADAMW),
    'quantized all-reduce': jax_dsgd.quantized_all_reduce(_ADAMW, **axis),
    'compression': jax_dsgd.compression(_ADAMW, **axis),
    'error feedback': jax_dsgd.error_feedback(_ADAMW, **axis),
    'sign momentum': jax_dsgd.sign_momentum(_ADAMW, **axis),
    'gossip': jax_dsgd.gossip(_ADAMW, **axis),
    'local steps': jax_dsgd.local_steps(_ADAMW, period=_STEPS, **axis),
    'Muon': optax.chain(
      mean, transforms.muon_adamw(1e-2, hidden=['square', 'wide'])
    ),
    'signs': through(compressors.scaled_sign()),
    '8 bits': through(compressors.scaled_blocks(8)),
    '4 bits': through(compressors.scaled_blocks(4)),
    'QSGD': through(compressors.qsgd(127)),
    'MXFP4': through(compressors.microscaled('mxfp4')),
    'random k': through(compressors.random_k(0.125)),
    'block top-k': through(compressors.block_top_k(0.01)),
  }


def workers_on(devices: Sequence[Any]) -> runtime.Workers:
  """Returns one worker per device, or emulated ones on a single device."""
  count = min(len(devices), _MOST_WORKERS)
  mesh = runtime.make_mesh(devices=devices[:count], workers=count)
  if count == 1:
    return runtime.emulate(_EMULATED, mesh=mesh)
  return runtime.on_mesh(mesh, _AXIS)


def run(workers: runtime.Workers, only: Sequence[str] = ()) -> Iterator[Result]:
  """Yields the result of each check, or of those that are named. None ends the others."""
  plain_seconds = math.nan
  for name, tx in (methods() | {ATTENTION: None}).items():
    if only and name not in (PLAIN, *only):
      continue
    try:
      if tx is None:
        yield _check_attention(workers)
        continue
      found, seconds = _train(tx, workers, is_timed=True)
      with jax.default_device(jax.devices('cpu')[0]):
        expected, _ = _train(tx, runtime.emulate(workers.count))
      plain_seconds = seconds if name == PLAIN else plain_seconds
      yield Result(name, _error(found, expected), seconds / plain_seconds)
    except Exception as error:  # Anything may fail on a new device.
      first_line = str(error).strip().partition('\n')[0]
      yield Result(name, problem=f'{type(error).__name__}: {first_line}')


def step_function(
  tx: optax.GradientTransformation, workers: runtime.Workers
) -> Any:
  """Returns the compiled step `(params, state, gradients) -> (params, state)`."""
  tx = optax.with_extra_args_support(tx)

  def step(params, state, given):
    gradients, grad_fn = transforms.gradients_of(
      lambda x: optax.tree.add(x, given), params
    )
    updates, state = tx.update(gradients, state, params, grad_fn=grad_fn)
    return optax.apply_updates(params, updates), state

  return jax.jit(workers.spmd(step), donate_argnums=(0, 1))


def shapes(workers: int) -> dict[str, tuple[int, ...]]:
  """Returns the shapes of all workers' parameters."""
  square, wide = (workers, WIDTH, WIDTH), (workers, WIDTH // 2, 2 * WIDTH)
  return {'bias': (workers, WIDTH), 'square': square, 'wide': wide}


def _train(
  tx: optax.GradientTransformation,
  workers: runtime.Workers,
  is_timed: bool = False,
) -> tuple[PyTree, float]:
  """Returns the parameters and the state after some steps from zero, and a step's seconds."""
  rng = np.random.default_rng(0)
  sizes = shapes(workers.count).items()
  params = workers.place({x: np.zeros(y, np.float32) for x, y in sizes})
  rows = params, workers.init(tx, params)
  step = step_function(tx, workers)
  gradients = None
  for _ in range(_STEPS):
    drawn = {x: rng.standard_normal(y, np.float32) for x, y in sizes}
    gradients = workers.place(drawn)
    rows = step(*rows, gradients)
  floats = [
    np.array(x)
    for x in jax.tree.leaves(rows)
    if jnp.issubdtype(x.dtype, jnp.floating)
  ]

  def advance():
    nonlocal rows
    for _ in range(_STEPS):  # A whole round
      rows = step(*rows, gradients)
    return rows

  return floats, _seconds(advance) if is_timed else math.nan


def _check_attention(workers: runtime.Workers) -> Result:
  """Compares the fused kernel's result and gradients in bfloat16 with float32 on the CPU."""
  rng = np.random.default_rng(0)
  shape = (workers.count, 2, WIDTH // 2, 4, 64)
  inputs = [rng.standard_normal(shape).astype(jnp.bfloat16) for _ in range(4)]

  def both_passes(attend):
    def passes(cotangent, *arguments):
      attended, backward = jax.vjp(attend, *arguments)
      return attended, backward(cotangent)

    return passes

  with jax.default_device(jax.devices('cpu')[0]):
    wide = [x.astype(np.float32) for x in inputs]
    expected = jax.jit(jax.vmap(both_passes(attention.plain)))(*wide)
  placed = workers.place(inputs)
  fused, plain = (
    workers.spmd(both_passes(x)) for x in (attention.fused, attention.plain)
  )
  error = _error(fused(*placed), expected)
  plain(*placed)  # Compiles.
  seconds = [_seconds(lambda f=f: f(*placed)) for f in (fused, plain)]
  return Result(ATTENTION, error, seconds[0] / seconds[1])


def _error(found: PyTree, expected: PyTree) -> float:
  errors = []
  for pair in zip(*map(jax.tree.leaves, (found, expected)), strict=True):
    x, y = (np.asarray(array, np.float64) for array in pair)
    errors.append(np.linalg.norm(x - y) / (np.linalg.norm(y) or 1))
  return float(np.max(errors))


def _seconds(function: Callable[[], Any]) -> float:
  """Returns the least seconds of a call."""
  times = []
  while sum(times) < _TIMED_SECONDS or len(times) < 2:
    start = time.perf_counter()
    jax.block_until_ready(function())
    times.append(time.perf_counter() - start)
  return min(times)

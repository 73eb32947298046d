"""The table of compressors and memories that several law tests share, and what they run on."""

from __future__ import annotations

import inspect
import typing
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
import pytest

from jax_dsgd import compressors, memories, runtime

# A new member needs one entry here: its examples. Where a law compiles a
# program for every pair of two families, the first example stands for the
# member.
#
# For compressors: the bytes of the payload by the number of entries n, as the
# docstring promises, counted by hand for float32.
COMPRESSORS = {
  'identity': {compressors.identity(): {1: 4, 13: 52, 1025: 4100}},
  'cast': {
    compressors.cast('bfloat16'): {1: 2, 13: 26, 1025: 2050},
    compressors.cast('float8_e4m3fn'): {1: 1, 13: 13, 1025: 1025},
    compressors.cast('float8_e5m2'): {1: 1, 13: 13, 1025: 1025},
  },
  'top_k': {
    # 13 x 0.1 is one entry, 1025 x 0.1 are 102. Above 65,536 entries an index
    # takes 4 bytes.
    compressors.top_k(0.1): {
      1: 4,
      13: 6,
      1025: 612,
      65536: 6554 * 6,
      65540: 6554 * 8,
    },
    compressors.top_k(k=3): {1: 4, 3: 12, 13: 18, 1025: 18, 65540: 24},
  },
  'random_k': {
    compressors.random_k(0.1): {1: 4, 13: 4, 1025: 408, 65540: 6554 * 4},
    compressors.random_k(k=3, unbiased=True): {1: 4, 3: 12, 13: 12, 1025: 12},
  },
  'scaled_sign': {
    compressors.scaled_sign(): {1: 5, 8: 5, 9: 6, 13: 6, 1025: 129 + 4},
    compressors.scaled_sign(magnitude=compressors.unit_magnitude): {
      1: 5,
      13: 6,
      1025: 133,
    },
  },
  'qsgd': {
    # A norm for each block of 16, and two entries per byte.
    compressors.qsgd(7, block=16): {
      1: 5,
      13: 7 + 4,
      17: 9 + 8,
      1025: 513 + 65 * 4,
    },
    compressors.qsgd(levels=1): {1: 5, 13: 4 + 4, 1025: 257 + 3 * 4},
    compressors.qsgd(127, block=100): {1: 5, 13: 17, 1025: 1025 + 11 * 4},
  },
  'block_top_k': {
    # 3 of each 16 at 6 bytes. The last block of 17 has one entry, and as many
    # slots as the others.
    compressors.block_top_k(0.2, block=16): {
      1: 4,
      13: 3 * 6,
      17: 6 * 6,
      1025: 65 * 18,
    },
    compressors.block_top_k(0.01): {1: 4, 1025: 2 * 60, 65540: 65 * 60},
  },
  'sampled_top_k': {
    compressors.sampled_top_k(0.1): {1: 4, 13: 6, 1025: 612, 65540: 6554 * 8},
    compressors.sampled_top_k(0.2, sample=20): {1: 4, 13: 18, 1025: 205 * 6},
  },
  'threshold': {
    compressors.threshold(0.5, capacity=0.5): {
      1: 4,
      13: 6 * 6,
      1025: 512 * 6,
      65540: 32770 * 8,
    },
  },
  'importance_sampling': {
    compressors.importance_sampling(0.1): {
      1: 4,
      13: 6,
      1025: 612,
      65540: 6554 * 8,
    },
    compressors.importance_sampling(k=3): {1: 4, 3: 12, 13: 18, 65540: 24},
  },
  'sign_top_k': {
    compressors.sign_top_k(0.1): {
      1: 5,
      13: 2 + 1 + 4,
      1025: 204 + 13 + 4,
      65540: 26216 + 820 + 4,
    },
  },
  'then': {
    # 3 of each 16: an index of 2 bytes each, signs, and a magnitude.
    compressors.then(
      compressors.block_top_k(0.2, block=16), compressors.scaled_sign()
    ): {1: 1 + 4, 13: 3 * 2 + 1 + 4, 1025: 65 * 3 * 2 + 25 + 4},
    compressors.then(compressors.random_k(0.1), compressors.scaled_blocks(8)): {
      1: 5,
      13: 5,
      1025: 102 + 4,
    },
  },
  'binned': {compressors.binned(): {1: 17, 4: 17, 5: 18, 1025: 257 + 16}},
  'four_levels': {
    compressors.four_levels(block=16): {
      1: 5,
      5: 6,
      17: 5 + 8,
      1025: 257 + 65 * 4,
    }
  },
  'ternary': {compressors.ternary(): {1: 5, 4: 5, 5: 6, 1025: 257 + 4}},
  'natural': {compressors.natural(): {1: 2, 8: 9, 9: 11, 1025: 1025 + 129}},
  'scaled_blocks': {
    compressors.scaled_blocks(8, block=16): {
      1: 5,
      13: 17,
      17: 25,
      1025: 1025 + 65 * 4,
    },
    compressors.scaled_blocks(4, block=16, stochastic=True): {
      1: 5,
      13: 7 + 4,
      17: 9 + 8,
    },
    compressors.scaled_blocks(2): {1: 5, 13: 4 + 4, 1025: 257 + 5 * 4},
  },
  'microscaled': {
    # A scale per block of 32; of 6 bits, 4 are packed two to a byte, and 2 four
    # to a byte.
    compressors.microscaled('mxfp4'): {1: 2, 13: 7 + 1, 1025: 513 + 33},
    compressors.microscaled('mxfp6'): {1: 3, 13: 7 + 4 + 1, 1025: 770 + 33},
    compressors.microscaled('mxfp8'): {1: 2, 13: 14, 1025: 1025 + 33},
    # A scale per block of 16, and one of 4 bytes
    compressors.microscaled('nvfp4'): {1: 6, 13: 12, 1025: 513 + 65 + 4},
    compressors.microscaled('nvint4'): {1: 6, 13: 12, 1025: 513 + 65 + 4},
  },
  'scaled_features': {
    # A vector has one scale of 2 bytes.
    compressors.scaled_features(4): {1: 3, 13: 7 + 2, 1025: 513 + 2},
    # Of 3 bits, two are packed four to a byte and one eight to a byte.
    compressors.scaled_features(3, symmetric=True): {
      1: 4,
      13: 4 + 2 + 2,
      1025: 257 + 129 + 2,
    },
  },
}
MEMORIES = {
  'none': [memories.none()],
  'residual': [memories.residual()],
  'reference': [memories.reference(), memories.reference(step=0.5)],
  'momentum_residual': [memories.momentum_residual(0.5)],
  'momentum_correction': [memories.momentum_correction(0.5)],
}


def flat(table: dict[str, Any]) -> list[Any]:
  """Returns the examples of all members."""
  return [example for examples in table.values() for example in examples]


@pytest.fixture(params=flat(COMPRESSORS), ids=repr)
def compressor(request):
  """Every example of every compressor."""
  return request.param


@pytest.fixture(
  params=[next(iter(examples)) for examples in COMPRESSORS.values()], ids=repr
)
def family(request):
  """One example of every compressor."""
  return request.param


@pytest.fixture(params=flat(MEMORIES), ids=repr)
def memory(request):
  """Every example of every memory."""
  return request.param


@pytest.fixture(scope='session')
def compressor_examples():
  return COMPRESSORS


@pytest.fixture(scope='session')
def memory_examples():
  return MEMORIES


@pytest.fixture(scope='session')
def require_examples() -> Callable[[Any, type, dict[str, Any]], None]:
  """Fails if a public function of a namespace that returns a `kind` has no entry in the table."""

  def returns(function, kind):
    returned = typing.get_type_hints(function).get('return')
    return inspect.isclass(returned) and issubclass(returned, kind)

  def require(namespace, kind, table):
    public = {
      name
      for name, function in vars(namespace).items()
      if inspect.isfunction(function)
      and not name.startswith('_')
      and returns(function, kind)
    }
    missing = sorted(public - table.keys())
    assert not missing, (
      f'{namespace.__name__}: add examples of {missing} to the table of this test'
    )
    gone = sorted(table.keys() - public)
    assert not gone, (
      f'{namespace.__name__} has no public function {gone} that returns {kind.__name__}'
    )

  return require


@pytest.fixture(scope='session')
def eight():
  """Eight workers on a mesh of eight virtual devices."""
  return runtime.on_mesh(runtime.make_mesh(workers=8), 'workers')


@pytest.fixture(scope='session')
def run():
  """Runs a transform on a sequence of gradients, in a scan that every worker runs."""

  def run(tx, workers, params, gradients):
    """Returns the last params and state, and all updates [T, W, ...], for gradients [T, W, ...]."""

    def all_steps(params, state, gradients):
      def step(carry, gradient):
        params, state = carry
        updates, state = tx.update(gradient, state, params)
        new_params = jax.tree.map(
          lambda x, u: (x + u).astype(x.dtype), params, updates
        )
        return (new_params, state), updates

      (params, state), updates = jax.lax.scan(step, (params, state), gradients)
      return params, state, updates

    @jax.jit
    def train(params, gradients):
      return workers.spmd(all_steps)(
        params, workers.spmd(tx.init)(params), gradients
      )

    # [W, T, ...]
    by_worker = jax.tree.map(
      lambda x: np.moveaxis(np.asarray(x), 0, 1), gradients
    )
    params, state, updates = train(params, by_worker)
    return (
      params,
      state,
      jax.tree.map(lambda x: np.moveaxis(np.asarray(x), 1, 0), updates),
    )

  return run

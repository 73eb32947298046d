"""A state says that its bytes are modeled exactly if the compiled program sends others."""

import jax
import numpy as np
import optax
import pytest

from jax_dsgd import (
  checkpoint,
  compressors,
  ledger,
  memories,
  topologies,
  transforms,
)
from tests.laws import transform_parts as parts
from tests.laws.transform_parts import AXIS

W = 8
SCALARS = 16  # bytes of weights and flags, which need not be counted
SIGNS = compressors.scaled_sign()
MOMENTUM = optax.sgd(0.1, 0.9)
LOCAL = parts.local_steps(MOMENTUM, 1, optax.sgd(1.0))
# Each runs all of its collectives in every step.
EXAMPLES = {
  'mean_over': transforms.mean_over(AXIS),
  'local_steps': LOCAL,
  'average_state': parts.local_steps(
    MOMENTUM, 1, on_sync=transforms.average_state(AXIS)
  ),
  'average_state_without_an_outer_counter': transforms.local_steps(
    optax.chain(transforms.mean_over(AXIS), MOMENTUM),
    optax.sgd(1.0),
    1,
    on_sync=transforms.average_state(AXIS),
  ),
  'sample_subnets': parts.sample_subnets(LOCAL, 0.25),
  'compressed_mean': parts.compressed_mean(SIGNS, memories.residual()),
  'lazy_mean': parts.lazy_mean(SIGNS, 1.0),
  'trigger': parts.mix_compressed(
    topologies.ring(W), SIGNS, trigger=lambda norm, count: count != 1
  ),
  'mix_groups': transforms.mix_groups(axis_name=AXIS),
  'fold_late': transforms.fold_late(axis_name=AXIS),
  'substitute_missing': transforms.substitute_missing(axis_name=AXIS),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', EXAMPLES)
def test_bytes_are_those_of_the_program_or_marked(name, eight):
  tx = EXAMPLES[name]
  x = eight.place({'w': np.ones((W, 16, 32), np.float32)})
  state = eight.init(tx, x)
  controls = [
    eight.place(
      transforms.Control(active=np.arange(W) < n, group=np.arange(W) // 2)
    )
    for n in (W, W, W - 1, W)
  ]

  def step(x, state, control):
    return tx.update(x, state, x, control=control)

  program = jax.jit(eight.spmd(step)).lower(x, state, controls[0]).compile()
  per_step = sum(c.nbytes for c in ledger.collectives(program.as_text()))
  assert not ledger.is_modeled(state)
  for t, control in enumerate(controls, start=1):
    _, state = program(x, state, control)
    error = np.abs(t * per_step - ledger.bytes_sent(state)).max()
    assert ledger.is_modeled(state) == (error > t * SCALARS)
    assert error <= t * per_step


def test_the_mark_changes_no_count_even_after_a_resize():
  meters = np.array([[0, 5, 0, 6], [0, 7, 0, 8]], np.uint32)
  state = jax.vmap(ledger.mark_modeled)(
    {'bytes_sent': meters}, np.array([True, False])
  )
  assert ledger.is_modeled(state)
  assert ledger.bytes_on_link(state).tolist() == [6, 8]
  assert ledger.bytes_sent(checkpoint.resize_workers(state, 1)).tolist() == [7]

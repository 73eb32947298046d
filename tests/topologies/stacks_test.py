"""Time-varying topologies from a stack of matrices."""

import jax
import numpy as np
import pytest

from jax_dsgd import topologies, transforms

# None of these mixes alone.
LEFT = [[0.5, 0.5, 0], [0.5, 0.5, 0], [0, 0, 1]]
BY_ROW = [[1, 0, 0], [0, 0.75, 0.25], [0, 0.5, 0.5]]
IDLE = np.eye(3)


def test_each_step_mixes_with_its_matrix():
  stack = np.array([LEFT, IDLE, BY_ROW])
  tx = transforms.mix_neighbors(topologies.from_matrix(stack), axis_name='w')
  update = jax.jit(jax.vmap(tx.update, axis_name='w'))
  params = expected = np.array([[1, -2], [4, 8], [-16, 3]], np.float32)
  state = jax.vmap(tx.init)(params)
  for step in range(7):
    updates, state = update(np.zeros_like(params), state, params)
    params = params + updates
    expected = stack[step % 3] @ expected
    np.testing.assert_allclose(params, expected, atol=1e-5)


@pytest.mark.parametrize(
  ('stack', 'message'),
  [
    ([LEFT, -IDLE], 'round 1: entry.* >= 0'),
    ([LEFT, BY_ROW, IDLE / 2], 'round 2: row.* sum to 1'),
    ([BY_ROW, np.transpose(BY_ROW)], 'round 1: row 1 .* in round 0'),
    ([LEFT, IDLE], r'only inside the parts \[\[0, 1\], \[2\]\]'),
    (np.ones((2, 3, 1)), r'square, got shape \(2, 3, 1\)'),
    (np.ones((0, 3, 3)), r'square, got shape \(0, 3, 3\)'),
  ],
)
def test_a_wrong_stack_is_refused(stack, message):
  with pytest.raises(ValueError, match=f'^from_matrix: .*{message}'):
    topologies.from_matrix(stack)

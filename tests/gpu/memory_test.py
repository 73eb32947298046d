"""The peak memory of the methods on GPUs, in float32 copies of the model."""

import optax
import pytest

from experiments.benchmarks import peak_memory

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'dtype', 'peak', 'traffic'),
  [
    ('error_feedback', None, 6.55, 50),
    ('error_feedback', 'bfloat16', 5.55, 46),
    ('quantized_all_reduce', None, 5.2, 35),
    ('quantized_all_reduce', 'bfloat16', 5.0, 34),
    ('local_steps', None, 8.5, 63),
    ('local_steps', 'bfloat16', 7.2, 57),
  ],
)
def test_a_method_makes_no_needless_copy(name, dtype, peak, traffic):
  found = peak_memory.copies(name, state_dtype=dtype)
  assert found.held + 1 < found.peak < peak
  assert found.traffic < traffic


def test_error_feedback_needs_little_more_if_its_messages_may_overlap():
  assert peak_memory.copies('error_feedback', optax.adamw(1e-3)).peak < 6.7

"""`wrap_optimizer` learns from a method's outline what its whole trace would show."""

import contextlib
import itertools
import types

import jax
import optax
import pytest

from jax_dsgd import compressors, runtime
from jax_dsgd._internal import tags
from jax_dsgd.runtime._global_jit import models
from tests.laws.methods_test import AXIS, METHODS
from tests.laws.optimizers_test import OPTIMIZERS, START

WORKERS = runtime.emulate(4, axis_name=AXIS)
VARIANTS = [
  *((x, {}) for x in METHODS),
  ('error_feedback', {'delay': 1, 'non_iid': True}),
  ('compression', {'compressor': compressors.random_k(0.5)}),
]
# Each optimizer meets one variant, and a partly frozen one meets all.
FROZEN = optax.selective_transform(
  optax.adamw(0.1), freeze_mask={'kernel': False, 'bias': True}
)
CASES = [
  *(pytest.param(FROZEN, *x, id=f'{x[0]}-frozen') for x in VARIANTS),
  *(
    pytest.param(OPTIMIZERS[name], *x, id=name)
    for name, x in zip(OPTIMIZERS, itertools.cycle(VARIANTS))
  ),
]


@pytest.mark.sampled
@pytest.mark.filterwarnings('ignore::UserWarning')
@pytest.mark.parametrize(('optimizer', 'name', 'options'), CASES)
def test_the_kind_is_that_of_the_whole_trace(
  monkeypatch, optimizer, name, options
):
  method = METHODS[name](optimizer, **options)

  def kind():
    try:
      return models.kind_of(WORKERS, method, START)
    except ValueError as refusal:
      return str(refusal)

  outlined = kind()
  whole = {**vars(tags), 'is_shape_only_trace': contextlib.nullcontext}
  monkeypatch.setattr(models, 'tags', types.SimpleNamespace(**whole))
  assert outlined == kind()


def test_init_traces_no_exchange_and_a_cached_outline_never_runs():
  calls, signs = [], compressors.scaled_sign()

  def encode(key, x):
    calls.append(x.shape)
    return signs.encode(key, x)

  method = METHODS['error_feedback'](
    optax.adam(0.1), compressor=signs._replace(encode=encode)
  )
  tx = WORKERS.wrap_optimizer(method._replace(update=jax.jit(method.update)))
  calls.clear()
  state = jax.eval_shape(tx.init, START)
  assert not calls

  @WORKERS.wrap_step
  def step(x, state, batch):
    grads = jax.grad(lambda x: (batch @ x['bias']).mean())(x)
    return tx.update(grads, state, x)

  jax.eval_shape(step, START, state, START['kernel'])
  assert calls

"""`verify` reports how much the workers' gradients are clipped, and the dense one."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from tests.laws.programs import method, on_mesh

# One worker's gradient has a norm of 8, and the mean one of 2.
BATCH = np.zeros((4, 4, 4), 'f4')
BATCH[1] = 2
CLIP = optax.clip_by_global_norm(1.0)
ADAM = optax.adamw(optax.linear_schedule(0.0, 0.1, 9))


def clipping(tx, disagreement=None, **inner):
  workers = on_mesh(4, **inner)
  tx = workers.wrap_optimizer(tx)

  @workers.wrap_step
  def step(x, state, batch):
    grads = jax.grad(lambda x: (x[None] * batch).sum((1, 2)).mean())(x)
    updates, state = tx.update(grads, state, x)
    return optax.apply_updates(x, updates), state

  x = jnp.ones((4, 4))
  state = tx.init(x)
  if disagreement:
    old = optax.tree.get(state, 'disagreement')
    state = optax.tree.set(state, disagreement=old + disagreement)
  report = dsgd.verify(step, x, state, BATCH)
  assert ('After clipping' in str(report)) == bool(report.clipping)
  return report.clipping


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'optimizer'),
  [
    ('error_feedback', ADAM),
    ('compression', optax.sgd(0.1)),
    ('gossip', optax.rmsprop(0.1, momentum=0.9)),
    ('gossip', optax.adagrad(0.1)),
    ('sign_momentum', optax.lion(0.1)),
    ('local_steps', optax.sgd(0.1, 0.9)),
    ('local_steps', optax.sgd(0.1)),
    ('local_steps', optax.contrib.muon(0.1)),
  ],
)
def test_it_warns_of_unequal_clipping_and_not_of_normalization(name, optimizer):
  with pytest.warns(UserWarning, match='keep 1[23]% .* dense gradient 50%'):
    clipping(optax.chain(CLIP, method(name, optimizer)))
  assert clipping(method(name, optimizer)) is None


@pytest.mark.slow
@pytest.mark.parametrize('inner', [{}, {'model': 2}], ids=['whole', 'shards'])
def test_only_clipping_inside_the_method_follows_the_mean(inner):
  inside = method('error_feedback', optax.chain(CLIP, ADAM))
  before = optax.chain(CLIP, method('error_feedback', ADAM))
  assert clipping(inside, 0.5, **inner) == pytest.approx((0.5, 0.5), 1e-3)
  with pytest.warns(UserWarning, match='after clipping'):
    assert clipping(before, 0.5, **inner) == pytest.approx((1 / 8, 0.5), 1e-3)


def test_both_remedies_clip_as_dense_training():
  clip = dsgd.transforms.clip_by_mean_norm(1.0, axis_name='data')
  for tx in (
    method('quantized_all_reduce', optax.chain(CLIP, ADAM)),
    optax.chain(clip, method('error_feedback', ADAM)),
  ):
    assert clipping(tx) == pytest.approx((0.5, 0.5), 1e-3)

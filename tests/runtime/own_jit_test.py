"""A wrapped step without an outer `jit`, and with statistics that stay local within a round."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx

import jax_dsgd as dsgd
from jax_dsgd import runtime

W, PERIOD = 2, 4
DENSE = dsgd.algorithms.allreduce_sgd(0.1, axis_name='workers')
LOCAL = dsgd.algorithms.local_sgd(0.1, PERIOD, axis_name='workers')
X = np.random.default_rng(0).normal(size=(4, 3)).astype(np.float32)
BATCH = X, np.tril(np.ones((4, 3), np.float32))


def on_mesh():
  return runtime.on_mesh(runtime.make_mesh(workers=W), 'workers')


def token_loss(w, batch):
  x, mask = batch
  return ((w - x) ** 2 * mask).sum() / mask.sum()


def step_of(tx):
  def step(w, state, batch):
    loss, grads = jax.value_and_grad(token_loss)(w, batch)
    updates, state = tx.update(grads, state, w)
    return w + updates, state, loss

  return step


def test_a_step_compiles_itself_once_and_donates():
  workers, traces = runtime.emulate(W), []
  tx = workers.wrap_optimizer(DENSE)

  @workers.wrap_step(donate='w')
  def step(w, state, i, batch):
    traces.append(i)
    return step_of(tx)(w, state, batch)

  w, expected, counts = jnp.float32(0), 0.0, []
  state = tx.init(w)
  for i in workers.steps(3):
    old = w
    w, state, _ = step(w, state, i, BATCH)
    expected -= 0.1 * jax.grad(token_loss)(expected, BATCH)
    counts.append(len(traces))
    assert old.is_deleted()
  assert w == pytest.approx(expected) and len(set(counts)) == 1
  with pytest.raises(ValueError, match='donate must be'):
    workers.wrap_step(step_of(tx), donate='params')


def test_objects_are_updated_without_an_outer_jit():
  pytest.importorskip('equinox')  # Its modules take another path.

  def trained(wrap, tx):
    model = nnx.Linear(3, 1, use_bias=False, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)

    @wrap
    def step(model, optimizer, batch):
      optimizer.update(
        model, nnx.grad(lambda f: jnp.mean(f(batch) ** 2))(model)
      )

    step(model, optimizer, X)
    return model.kernel[...]

  workers = runtime.emulate(W)
  found = trained(workers.wrap_step, workers.wrap_optimizer(DENSE))
  np.testing.assert_allclose(found, trained(nnx.jit, optax.sgd(0.1)), rtol=1e-5)


@pytest.mark.parametrize(
  'make', [lambda: runtime.emulate(W), on_mesh], ids=['emulated', 'mesh']
)
@pytest.mark.parametrize('real', [1, 0], ids=['tokens', 'only padding'])
def test_counts_and_metrics_are_local_until_a_round_ends(make, real):
  workers = make()
  tx = workers.wrap_optimizer(LOCAL)
  step = workers.wrap_step(step_of(tx), local_statistics=True)
  x, mask = BATCH[0], BATCH[1] * np.float32([[1], [1], [real], [real]])
  w = jnp.float32(0)
  state, own = tx.init(w), np.zeros((W, 1))
  for i in range(PERIOD):
    w, state, loss = jax.block_until_ready(step(w, state, (x, mask)))
    errors, masks = own - x.reshape(W, -1), mask.reshape(W, -1)
    counts = np.maximum(masks.sum(1, keepdims=True), 1)
    counts = masks.sum() / W if i == PERIOD - 1 else counts
    losses = (errors**2 * masks / counts).sum(1)
    assert loss == pytest.approx(
      losses.mean() if i == PERIOD - 1 else losses[0]
    )
    own -= 0.2 * (errors * masks / counts).sum(1, keepdims=True)
  assert w == pytest.approx(own.mean())


def test_audit_counts_the_round_trips_that_remain():
  workers = on_mesh()
  tx = workers.wrap_optimizer(LOCAL)
  w = jnp.zeros((), device=workers.replicated)

  def with_total(w, state, total, batch):
    w, state, loss = step_of(tx)(w, state, batch)
    return w, state, total + loss

  def chain(step, *others, **options):
    step = workers.wrap_step(step, **options)
    return dsgd.audit(step, w, tx.init(w), *others, BATCH).chain[0]

  assert chain(step_of(tx)) == 2
  assert chain(step_of(tx), local_statistics=True) == 0
  assert chain(with_total, w, local_statistics=True) == 2


def test_a_method_without_rounds_keeps_global_counts():
  workers = runtime.emulate(W)
  tx = workers.wrap_optimizer(DENSE)
  args = jnp.float32(0), tx.init(jnp.float32(0)), BATCH
  steps = (
    workers.wrap_step(step_of(tx), local_statistics=x) for x in (True, False)
  )
  chex.assert_trees_all_equal(*(step(*args) for step in steps))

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
LOCAL = dsgd.local_steps(
  optax.sgd(0.1), period=PERIOD, axis_name='workers', non_iid=False
)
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


@pytest.mark.sampled
@pytest.mark.parametrize(
  'make', [on_mesh, lambda: runtime.emulate(W)], ids=['mesh', 'emulated']
)
def test_counts_and_metrics_are_local_until_a_round_ends(make):
  workers = make()
  tx = workers.wrap_optimizer(LOCAL)
  step = workers.wrap_step(step_of(tx), local_statistics=True)
  w = jnp.zeros((), device=workers.replicated)
  state = tx.init(w)
  for i in range(PERIOD):
    masks = BATCH[1].reshape(W, -1) * np.float32(
      [[1], [i != 1]]
    )  # Only padding, once
    before = np.asarray(state.offsets) + float(w)
    w, state, loss = jax.block_until_ready(
      step(w, state, (X, masks.reshape(4, 3)))
    )
    errors = before[:, None] - X.reshape(W, -1)
    squares, counts = (errors**2 * masks).sum(1), masks.sum(1)
    if i == PERIOD - 1:
      assert loss == pytest.approx(squares.sum() / counts.sum(), rel=1e-5)
      break
    assert loss == pytest.approx(squares[0] / counts[0], rel=1e-5)
    grads = (errors * masks).sum(1) / np.maximum(counts, 1)
    moved = np.asarray(state.offsets) + float(w) - before
    np.testing.assert_allclose(moved / moved[0], grads / grads[0], atol=1e-4)


@pytest.mark.slow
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

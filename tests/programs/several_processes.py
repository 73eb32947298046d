"""DiLoCo on several processes: started, watched, saved and continued by the library."""

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd

STEPS = 20_000

dsgd.processes.start()
mesh = dsgd.runtime.make_mesh(workers=jax.device_count())
workers = dsgd.runtime.on_mesh(mesh, 'workers')
tx = dsgd.algorithms.diloco(optax.adamw(0.01), 10, axis_name='workers')


def load_batch(step):
  """Returns examples for each worker on this process: [workers, examples, ...]."""
  generator = np.random.default_rng([step, jax.process_index()])
  x = generator.normal(size=(len(workers.local), 32, 100))
  return {'x': x.astype(np.float32), 'y': x.sum(-1).astype(np.float32)}


def loss_fn(params, batch):
  return jnp.mean((batch['x'] @ params - batch['y']) ** 2)


@workers.spmd
def train_step(params, opt_state, batch):
  loss, gradients = jax.value_and_grad(loss_fn)(params, batch)
  updates, opt_state = tx.update(gradients, opt_state, params)
  return optax.apply_updates(params, updates), opt_state, loss


params = workers.replicate(jnp.zeros(100))
state = (params, workers.init(tx, params))
with (
  dsgd.checkpoint.Checkpoints('checkpoints') as checkpoints,
  dsgd.processes.Watch(seconds=300) as watch,
):
  first = checkpoints.latest_step() or 0
  if first:
    state = checkpoints.restore(state, resize=True)
  for step in range(first, STEPS):
    watch.mark(step, 'batch')
    batch = workers.place_local(load_batch(step))
    watch.mark(step, 'train step')
    *state, losses = train_step(*state, batch)
    stops = watch.should_stop()  # after SIGTERM to any process
    if stops or (step + 1) % 100 == 0:
      loss = losses.addressable_data(0)[0]
      print(f'step {step + 1}, loss {loss:.3f}', flush=True)
    if stops or (step + 1) % 500 == 0:
      watch.mark(step, 'checkpoint')
      checkpoints.save(step + 1, tuple(state))
    if stops:
      break

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 10. From your pmap loop to the six methods
#
# This notebook starts with a usual `pmap` program, which trains a small transformer
# with an all-reduce in every step. It deletes one line, and then trains with each of
# the six methods. It takes a few minutes on a CPU.

# %%
import jax

# A CPU can pretend to be four devices. This must come first.
jax.config.update('jax_num_cpu_devices', 4)

from pydoc_data import topics

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd

devices = jax.devices() if jax.device_count() > 1 else jax.devices('cpu')
count = len(devices)

# %% [markdown]
# ## Your model
#
# A transformer of one layer learns the characters of Python's own manual. The last
# pages are held out. Nothing here knows about workers.

# %%
text = ''.join(topics.topics.values())
alphabet, codes = np.unique(list(text), return_inverse=True)
length, width = 32, 48
windows = np.lib.stride_tricks.sliding_window_view(codes, length + 1)
train_set, test_set = windows[:-20_000], windows[-19_000::length]


def init(seed=0):
  rng = np.random.default_rng(seed)

  def matrix(*shape):
    return np.float32(0.05 * rng.normal(size=shape))

  return {
    'embedding': matrix(len(alphabet), width),
    'position': matrix(length, width),
    'block': {
      'qkv': matrix(width, 3 * width),
      'out': matrix(width, width),
      'up': matrix(width, 4 * width),
      'down': matrix(4 * width, width),
    },
    'output': matrix(width, len(alphabet)),
  }


def loss_fn(params, batch):
  block, norm = params['block'], jax.nn.standardize
  x = params['embedding'][batch[:, :-1]] + params['position']
  qkv = (norm(x) @ block['qkv']).reshape(len(x), length, 6, -1)  # 2 heads
  heads = jax.nn.dot_product_attention(*jnp.split(qkv, 3, 2), is_causal=True)
  x += heads.reshape(x.shape) @ block['out']
  x += jax.nn.gelu(norm(x) @ block['up']) @ block['down']
  logits = norm(x) @ params['output']
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:])
  return losses.mean()


# %% [markdown]
# ## Your loop
#
# Every device computes a gradient, `pmean` averages them, and the optimizer steps.
# Here that is Muon for the matrices of the block, and AdamW for the rest.

# %%
steps = 400
schedule = optax.warmup_cosine_decay_schedule(0.0, 0.04, steps // 5, steps)
muon = dsgd.transforms.muon_adamw(schedule, hidden='block/*')


def dense_step(tx, params, opt_state, batch):
  gradients = jax.grad(loss_fn)(params, batch)
  gradients = jax.lax.pmean(gradients, 'batch')
  updates, opt_state = tx.update(gradients, opt_state, params)
  return optax.apply_updates(params, updates), opt_state


@jax.jit
def evaluate(params):
  return loss_fn(jax.tree.map(lambda x: x.mean(0), params), test_set)


def train(step, tx):
  """Returns the test loss after every 40 steps, and the optimizer's state."""
  pmap = {'axis_name': 'batch', 'devices': devices}
  train_step = jax.pmap(lambda *arrays: step(tx, *arrays), **pmap)
  params = jax.tree.map(lambda x: np.stack([x] * count), init())
  opt_state = jax.pmap(tx.init, **pmap)(params)
  rng = np.random.default_rng(0)
  losses = []
  for number in range(1, steps + 1):
    batch = train_set[rng.integers(len(train_set), size=(count, 8))]
    params, opt_state = train_step(params, opt_state, batch)
    jax.block_until_ready(params)  # for virtual devices
    if number % 40 == 0:
      losses.append(float(evaluate(jax.device_get(params))))
  return losses, opt_state


dense_losses, _ = train(dense_step, muon)
print(f'test loss {dense_losses[-1]:.3f} nats per character')

# %% [markdown]
# ## Delete the pmean
#
# From now on, the optimizer communicates. The rest of the step stays the same.


# %%
def step(tx, params, opt_state, batch):
  gradients = jax.grad(loss_fn)(params, batch)
  updates, opt_state = tx.update(gradients, opt_state, params)
  return optax.apply_updates(params, updates), opt_state


# %% [markdown]
# ## Wrap the optimizer
#
# All methods keep the learning rate of the dense run. `quantized_all_reduce` is the safest,
# since Muon still sees the mean gradient. It gives Muon's matrices eight bits, and the rest four.
#
# The other five methods compress updates: each device runs Muon on its own gradient, and
# then exchanges the result.
#
# * `error_feedback` sends signs and a scale, and adds what they lose to later updates.
# * `local_steps` sends signs only once in eight steps.
# * `compression` sends the sign of the largest of every 32 entries.
# * `sign_momentum` steps in the direction of the majority's signs.
# * `gossip` keeps a model per device, and sends signs to two neighbors on a ring.

# %%
methods = {
  'quantized_all_reduce': dsgd.quantized_all_reduce(muon, axis_name='batch'),
  'error_feedback': dsgd.error_feedback(muon, axis_name='batch'),
  'local_steps': dsgd.local_steps(muon, axis_name='batch'),
  'compression': dsgd.compression(muon, axis_name='batch'),
  'sign_momentum': dsgd.sign_momentum(muon, axis_name='batch'),
  'gossip': dsgd.gossip(muon, axis_name='batch'),
}

model_bytes = dsgd.ledger.payload_bytes(init())
dense_bytes = steps * dsgd.planning.link_bytes('all-reduce', model_bytes, count)
shares = np.arange(1, 11) / 10
curves = {'dense': (dense_bytes * shares, dense_losses)}
for name, tx in methods.items():
  losses, opt_state = train(step, tx)
  link_bytes = dsgd.ledger.bytes_on_link(opt_state)[0]
  curves[name] = (link_bytes * shares, losses)
  fewer = dense_bytes / link_bytes
  print(f'{name:20} test loss {losses[-1]:.3f}, {fewer:.0f} times fewer bytes')

# %%
figure, axes = plt.subplots(figsize=(8, 4), layout='constrained')
dsgd.plots.curves(axes, curves, along='bytes', measure='test loss', log=False)
axes.set_xlabel('link bytes per device')
plt.show()

# %% [markdown]
# All runs take the same steps, so a line that is further to the left sends less.
# This is one seed of a short run, which is hardest for local steps.
#
# ## Check the saving
#
# The bytes above are those that the methods count. `audit` reads them from the compiled
# step instead, so it would also find a `pmean` that you forgot to delete.

# %%
tx = methods['error_feedback']
params = jax.tree.map(lambda x: np.stack([x] * count), init())
opt_state = jax.vmap(tx.init)(params)
batch = train_set[: 8 * count].reshape(count, 8, -1)
train_step = jax.pmap(lambda *x: step(tx, *x), 'batch', devices=devices)
report = dsgd.audit(train_step, params, opt_state, batch)

# %% [markdown]
# When you save a checkpoint, include every device's row of `opt_state`, because the
# moments and residuals now differ between devices.

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 1. Your own model, eight workers, four lines
#
# This notebook trains a Flax model on eight workers. Only four lines differ from
# the program for one device. Then it shows what compression saves.

# %%
import jax
import matplotlib.pyplot as plt
import numpy as np
import optax
from flax import nnx
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import jax_dsgd as dsgd

# %% [markdown]
# ## Your program
#
# A network, and its loss on a batch. Nothing here knows about workers.

# %%
images, labels = load_digits(return_X_y=True)
train_images, test_images, train_labels, test_labels = train_test_split(
  np.float32(images) / 16, labels, test_size=0.2, random_state=0
)


class Network(nnx.Module):
  def __init__(self, rngs):
    self.hidden = nnx.Linear(64, 128, rngs=rngs)
    self.output = nnx.Linear(128, 10, rngs=rngs)

  def __call__(self, x):
    return self.output(nnx.relu(self.hidden(x)))


def loss(params, batch):
  images, labels = batch
  logits = nnx.merge(graph, params)(images)
  return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


graph = nnx.graphdef(Network(nnx.Rngs(0)))

# %% [markdown]
# ## Four lines for eight workers
#
# The step is that of plain optax. `wrap_step` runs it on each worker's eighth of the
# batch, and `wrap_optimizer` puts a method in the optimizer's place. Here each
# worker runs your optimizer, sends one bit per entry of its update, and adds what
# the bits lose to its next one. That is *error feedback*.

# %%
workers = dsgd.runtime.emulate(8)
steps = 400
adamw = optax.adamw(optax.cosine_decay_schedule(0.01, steps))
tx = workers.wrap_optimizer(dsgd.error_feedback(adamw, axis_name='workers'))


@jax.jit(static_argnums=0)
@workers.wrap_step
def train_step(tx, params, state, batch):
  updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
  return optax.apply_updates(params, updates), state


# %% [markdown]
# All workers run on one device here. On eight devices, the first line is
# `workers = dsgd.runtime.on_mesh(mesh, 'workers')`.

# %% [markdown]
# ## Is the run healthy?
#
# `diagnostics` reads the method's state. It warns if the workers' data differ, if
# one worker is faulty, or if their models move apart. Call it whenever you log.
# The *gain* is the factor by which the method lengthens the workers' steps, so that
# you can keep your learning rate.

# %%
params = nnx.state(Network(nnx.Rngs(0)), nnx.Param)
state = tx.init(params)
for chosen in np.random.default_rng(0).integers(
  len(train_labels), size=(200, 256)
):
  batch = (train_images[chosen], train_labels[chosen])
  params, state = train_step(tx, params, state, batch)
for name, value in dsgd.diagnostics(state).items():
  print(f'{name:24} {value:.3g}')

# %% [markdown]
# ## What does it save?
#
# We train with five seeds, and compare with a dense all-reduce and with the other
# five calls. Each of them wraps the same optimizer.
# `bytes_on_link` counts what the network carries.


# %%
def train(tx, seed):
  """Returns the bytes on a link, and the test loss, every ten steps."""
  rng = np.random.default_rng(seed)
  params = nnx.state(Network(nnx.Rngs(seed)), nnx.Param)
  state = tx.init(params)
  history = []
  for step in range(1, steps + 1):
    chosen = rng.integers(len(train_labels), size=256)
    batch = (train_images[chosen], train_labels[chosen])
    params, state = train_step(tx, params, state, batch)
    if step % 10 == 0:
      on_link = dsgd.ledger.bytes_on_link(state)[0]
      history.append((on_link, evaluate(params, (test_images, test_labels))))
  return np.transpose(history)


evaluate = jax.jit(loss)
all_reduce = optax.chain(dsgd.transforms.mean_over('workers'), adamw)
methods = {
  'all-reduce': all_reduce,
  'quantized all-reduce': dsgd.quantized_all_reduce(adamw, axis_name='workers'),
  'compression': dsgd.compression(adamw, axis_name='workers'),
  'error feedback': dsgd.error_feedback(adamw, axis_name='workers'),
  'sign momentum': dsgd.sign_momentum(adamw, axis_name='workers'),
  'gossip': dsgd.gossip(adamw, axis_name='workers'),
  'local steps': dsgd.local_steps(adamw, axis_name='workers'),
}
results = {}
for name, method in methods.items():
  tx = workers.wrap_optimizer(method)
  runs = np.stack([train(tx, seed) for seed in range(5)])
  results[name] = (runs[:, 0], runs[:, 1])

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(axes, results, along='bytes', measure='test loss')
axes.set_xlabel('bytes on a link, per worker')
axes.set_title('The same steps, with a fraction of the link bytes')
plt.show()
for name, (on_link, losses) in results.items():
  final = dsgd.plots.plus_minus(losses[:, -1])
  print(
    f'{name:20} test loss {final}, {on_link[0, -1] / 1e6:6.3f} MB on a link'
  )

# %% [markdown]
# The lines are means of five seeds, and the bands reach from the lowest to the
# highest. All methods do the same number of steps, so a line that is further to
# the left sends less. With gossip, `params` is the mean of the workers' models, which
# is refreshed by a dense all-reduce every 100 steps.
#
# The next notebook builds such methods from parts. Notebook 7 helps to choose a
# method for your network, and notebook 10 starts from a `pmap` program.

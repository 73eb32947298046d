# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 6. Compose
#
# Every method is an optax transform, and so are its parts. This notebook combines the
# parts of notebooks 2 to 5 into new recipes, compares them, and runs one on eight devices.

# %%
import jax

# A CPU can pretend to be eight devices. This must come first.
jax.config.update('jax_num_cpu_devices', 8)

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from sklearn.datasets import load_digits

import jax_dsgd as dsgd
from jax_dsgd import compressors, memories, transforms

# %% [markdown]
# ## A round from parts
#
# `transforms.local_steps` takes an inner optimizer for the steps of a round, and an outer
# transform for the pseudo-gradient. Only the outer one communicates, so it decides what is
# sent. With `compressed_mean` there, a round sends only its largest entries, with error feedback.

# %%
axis = {'axis_name': 'workers'}


def dense(adam):
  return optax.chain(transforms.mean_over('workers'), adam)


def top_k_per_round(adam):
  mean = transforms.compressed_mean(
    compressors.top_k(0.1), memory=memories.residual(), **axis
  )
  outer = optax.chain(mean, optax.sgd(1.0))
  return transforms.local_steps(adam, outer, period=8)


# %% [markdown]
# ## Combine whole methods
#
# Do not wrap one method in another, since both would communicate. These four recipes work:
#
# * Gossip can be the outer step of a round.
# * So can the vote, whose optimizer needs momentum.
# * With two levels, the chips of a node average densely over their fast links, and only
#   the nodes compress.
# * Each group of parameters can have its own method. Here the biases stay dense.


# %%
def gossip_per_round(adam):
  outer = dsgd.gossip(optax.sgd(1.0), **axis)
  return transforms.local_steps(adam, outer, period=8)


def vote_per_round(adam):
  outer = dsgd.sign_momentum(optax.sgd(0.7, momentum=0.5), **axis)
  return transforms.local_steps(adam, outer, period=8)


def two_levels(adam):
  between_nodes = dsgd.error_feedback(adam, **axis)
  return optax.chain(transforms.mean_over('chips'), between_nodes)


def per_group(adam):
  groups = {'kernel': dsgd.error_feedback(adam, **axis), 'bias': dense(adam)}
  return optax.partition(groups, {name: name for name in groups})


# %% [markdown]
# ## Compare them
#
# We train the linear classifier of notebook 3, with a bias and IID data. Each recipe gets its
# best learning rate from the same range, chosen on the first of three seeds.

# %%
images, labels = load_digits(return_X_y=True)
images, labels = jnp.float32(images / 16), jnp.asarray(labels)
steps = 320
shape = (3, steps, 128)  # [seeds, steps, examples]
seeds = np.random.default_rng(0).integers(len(labels), size=shape)


def loss(params, batch):
  logits = images[batch] @ params['kernel'] + params['bias']
  losses = optax.softmax_cross_entropy_with_integer_labels(
    logits, labels[batch]
  )
  return losses.mean() + 1e-4 * jnp.sum(params['kernel'] ** 2)


def trainer_of(recipe, workers):
  """Returns a function that trains, and returns the final loss and the states."""

  @jax.jit
  def train(learning_rate, batches):
    schedule = optax.linear_schedule(1.0, 0.0, steps)
    adam = optax.adam(lambda step: learning_rate * schedule(step))
    tx = workers.wrap_optimizer(recipe(adam))

    @workers.wrap_step
    def step(carry, batch):
      params, state = carry
      updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
      return (optax.apply_updates(params, updates), state), None

    params = {'kernel': jnp.zeros((64, 10)), 'bias': jnp.zeros(10)}
    (params, state), _ = jax.lax.scan(step, (params, tx.init(params)), batches)
    final = loss(tx.mean_model(params, state), jnp.arange(len(labels)))
    return final, state.method

  return train


eight = dsgd.runtime.emulate(8)
recipes = {
  dense: eight,
  top_k_per_round: eight,
  gossip_per_round: eight,
  vote_per_round: eight,
  two_levels: dsgd.runtime.emulate({'workers': 4, 'chips': 2}),
  per_group: eight,
}
rates = 0.025 * 2.0 ** np.arange(7)

figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
for recipe, workers in recipes.items():
  train = trainer_of(recipe, workers)
  best = rates[np.nanargmin([train(x, seeds[0])[0] for x in rates])]
  runs = [train(best, batches) for batches in seeds]
  losses = np.array([final for final, _ in runs])
  # With two levels, count only the bytes between nodes.
  states = runs[0][1][1] if recipe is two_levels else runs[0][1]
  on_link = dsgd.ledger.bytes_on_link(states)[0] / steps
  name = recipe.__name__
  axes.semilogx([on_link] * len(losses), losses, 'o', alpha=0.7, label=name)
  print(
    f'{name:17} learning rate {best:<5g} {on_link:5.0f} bytes per step,',
    f'loss {dsgd.plots.plus_minus(losses)}',
  )
axes.set(xlabel='bytes on a link per step', ylabel='final loss of each seed')
axes.legend()
plt.show()

# %% [markdown]
# `two_levels` and `per_group` match dense training within about 0.001, with eight to ten times
# fewer bytes. The three recipes with rounds end higher. Among them, gossip has both the lowest
# loss and the fewest bytes, and top-k sends the most, because every worker receives the entries
# of all others. In a model this small, scales and other overhead take a large share of the bytes.
# The manual's page "Compose methods" measures the four recipes on larger workloads.
#
# ## The same code on eight devices
#
# `on_mesh` gives each worker its own device. The recipe does not change.

# %%
if jax.device_count() >= 8:
  mesh = dsgd.runtime.make_mesh(workers=8)
  on_mesh = dsgd.runtime.on_mesh(mesh, 'workers')
  for name, workers in {'emulated': eight, 'on a mesh': on_mesh}.items():
    final, _ = trainer_of(top_k_per_round, workers)(0.1, seeds[0])
    print(f'{name:10} loss {final:.4f}')

# %% [markdown]
# This is the end of the path. Notebook 7 predicts which method is the fastest on your
# network, and notebook 8 shows how to write a method of your own.

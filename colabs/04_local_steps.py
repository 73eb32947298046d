# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 4. Local steps
#
# Workers send little if they train alone for a *round* of many steps, and only then
# average their models. This is *local SGD*. But if their data differ, they drift apart.
#
# This notebook shows where local SGD ends, and how to correct the drift.
# Then it shows what `dsgd.local_steps` saves and costs on a small network.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd

num_workers = 8
workers = dsgd.runtime.emulate(num_workers)
num_seeds = 5
rng = np.random.default_rng(0)

# %% [markdown]
# ## Workers that disagree
#
# Worker i has the quadratic loss `(x - b_i) A_i (x - b_i) / 2`. Its own minimum
# is `b_i`.
#
# We want the minimum of the *mean* loss. It is a weighted mean of the `b_i`,
# whose weights are the matrices `A_i`.

# %%
dimension = 20
shape = (num_seeds, num_workers, dimension)
roots = rng.normal(size=(*shape, dimension))
A = np.float32(roots @ roots.mT / dimension + 0.1 * np.eye(dimension))
b = np.float32(rng.normal(size=shape))


def weighted_mean(weights, b):
  """Returns (sum_i weights_i)^-1 sum_i weights_i b_i."""
  return jnp.linalg.solve(weights.sum(0), jnp.einsum('wij,wj->i', weights, b))


# %% [markdown]
# ## Local SGD ends at the wrong point
#
# With more than one step per round, each worker moves toward its own minimum.
# The average of these moves is zero at a point that is *not* the minimum of the
# mean loss.
#
# For quadratics we can compute this point. It is also a weighted mean of the
# `b_i`, but with other weights: `I - (I - rate A_i)^period`.

# %%
rate = 0.2


def end_of_local_sgd(A, b, period):
  identity = jnp.eye(dimension)
  steps = jnp.linalg.matrix_power(identity - rate * A, period)
  return weighted_mean(identity - steps, b)


def train(tx, period, steps=2400):
  """Returns two distances to the minimum: measured, and that of local SGD's end.

  They are [seeds, rounds] and [seeds].
  """

  def train_worker(A, b):
    def step(carry, _):
      params, state = carry
      updates, state = tx.update(A @ (params - b), state, params)
      params = optax.apply_updates(params, updates)
      return (params, state), params

    params = jnp.zeros(dimension)
    return jax.lax.scan(step, (params, tx.init(params)), length=steps)[1]

  def run(A, b):
    best = weighted_mean(A, b)
    models = workers.spmd(train_worker)(A, b).mean(0)
    ends_of_rounds = models[period - 1 :: period]
    predicted = jnp.linalg.norm(end_of_local_sgd(A, b, period) - best)
    return jnp.linalg.norm(ends_of_rounds - best, axis=-1), predicted

  return jax.jit(jax.vmap(run))(A, b)


period = 16
local_sgd = dsgd.algorithms.local_sgd(rate, period, axis_name='workers')
results = {'local SGD': train(local_sgd, period)}
measured, predicted = results['local SGD']
print('distance to the minimum:', dsgd.plots.plus_minus(measured[:, -1]))
print('predicted:              ', dsgd.plots.plus_minus(predicted))

# %% [markdown]
# ## Which methods correct this?
#
# * *SlowMo* applies momentum to the *pseudo-gradient*, which is the mean change of the
#   workers' models in a round.
# * *SCAFFOLD* estimates how the gradient of each worker differs from the mean
#   gradient. It corrects every local step by this difference, and sends twice as
#   much.

# %%
slow_mo = dsgd.algorithms.slow_mo(
  rate, period, axis_name='workers', slow_momentum=0.5
)
scaffold = dsgd.algorithms.scaffold(rate, period, axis_name='workers')
results['SlowMo'] = train(slow_mo, period)
results['SCAFFOLD'] = train(scaffold, period)

figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(
  axes,
  {name: (np.arange(1, 151), x) for name, (x, _) in results.items()},
  measure='distance to the minimum',
)
axes.axhline(results['local SGD'][1].mean(), color='0.5', linestyle=':')
axes.set(xlabel='round of 16 steps', title='Only SCAFFOLD reaches the minimum')
plt.show()

# %% [markdown]
# SlowMo ends at the same wrong point as local SGD, which is the dotted line:
# momentum does not correct the drift.

# %% [markdown]
# ## A small network
#
# Now a small network learns to imitate another one, the teacher. Each worker
# sees inputs around its own center.

# %%
sizes = ((8, 32), (32, 32), (32, 1))


def random_networks(scale):
  """Returns one network per seed."""
  return [
    np.float32(scale * rng.normal(size=(num_seeds, *size)) / size[0] ** 0.5)
    for size in sizes
  ]


def apply(network, x):
  for kernel in network[:-1]:
    x = jnp.tanh(x @ kernel)
  return x @ network[-1]


teachers = random_networks(scale=2)
students = random_networks(scale=2**0.5)
centers = np.float32(rng.normal(size=(num_seeds, num_workers, 8)))
noise = np.float32(rng.normal(size=(num_seeds, 100, num_workers, 8)))
test_inputs = (centers[:, None] + noise).reshape(num_seeds, -1, 8)

# %% [markdown]
# ## What do local steps save and cost?
#
# All methods wrap AdamW, and see the same number of examples.
#
# * **Dense** training averages the gradients in each of 960 steps.
# * **Dense with large batches** takes only 60 steps, on batches that are 16 times as large.
# * **DiLoCo** takes 60 rounds of 16 local steps. An *outer optimizer*, SGD with Nesterov
#   momentum, applies each pseudo-gradient.
# * **`dsgd.local_steps`** is like DiLoCo, but sends the signs of the pseudo-gradient, with
#   error feedback.

# %%
rounds = 60
axis = {'axis_name': 'workers'}


@jax.jit(static_argnums=(0, 1))
def train_network(method, steps, learning_rate, seed):
  """Returns the states and the test loss after each round of `steps` steps."""
  teacher, student, worker_centers, test_x = jax.tree.map(
    lambda x: jnp.asarray(x)[seed], (teachers, students, centers, test_inputs)
  )
  schedule = optax.linear_schedule(1.0, 0.0, rounds * steps)
  adamw = optax.adamw(lambda step: learning_rate * schedule(step))
  tx = workers.wrap_optimizer(method(adamw))

  def loss(network, x):
    return jnp.mean((apply(network, x) - apply(teacher, x)) ** 2)

  @workers.wrap_step
  def step(carry, batch):
    network, state = carry
    updates, state = tx.update(jax.grad(loss)(network, batch), state, network)
    return (optax.apply_updates(network, updates), state), None

  def train_round(carry, batches):
    (network, state), _ = jax.lax.scan(step, carry, batches)
    return (network, state), (state, loss(network, test_x))

  # Each worker gets its own eighth of a batch, which lies around its center.
  shape = (rounds, steps, num_workers, period * 16 // steps, 8)
  inputs = jax.random.normal(jax.random.key(seed), shape)
  inputs += worker_centers[:, None]
  batches = inputs.reshape(rounds, steps, -1, 8)
  return jax.lax.scan(train_round, (student, tx.init(student)), batches)[1]


def dense(adamw):
  return optax.chain(dsgd.transforms.mean_over('workers'), adamw)


def diloco(adamw):
  return dsgd.algorithms.diloco(adamw, period, **axis)


def local_steps(adamw):
  return dsgd.local_steps(adamw, period=period, **axis)


# %% [markdown]
# Each method gets its best learning rate from the same range, chosen on the first seed.

# %%
methods = {  # and their steps per round
  'dense': (dense, period),
  'dense, large batches': (dense, 1),
  'DiLoCo': (diloco, period),
  'local_steps': (local_steps, period),
}
rates = 0.005 * 2.0 ** np.arange(7)
results = {}
for name, (method, steps) in methods.items():
  trials = [train_network(method, steps, x, 0)[1][-1] for x in rates]
  best = rates[np.nanargmin(trials)]
  runs = [train_network(method, steps, best, x) for x in range(num_seeds)]
  on_link = dsgd.ledger.bytes_on_link(runs[0][0])[:, 0]
  results[name] = (on_link, np.stack([losses for _, losses in runs]))
  final = dsgd.plots.plus_minus(results[name][1][:, -1])
  megabytes = on_link[-1] / 1e6
  print(f'{name:20} learning rate {best:<5g} {megabytes:5.2f} MB, loss {final}')

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(axes, results, along='bytes', measure='test loss')
axes.set_title('The same examples, each with its best learning rate')
axes.set_xlabel('bytes on a link, per worker')
plt.show()

# %% [markdown]
# Dense training reaches the lowest loss, so local steps have a cost. But for the same bytes,
# DiLoCo ends far below dense training with large batches. `local_steps` sends over 100 times
# fewer bytes than dense training, and does at least as well as DiLoCo. Both keep their default
# outer optimizers, and their ranges over the five seeds overlap.

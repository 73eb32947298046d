# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 5. Local updates
#
# Workers that train alone for many steps, and average only now and then, send
# little. But if their data differ, they drift apart.
#
# This notebook shows where local SGD ends, and which methods correct the drift.
# Then it trains a small network with DiLoCo, and with `dsgd.local_steps`.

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
# * *SlowMo* adds momentum to the averages.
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
noise = np.float32(rng.normal(size=(num_seeds, 500, num_workers, 8)))
test_inputs = (centers[:, None] + noise).reshape(num_seeds, -1, 8)

# %% [markdown]
# ## DiLoCo
#
# All methods communicate 60 times, and see the same number of examples.
#
# * Synchronous Adam does 60 steps on large batches.
# * Local AdamW does 20 local steps per round, and then averages the models.
# * DiLoCo does the same, with Nesterov momentum on the averages.
# * `dsgd.local_steps` is like DiLoCo, but sends only one bit per entry.

# %%
rounds = 60
period = 20


def train_network(tx, steps, batch):
  """Returns the bytes sent and the test loss after each round, [seeds, rounds]."""

  def run(teacher, student, centers, test_inputs):
    def loss(network, x):
      return jnp.mean((apply(network, x) - apply(teacher, x)) ** 2)

    def train_worker(key, center):
      def step(carry, key):
        network, state = carry
        x = center + jax.random.normal(key, (batch, 8))
        updates, state = tx.update(jax.grad(loss)(network, x), state, network)
        return (optax.apply_updates(network, updates), state), None

      def train_round(carry, key):
        carry, _ = jax.lax.scan(step, carry, jax.random.split(key, steps))
        return carry, carry

      start = (student, tx.init(student))
      return jax.lax.scan(train_round, start, jax.random.split(key, rounds))[1]

    keys = jax.random.split(jax.random.key(0), num_workers)
    networks, states = workers.spmd(train_worker)(keys, centers)
    averaged = dsgd.runtime.average(networks)
    return states, jax.vmap(loss, in_axes=(0, None))(averaged, test_inputs)

  states, losses = jax.jit(jax.vmap(run))(
    teachers, students, centers, test_inputs
  )
  return dsgd.ledger.bytes_on_link(states)[:, 0], losses


mean = dsgd.transforms.mean_over('workers')
adam = optax.chain(mean, optax.adam(0.01))
local_adamw = dsgd.transforms.local_steps(
  inner=optax.adamw(0.01),
  outer=optax.chain(mean, optax.sgd(1.0)),
  period=period,
)
diloco = dsgd.algorithms.diloco(optax.adamw(0.01), period, axis_name='workers')
one_bit = dsgd.local_steps(
  optax.adamw(0.01), period=period, axis_name='workers'
)

results = {
  'synchronous Adam': train_network(adam, steps=1, batch=16 * period),
  'local AdamW': train_network(local_adamw, steps=period, batch=16),
  'DiLoCo': train_network(diloco, steps=period, batch=16),
  'local steps': train_network(one_bit, steps=period, batch=16),
}

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(axes, results, along='bytes', measure='test loss')
axes.set_title('The same rounds, the same examples')
axes.set_xlabel('bytes on a link, per worker')
plt.show()
for name, (_, losses) in results.items():
  print(f'{name:17} test loss {dsgd.plots.plus_minus(losses[:, -1])}')

# %% [markdown]
# With the same number of rounds, all local methods end far below synchronous Adam, and
# `local_steps` also sends far fewer bytes. Five seeds cannot rank the three local
# methods, because their spreads overlap.

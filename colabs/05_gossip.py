# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 5. Gossip
#
# In gossip there is no server, and no mean over all workers. Each worker
# averages its model with a few neighbors.
#
# This notebook shows who the neighbors are, how fast all workers agree, and what
# happens if their data differ.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd

num_workers = 16
workers = dsgd.runtime.emulate(num_workers)
num_seeds = 5
rng = np.random.default_rng(0)

# %% [markdown]
# ## Who talks to whom
#
# A *topology* says who sends to whom, and with which weight.
#
# Most topologies stay the same. `one_peer_exponential` changes in every round:
# each worker sends to a single other one, at a distance of 1, 2, 4 and 8 in
# turn. Each round has its own color.

# %%
topologies = {
  'ring': dsgd.topologies.ring(num_workers),
  'torus': dsgd.topologies.torus(4, 4),
  'one_peer_exponential': dsgd.topologies.one_peer_exponential(num_workers),
}

figure, axes = plt.subplots(1, 3, figsize=(9, 3.3), layout='constrained')
for panel, topology in zip(axes.flat, topologies.values(), strict=True):
  dsgd.plots.network(panel, topology)
plt.show()

# %% [markdown]
# ## How fast workers agree
#
# Let every worker start with random numbers, and average with its neighbors in
# each round. How far are the workers from their mean?


# %%
start = np.float32(rng.normal(size=(num_seeds, num_workers, 100)))


def distances(topology, rounds=40):
  """Returns the distance to the mean, relative to the start, [seeds, rounds]."""
  tx = dsgd.transforms.mix_neighbors(topology, axis_name='workers')

  def mix(x):
    def step(carry, _):
      x, state = carry
      no_step = jnp.zeros_like(x)  # we do not train here, we only average
      updates, state = tx.update(no_step, state, x)
      return (x + updates, state), x

    return jax.lax.scan(step, (x, tx.init(x)), length=rounds)[1]

  def run(x):
    values = workers.spmd(mix)(x)
    of_rounds = jax.vmap(dsgd.runtime.consensus_distance, in_axes=1)(values)
    return of_rounds / of_rounds[0]

  return np.maximum(jax.jit(jax.vmap(run))(start), 2e-5)


figure, axes = plt.subplots(figsize=(8, 4), layout='constrained')
dsgd.plots.curves(
  axes,
  {name: (np.arange(40), distances(x)) for name, x in topologies.items()},
  measure='distance to the mean',
  floor=1e-5,
)
axes.set_xlabel('round')
plt.show()

# %% [markdown]
# `one_peer_exponential` has the exact mean after four rounds. The figure draws
# distances below 0.00002 at that value.

# %% [markdown]
# ## Theory predicts it
#
# Each topology has a *spectral gap*. After t rounds, the distance is at most
# `(1 - gap)^t` of the first. So a large gap is good.
#
# In a fixed topology, a larger gap usually takes more messages per round.
# `one_peer_exponential` avoids that price by changing its neighbors.

# %%
print(f'{"":22}{"gap":>6}{"rounds to 1e-3":>17}{"messages per round":>21}')
for name, topology in topologies.items():
  gap = topology.spectral_gap()
  if gap < 1:
    rounds = np.ceil(np.log(1e-3) / np.log1p(-gap))
  else:
    rounds = topology.period  # one period gives the exact mean
  messages = topology.message_counts.mean(0).max()
  print(f'{name:22}{gap:6.3f}{rounds:17.0f}{messages:21.0f}')

# %% [markdown]
# ## Workers with different data
#
# Now we train. Each worker has its own quadratic loss, and wants another model.
# We look for the minimum of the mean loss.
#
# We ask where each method comes to rest, so all have the same constant learning rate.
# Those that gossip use the ring.
#
# * *DSGD* is plain gossip: a step of SGD, then an average with the neighbors.
# * *Momentum Tracking* also averages the momentum with the neighbors, in a second
#   message.

# %%
dimension = 50
rate = 0.02
ring = topologies['ring']
methods = {
  'dense': dsgd.algorithms.allreduce_sgd(
    rate, axis_name='workers', momentum=0.9
  ),
  'DSGD': dsgd.algorithms.dsgd(rate, ring, axis_name='workers'),
  'DSGD, momentum': dsgd.algorithms.dsgd(
    rate, ring, axis_name='workers', momentum=0.9
  ),
  'Momentum Tracking': dsgd.algorithms.momentum_tracking(
    rate, ring, axis_name='workers'
  ),
}


shape = (num_seeds, num_workers, dimension)
curvature = np.float32(rng.uniform(0.5, 1.5, shape))
optima = np.float32(rng.normal(size=shape))


def train(tx, steps=400):
  """Returns errors of the averaged and of the worst model, and the final states.

  An error is the squared distance to the best model, [seeds, steps].
  """

  def train_worker(curvature, optimum):
    def step(carry, _):
      params, state = carry
      gradient = curvature * (params - optimum)
      updates, state = tx.update(gradient, state, params)
      params = optax.apply_updates(params, updates)
      return (params, state), params

    params = jnp.zeros(dimension)
    return jax.lax.scan(step, (params, tx.init(params)), length=steps)

  def run(curvature, optima):
    best = (curvature * optima).sum(0) / curvature.sum(0)
    # models: [workers, steps, dimension]
    (_, states), models = workers.spmd(train_worker)(curvature, optima)
    of_average = jnp.sum((models.mean(0) - best) ** 2, axis=-1)
    of_worst = jnp.sum((models - best) ** 2, axis=-1).max(0)
    return of_average, of_worst, states

  return jax.jit(jax.vmap(run))(curvature, optima)


results = {name: train(tx) for name, tx in methods.items()}

# %% [markdown]
# After training, each worker has its own model. So we look at the average of all
# models, and at the worst single one.

# %%
figure, panels = plt.subplots(
  1, 2, figsize=(11, 4), sharey=True, layout='constrained'
)
titles = ('Average of all models', 'Worst single model')
for i, axes in enumerate(panels):
  dsgd.plots.curves(
    axes,
    {name: (np.arange(400), result[i]) for name, result in results.items()},
    measure='' if i else 'squared distance to the best',
    floor=1e-6,
  )
  axes.set_title(titles[i])
plt.show()

# %% [markdown]
# The average of the models is much better than the worst one, so evaluate the average.
#
# * With DSGD, single models stop at a distance from the best one: each worker
#   pulls toward its own data. Momentum lengthens the steps, and so enlarges this error.
# * Momentum Tracking removes the error: even its worst model goes on improving.

# %% [markdown]
# ## Gossip with fewer bytes
#
# `dsgd.gossip` compresses gossip as CHOCO does. Each worker sends the signs of the
# difference between its model and a copy that its neighbors have. The method takes any
# optimizer. We run it on the ring, and on its default topology, in which each of 16
# workers has four neighbors.

# %%
sgd = optax.sgd(rate)
on_ring = dsgd.gossip(sgd, axis_name='workers', topology=ring)
results['gossip, ring'] = train(on_ring)
results['gossip, default'] = train(dsgd.gossip(sgd, axis_name='workers'))
for name in ('DSGD', 'gossip, ring', 'gossip, default'):
  _, worst, states = results[name]
  nbytes = dsgd.ledger.bytes_on_link(states)[0, 0] / 400
  error = dsgd.plots.plus_minus(worst[:, -1])
  print(f'{name:15} {nbytes:4.0f} link bytes per step, worst error {error}')

# %% [markdown]
# On the same ring, `gossip` takes 7 times fewer bytes than DSGD. With only 50 parameters, most of
# those bytes are a few scalars; a large model saves about 30 times. The error of DSGD is gone,
# because a dual variable cancels each worker's pull toward its own data. The default topology
# doubles the bytes, and brings the models together sooner.

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 7. Which method for my network?
#
# Describe your model, machines, network and data. This notebook predicts how long
# each method trains, and from which link speed on another method is better.
#
# The seconds are simulated. The bytes are those that the methods really send.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd import algorithms, clusters, simulation

# %% [markdown]
# ## Your answers
#
# Change these numbers, and run all cells again.

# %%
num_workers = 8
parameters = 100_000_000  # of the model
seconds_per_step = 0.2  # to compute a gradient
gigabits = 10.0  # link speed, per second
latency = 0.0001  # seconds per message
slow_workers = 1  # how many machines are slower
slowdown = 1.5  # and how many times
skew = 0.5  # 0: all workers have the same data, 1: very different data

# %% [markdown]
# ## The methods
#
# We compare the five methods with a dense all-reduce, and with two algorithms of
# the catalog. Sign momentum votes on the signs of a momentum, so we add one.
#
# The second entry is a *policy*: who waits for whom. *Partial all-reduce*
# averages three workers as soon as they are ready. With all other methods
# everybody waits for everybody.

# %%
rate = 0.1
period = 8
sgd = optax.sgd(rate)
smoothed = optax.chain(sgd, optax.ema(0.9))
together = simulation.static_groups([[0] * num_workers])
methods = {
  'all-reduce': (algorithms.allreduce_sgd(rate, axis_name='workers'), together),
  'compression': (dsgd.compression(sgd, axis_name='workers'), together),
  'error feedback': (dsgd.error_feedback(sgd, axis_name='workers'), together),
  'sign momentum': (
    dsgd.sign_momentum(smoothed, axis_name='workers'),
    together,
  ),
  'gossip': (dsgd.gossip(sgd, axis_name='workers'), together),
  'local steps': (
    dsgd.local_steps(sgd, period=period, axis_name='workers'),
    together.with_steps(period),
  ),
  'SCAFFOLD': (
    algorithms.scaffold(rate, period, axis_name='workers'),
    together.with_steps(period),
  ),
  'partial all-reduce': (
    algorithms.prague_sgd(rate, axis_name='workers'),
    simulation.group_generator(3, threshold=2),
  ),
}
steps = dict.fromkeys(methods, 1) | {
  'local steps': period,
  'SCAFFOLD': period,
}

# %% [markdown]
# ## What does each method send?
#
# The simulator times each round as an all-reduce. So we convert the link bytes of
# each method into the size of an all-reduce that would put as much on a link.
# This overstates the latency of gossip, whose messages take only one hop.

# %%
workers = dsgd.runtime.emulate(num_workers)
model = jax.ShapeDtypeStruct((parameters,), jnp.float32)
nbytes = {}
for name, (tx, _) in methods.items():
  on_link = simulation.message_bytes(
    tx, model, workers, local_steps=steps[name], on_link=True
  )
  nbytes[name] = on_link / dsgd.planning.link_bytes(
    'all-reduce', 1.0, num_workers
  )

# %% [markdown]
# ## How many rounds does each method need?
#
# We measure this on a small problem with your skew. Worker i has a quadratic loss
# with its own minimum and its own curvature, and noisy gradients. Training ends
# when 95 % of the loss is gone.
#
# There are five such problems, one per seed. They are five leaves of the
# parameters, so all are trained at once.

# %%
dimension = 4096  # compression sends smaller leaves whole, as signs
rng = np.random.default_rng(0)
shape = (5, num_workers, dimension)
common = rng.normal(size=(5, 1, dimension))
minima = np.float32(common + skew * rng.normal(size=shape))
curvature = 1 + skew * rng.uniform(-0.95, 0.95, size=shape)
curvature = np.float32(curvature * np.geomspace(0.1, 1, dimension))
best = (curvature * minima).sum(1) / curvature.sum(1)


def gradient(params, work):
  """Returns the noisy gradients of one worker, one per seed."""
  x = jnp.stack(params)  # [seeds, dimension]
  key = jax.random.fold_in(jax.random.key(0), work.shard)
  noise = jax.random.normal(jax.random.fold_in(key, work.count), x.shape)
  away = x - jnp.asarray(minima)[:, work.shard]
  exact = jnp.asarray(curvature)[:, work.shard] * away
  return tuple(exact + 0.1 * noise)


def loss_above_best(params):
  """Returns the mean loss of all workers above the lowest, [seeds]."""
  return jnp.sum(curvature.mean(1) * (jnp.stack(params) - best) ** 2, axis=1)


def simulate(policy, rounds, gigabits=gigabits, message_bytes=0.0):
  """Simulates your machines, with links of this speed."""
  law = clusters.log_normal(seconds_per_step, 0.1)
  laws = [law] * (num_workers - slow_workers)
  laws += [law.slowed(slowdown)] * slow_workers
  bandwidth = gigabits * 1e9 / 8  # bytes per second
  return simulation.simulate_rounds(
    clusters.Cluster('yours', laws, latency=latency, bandwidth=bandwidth),
    policy,
    rounds=rounds,
    message_bytes=message_bytes,
  )


last_rounds = {}
start = (jnp.zeros(dimension),) * 5
for name, (tx, policy) in methods.items():
  trace = simulate(policy, rounds=240 // steps[name])
  _, _, losses = simulation.replay_rounds(
    trace, tx, gradient, start, workers, record=loss_above_best
  )
  # [rounds, seeds]
  done = np.asarray(losses.mean(0) < 0.05 * loss_above_best(start))
  if done.any(0).all():
    last_rounds[name] = done.argmax(0)
  else:
    print(f'{name} does not reach the target in 240 steps')

# %% [markdown]
# ## How long does it take?
#
# We simulate these rounds on networks of many speeds. Each line is the mean of five
# seeds, and is dashed if it would hide another. The dotted vertical line marks your
# network. On slow links the bytes decide. On fast links, the number of steps and
# the wait for slow machines do.

# %%
speeds = np.geomspace(0.1, 1000, 17)  # gigabits per second


def seconds_at(name, gigabits):
  """Returns the predicted seconds until the end of training, one per seed."""
  _, policy = methods[name]
  trace = simulate(
    policy, last_rounds[name].max() + 1, gigabits, message_bytes=nbytes[name]
  )
  return trace.seconds[last_rounds[name]]


predictions = {
  name: np.stack([seconds_at(name, speed) for speed in speeds], axis=1)
  for name in last_rounds
}

figure, axes = plt.subplots(figsize=(8, 4.5), layout='constrained')
axes.set_xscale('log')
dsgd.plots.curves(
  axes,
  {name: (speeds, seconds) for name, seconds in predictions.items()},
  along='link speed in Gbit/s',
  measure='simulated seconds of training',
)
axes.xaxis.set_major_formatter('{x:g}')
axes.axvline(gigabits, color='0.4', linestyle=':')
axes.text(
  gigabits,
  1,
  'your network',
  ha='center',
  va='bottom',
  transform=axes.get_xaxis_transform(),
)
plt.show()

# %% [markdown]
# ## The answer
#
# Methods with the same rank do not differ by more than the spread of the seeds.
# The last column is the break-even point: on slower links, the method is faster
# than all-reduce.

# %%
all_reduce = predictions['all-reduce'].mean(0)
yours = {name: seconds_at(name, gigabits) for name in last_rounds}
rank = 0
limit = 0.0
print('rank  method              seconds       faster than all-reduce')
for name in sorted(yours, key=lambda name: yours[name].mean()):
  seconds = yours[name]
  if seconds.mean() - seconds.std() > limit:
    rank += 1
    limit = seconds.mean() + seconds.std()
  # The ratio is 1 at the break-even point.
  ratio = predictions[name].mean(0) / all_reduce
  slower = np.flatnonzero(ratio >= 1)
  if name == 'all-reduce':
    text = ''
  elif not slower.size:
    text = 'always'
  elif slower[0] == 0:
    text = 'never'
  else:
    pair = slice(slower[0] - 1, slower[0] + 1)
    speed = np.exp(np.interp(0, np.log(ratio[pair]), np.log(speeds[pair])))
    text = f'below {float(f"{speed:.2g}"):g} Gbit/s'
  print(f'{rank:4}  {name:18}  {dsgd.plots.plus_minus(seconds):12}  {text}')

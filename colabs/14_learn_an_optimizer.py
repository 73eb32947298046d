# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 14. Learn an optimizer
#
# Local SGD averages the models of the workers. DiLoCo and SlowMo add momentum.
# Could a small network find a better step by itself?
#
# This notebook trains such a network in about a minute. Then it shows where the
# network is good, where it loses, and what it has learned.

# %%
import functools

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd import algorithms, learned

num_workers = 4
workers = dsgd.runtime.emulate(num_workers)

# %% [markdown]
# ## Many small tasks
#
# In each task, four workers train a *student* to imitate a random network, the
# *teacher*. They take four local steps per round, and then send their models.

# %%
period = 4
signs = np.resize([1.0, -1.0], 16)


def outputs(network, x):
  return jnp.tanh(x @ network) @ signs / 4


def loss(student, teacher, x):
  return jnp.mean((outputs(student, x) - outputs(teacher, x)) ** 2)


def start(tx, key):
  """Returns a teacher, the students of all workers, and the states of `tx`."""
  teacher, student = jax.random.normal(key, (2, 8, 16)) / 8**0.5
  students = workers.replicate(student)
  return teacher, students, workers.spmd(tx.init)(students)


def train(tx, training, key, rounds):
  """Continues a training, and returns the mean loss of each round."""
  teacher, students, states = training

  def step(carry, x, **extra):
    student, state = carry
    value, gradient = jax.value_and_grad(loss)(student, teacher, x)
    updates, state = tx.update(gradient, state, student, **extra)
    return (student + updates, state), value

  def train_worker(student, state, inputs):
    one_round = dsgd.runtime.one_round(step, period)
    return jax.lax.scan(one_round, (student, state), inputs)

  inputs = jax.random.normal(key, (num_workers, rounds, period, 16, 8))
  run = workers.spmd(train_worker)
  (students, states), losses = run(students, states, inputs)
  return (teacher, students, states), losses.mean((0, 2))


# %% [markdown]
# ## A network that computes the step
#
# `lopt_a` is local SGD whose last step of a round comes from a network. For each
# parameter, the network sees how far the workers have moved it, and averages of
# that over past rounds.
#
# The 2,409 weights of the network are called `theta`.

# %%
rate = 0.5


def learned_method(theta):
  return algorithms.lopt_a(rate, period, axis_name='workers', theta=theta)


# %% [markdown]
# ## Learning to learn
#
# With a good `theta`, students learn fast. To find one, we train students in
# pairs: one with `theta + noise`, the other with `theta - noise`. Then we move
# `theta` toward the better one.
#
# We do this after every 10 rounds. After 50 rounds a new task begins. The better
# student is the one with the lower mean logarithm of the loss, so that late
# rounds count as much as the first ones.

# %%
pairs = 16
meta_steps = 250
optimizer = optax.adam(optax.cosine_decay_schedule(1e-2, meta_steps))


def new_pair(theta, key):
  return learned.start_evolution(start(learned_method(theta), key), theta)


def unroll(theta, training, key):
  training, losses = train(learned_method(theta), training, key, rounds=10)
  return training, jnp.log(losses).mean()


def train_pair(theta, pair, key, is_over):
  new = new_pair(theta, key)
  pair = jax.tree.map(lambda new, old: jnp.where(is_over, new, old), new, pair)
  return learned.evolution_gradient(unroll, theta, pair, key, deviation=0.01)


def meta_step(carry, step):
  theta, state, all_pairs = carry
  keys = jax.random.split(jax.random.key(step), pairs)
  is_over = (step + jnp.arange(pairs)) % 5 == 0  # not all at the same time
  results, all_pairs = jax.vmap(train_pair, in_axes=(None, 0, 0, 0))(
    theta, all_pairs, keys, is_over
  )
  gradient = jax.tree.map(lambda g: g.mean(0), results.gradient)
  updates, state = optimizer.update(gradient, state)
  theta = optax.apply_updates(theta, updates)
  return (theta, state, all_pairs), results.losses.mean()


@jax.jit
def meta_train(theta):
  keys = jax.random.split(jax.random.key(1), pairs)
  all_pairs = jax.vmap(new_pair, in_axes=(None, 0))(theta, keys)
  carry = (theta, optimizer.init(theta), all_pairs)
  (theta, _, _), losses = jax.lax.scan(meta_step, carry, jnp.arange(meta_steps))
  return theta, losses


theta, meta_losses = meta_train(learned.initial_theta(jax.random.key(0)))

# %% [markdown]
# ## New tasks
#
# Now eight new students learn, from teachers that `theta` has not seen. We compare
# with local SGD, and with SlowMo, which adds momentum. Each of these two gets its best
# learning rate over the first 50 rounds.
#
# They train for 400 rounds. Meta-training has seen only the first 50: the dotted
# line.

# %%
tasks = jax.random.split(jax.random.key(2), 8)


def losses_of(tx, rounds=400):
  """Returns the training loss of each task and round, [tasks, rounds]."""

  def run(key):
    return train(tx, start(tx, key), key, rounds)[1]

  return jax.jit(jax.vmap(run))(tasks)


baselines = {
  'local SGD': algorithms.local_sgd,
  'SlowMo': functools.partial(algorithms.slow_mo, slow_momentum=0.5),
}
results = {}
for name, baseline in baselines.items():
  trials = {
    x: losses_of(baseline(x, period, axis_name='workers'))
    for x in (0.25, 0.5, 1.0, 2.0, 4.0)
  }
  scores = [jnp.log(losses[:, :50]).mean() for losses in trials.values()]
  best = list(trials)[np.nanargmin(scores)]
  results[name] = trials[best]
  print(f'{name}: learning rate {best}')
results['network'] = losses_of(learned_method(theta))

# %%
figure, (left, right) = plt.subplots(
  1, 2, figsize=(11, 4), layout='constrained'
)
dsgd.plots.curves(
  left,
  {'network': (np.arange(meta_steps), jnp.exp(meta_losses))},
  along='step of theta',
  measure='mean loss of the students',
  labels=False,
)
left.set_title('Meta-training: students learn better and better')
dsgd.plots.curves(
  right,
  {name: (np.arange(1, 401), x) for name, x in results.items()},
  along='round',
  measure='training loss',
)
right.axvline(50, color='0.4', linestyle=':')
right.set_title('New tasks: good at first, then it falls behind')
plt.show()

# %% [markdown]
# For some 100 rounds the network has a lower loss than local SGD, and is about as good
# as SlowMo. But it loses in the first few rounds, and in long runs.

# %% [markdown]
# ## What has it learned?
#
# SGD steps as far as the workers have moved a parameter, and momentum goes
# further. What does the network do?


# %%
def outer_steps(outer, displacements):
  """Returns the step for each displacement, after five equal rounds."""
  outer = optax.with_extra_args_support(outer)
  params = jnp.zeros((1, len(displacements)))  # of one worker
  state = jax.vmap(outer.init)(params)
  for _ in range(5):
    steps, state = jax.vmap(outer.update, axis_name='workers')(
      -displacements[None], state, params
    )
  return steps[0]


outers = {
  'SGD': optax.sgd(1.0),
  'momentum': optax.sgd(1.0, momentum=0.5),
  'network': learned.learned_outer(theta, axis_name='workers'),
}
largest = np.geomspace(0.001, 0.1, 9)
displacements = np.float32(np.outer(largest, np.linspace(-1, 1, 101)))
steps = {
  name: jax.jit(jax.vmap(lambda x, outer=outer: outer_steps(outer, x)))(
    displacements
  )
  for name, outer in outers.items()
}

figure, (left, right) = plt.subplots(
  1, 2, figsize=(11, 4), layout='constrained'
)
dsgd.plots.curves(
  left,
  {name: (displacements[-1], x[-1]) for name, x in steps.items()},
  along='displacement of a parameter',
  measure='step',
  log=False,
)
left.set(title='It looks at the sign', xticks=[-0.1, -0.05, 0, 0.05, 0.1])
dsgd.plots.curves(
  right,
  {name: (largest, jnp.abs(x).mean(1)) for name, x in steps.items()},
  along='largest displacement',
  measure='mean length of a step',
)
right.set(xscale='log', title='It does not slow down')
right.xaxis.set_major_formatter('{x:g}')
plt.show()

# %% [markdown]
# It has found a step that resembles Adam's: the direction counts, and hardly the
# distance.
#
# That also explains where it loses. At the start, students have far to go, and
# its steps are too short. Near the minimum, workers move less and less. SGD then
# takes smaller steps, but the network does not: it jumps around the minimum.
#
# So use it for trainings like those it has learned from. This notebook has the
# paper's output scales; `initial_theta(key, step_scale=0.03, size_scale=0.1)` allows
# longer steps. The library comes with weights that were meta-trained with those:
# `algorithms.lopt_a(..., theta='lopt_a_v2')`.

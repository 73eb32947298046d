# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 8. Write your own method
#
# This notebook writes a compressor, and then takes a new method from its recurrence to a
# tuned comparison, with a table for a paper. It builds on notebooks 2, 4 and 6.

# %%
import jax

# A CPU can pretend to be eight devices. This must come first.
jax.config.update('jax_num_cpu_devices', 8)

import pathlib
import tempfile
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
import optax
from IPython import display

import jax_dsgd as dsgd
from jax_dsgd import collectives, exchange, ledger
from jax_dsgd.trainer import sweeps

# %% [markdown]
# ## The problem
#
# Eight workers solve a logistic regression together. Each worker has its own
# data, and the data disagree. We want the model with the lowest mean loss.
#
# We draw this problem with five seeds, and train on all of them at once.

# %%
num_workers = 8
dimension = 200
num_seeds = 5


def loss(params, inputs, labels):
  """The loss of one worker."""
  margins = labels * (inputs @ params)
  return jnp.mean(jnp.logaddexp(0.0, -margins)) + 1e-3 * jnp.sum(params**2)


rng = np.random.default_rng(0)
common = rng.normal(size=(num_seeds, 1, dimension))
weights = common + rng.normal(size=(num_seeds, num_workers, dimension))
# [seeds, workers, examples, dimension]
inputs = rng.normal(size=(num_seeds, num_workers, 64, dimension))
labels = np.sign(np.einsum('swnd,swd->swn', inputs, weights))
data = (np.float32(inputs / dimension**0.5), np.float32(labels))

# %% [markdown]
# ## Training
#
# The program is written for *one* worker, as in any JAX code. `Workers.spmd`
# turns it into a program of all workers: then arrays have one row per worker.


# %%
def train(workers, tx, steps=200):
  """Returns a function that trains; it returns the models of all steps, and the states."""

  def train_worker(params, inputs, labels):
    def step(carry, _):
      params, state = carry
      gradient = jax.grad(loss)(params, inputs, labels)
      updates, state = tx.update(gradient, state, params)
      carry = (optax.apply_updates(params, updates), state)
      return carry, carry

    return jax.lax.scan(step, (params, tx.init(params)), length=steps)[1]

  return workers.spmd(train_worker)


# %% [markdown]
# `emulate` runs all workers on one device. That is enough to study a method.

# %%
emulated = dsgd.runtime.emulate(num_workers)
start = jnp.zeros((num_workers, dimension))


def mean_loss(params, data):
  """The mean of all workers' losses at the same model."""
  return jax.vmap(loss, in_axes=(None, 0, 0))(params, *data).mean()


def best_loss(data):
  """The lowest mean loss, by Newton's method."""
  params = jnp.zeros(dimension)
  for _ in range(10):
    gradient = jax.grad(mean_loss)(params, data)
    hessian = jax.hessian(mean_loss)(params, data)
    params -= jnp.linalg.solve(hessian, gradient)
  return mean_loss(params, data)


best = jax.jit(jax.vmap(best_loss))(data)

# %% [markdown]
# ## Your own compressor
#
# A compressor is two pure functions. `encode` returns what is sent, and
# `decode` restores an array.
#
# This one sends the mean of each group of four entries, each with a random
# sign. The signs are the same on all workers (`shared_key`), so a network may
# add up the messages (`summable`).


# %%
def sketch(size=4):
  def encode(key, x):
    random_signs = jax.random.rademacher(key, (x.size,), x.dtype)
    return (random_signs * x.reshape(-1)).reshape(-1, size).mean(1)

  def decode(payload, like, key):
    random_signs = jax.random.rademacher(key, (like.size,), like.dtype)
    return (random_signs * jnp.repeat(payload, size)).reshape(like.shape)

  return dsgd.compressors.Compressor(
    name=f'sketch(size={size})',
    encode=encode,
    decode=decode,
    summable=True,
    shared_key=True,
    # it keeps a quarter of the squared norm, on average
    delta=lambda n: 1 / size,
  )


sketched = optax.chain(
  optax.sgd(10.0),
  dsgd.transforms.compressed_mean(
    sketch(), axis_name='workers', memory=dsgd.memories.residual()
  ),
)
train_all = jax.vmap(train(emulated, sketched), in_axes=(None, 0, 0))
models, states = train_all(start, *data)
final = jax.vmap(mean_loss)(models[:, :, -1].mean(1), data) - best
print('loss above the best:', dsgd.plots.plus_minus(final))
print('link bytes per step:', dsgd.ledger.bytes_on_link(states)[0, 0, 0])

# %% [markdown]
# ## Your own method
#
# Local SGD stalls at a distance from the best loss, because each worker drifts
# toward its own optimum. As in ProxSkip, a control variate `h` can cancel that drift.
# Every step adds it to the optimizer's update `u`, and every `p`-th step averages:
#
#     y = x + u + h;   x <- mean(y);   h <- h + (x - y) / p
#
# The field `bytes_sent` is the ledger's counter. `coupled` says that the corrections
# sum to 0 over the workers, so they must restart when a worker leaves or joins.


# %%
class State(NamedTuple):
  count: jax.Array
  correction: optax.Updates
  bytes_sent: jax.Array

  coupled = ('correction',)


def corrected_rounds(optimizer, *, axis_name, period=4):
  def init(params):
    zeros = optax.tree.zeros_like(params)
    state = State(jnp.zeros((), jnp.int32), zeros, ledger.new_meter())
    return collectives.vary_like_any(state, params)

  def average(y, meter):
    meter = exchange.count_all_reduce(meter, y, axis_name)
    return collectives.mean(y, axis_name), meter

  def update(updates, state, params, **extra):
    y = optax.tree.add(params, updates, state.correction)
    count = state.count + 1
    is_due = collectives.uniform(count % period == 0, axis_name)
    x, meter = jax.lax.cond(is_due, average, lambda *x: x, y, state.bytes_sent)
    h = optax.tree.add_scale(state.correction, 1 / period, optax.tree.sub(x, y))
    return optax.tree.sub(x, params), State(count, h, meter)

  rounds = optax.GradientTransformationExtraArgs(init, update)
  return optax.chain(optimizer, rounds)


# %% [markdown]
# One call tests it on every runtime. Delete the line with `coupled`, or the one that
# counts the bytes, to see a law fail.

# %%
results = dsgd.testing.check(corrected_rounds)

# %% [markdown]
# ## Tune it, and compare it
#
# The trainer runs the comparison from a config, which names a function of this notebook as
# `__main__:corrected_rounds`. Here each of eight workers has only one or two of the ten digits.

# %%
folder = pathlib.Path(tempfile.mkdtemp())
config = folder / 'compare.py'
_ = config.write_text("""
from jax_dsgd.trainer.config import base

def get_config():
  config = base.get_base()
  config.update(steps=128, batch_size=256, log_every=16, eval_every=16)
  config.model = {'name': 'linear'}
  config.split = {'name': 'classes_per_worker', 'classes': 1}
  return config

def sweep(add):
  sgd = {'name': 'sgd', 'learning_rate': 1.0}
  mean = {'name': 'chain', 'args': [{'name': 'mean_over'}, sgd]}
  add(label='Dense', algorithm={'name': 'data_parallel', 'inner': sgd})
  local = {'name': 'local_steps', 'inner': sgd, 'outer': mean, 'period': 4}
  add(label='Local SGD', algorithm=local)
  add(label='Corrected rounds', algorithm={'name': '__main__:corrected_rounds', 'optimizer': sgd})
""")

# %% [markdown]
# `tune` halves and doubles each learning rate until both neighbors have a higher validation loss.
# The *cost* is a method's steps, over those in which dense training reaches the same test loss.

# %%
runs = sweeps.settings(str(config), seeds=2)
workdir = folder / 'runs'
best = sweeps.tune(runs, str(workdir), cost=True)
display.Image(workdir / 'compare.png')

# %% [markdown]
# Both methods send a quarter of the bytes per step. But on data this different, they need several
# times the steps, so little of that saving is left. The next idea would be to compress the average.
#
# If you now edit `corrected_rounds`, the same call stops, so that no table mixes two versions. With
# `rerun=True`, it repeats only that method's runs. For a paper, choose the columns:

# %%
columns = ['run=Method', 'test loss', 'cost=Cost', 'fewer=Saving']
best = sweeps.tune(runs, str(workdir), cost=True, columns=columns)
print((workdir / 'table.tex').read_text())

# %% [markdown]
# The page "Write your own method" runs such a comparison on a transformer, and shows how to get
# your method's row of the README's table.

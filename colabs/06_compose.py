# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 2. Compose
#
# In `jax_dsgd` a synchronous training method is an optax transform. It does not
# know how many machines there are.
#
# To train a model, one call such as `dsgd.error_feedback(optimizer, axis_name=...)`
# is enough, as notebook 1 shows. This notebook is for designing methods: it builds
# simple ones from parts, compares how much they send, and runs them on eight devices.
# Then it takes a new method from its recurrence to a comparison with the five calls.

# %%
import jax

# A CPU can pretend to be eight devices. This must come first.
jax.config.update('jax_num_cpu_devices', 8)

import functools
from typing import NamedTuple

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd import collectives, exchange, ledger
from jax_dsgd.trainer.results import tuning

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
# ## Synchronous training
#
# The simplest method averages the gradients of all workers in every step, then
# does a step of SGD. `axis_name` says which workers to average over.

# %%
sgd = optax.sgd(10.0)
all_reduce = optax.chain(dsgd.transforms.mean_over('workers'), sgd)

# %% [markdown]
# ## Compression
#
# A compressor makes the message smaller, and loses a part of it. A *memory*
# makes up for the loss.
#
# * `residual` keeps what was not sent, and adds it to the next message.
# * `reference` sends only the difference to what the others already know.

# %%
signs = optax.chain(
  sgd,
  dsgd.transforms.compressed_mean(
    dsgd.compressors.scaled_sign(),
    axis_name='workers',
    memory=dsgd.memories.residual(),
  ),
)
top_k = optax.chain(
  dsgd.transforms.compressed_mean(
    dsgd.compressors.top_k(0.05),
    axis_name='workers',
    memory=dsgd.memories.reference(),
  ),
  sgd,
)

# %% [markdown]
# ## Local steps
#
# Each worker trains alone for eight steps. Then all continue from their mean.

# %%
local_steps = dsgd.transforms.local_steps(
  inner=sgd,
  outer=optax.chain(dsgd.transforms.mean_over('workers'), optax.sgd(1.0)),
  period=8,
)

# %% [markdown]
# ## Gossip
#
# There is no mean over all workers. Each worker averages its model with two
# neighbors on a ring.

# %%
ring = dsgd.topologies.ring(num_workers)
gossip = optax.chain(
  sgd, dsgd.transforms.mix_neighbors(ring, axis_name='workers')
)

methods = {
  'all-reduce': all_reduce,
  'signs': signs,
  'top 5 %': top_k,
  '8 local steps': local_steps,
  'ring gossip': gossip,
}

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
losses = {}
nbytes = {}
for name, tx in methods.items():
  # [seeds, workers, steps, dimension]
  train_all = jax.vmap(train(emulated, tx), in_axes=(None, 0, 0))
  models, states = train_all(start, *data)
  averaged = models.mean(1)
  of_steps = jax.vmap(mean_loss, in_axes=(0, None))
  losses[name] = jax.vmap(of_steps)(averaged, data) - best[:, None]
  nbytes[name] = dsgd.ledger.bytes_on_link(states)[:, 0]  # of worker 0

# %% [markdown]
# ## Steps and bytes

# %%
figure, (left, right) = plt.subplots(
  1, 2, figsize=(11, 4), sharey=True, layout='constrained'
)
steps = np.arange(1, 201)
dsgd.plots.curves(
  left,
  {name: (steps, values) for name, values in losses.items()},
  measure='loss above the best',
  floor=1e-5,
)
dsgd.plots.curves(
  right,
  {name: (nbytes[name], values) for name, values in losses.items()},
  along='bytes',
  measure='',
  floor=1e-5,
)
left.set_title('As many steps down to 0.001 ...')
right.set_title('... but not as many bytes')
right.set_xlabel('bytes on a link, per worker')
plt.show()

# %% [markdown]
# The lines are means of five seeds, and the error bars reach from the lowest to
# the highest. With signs and the top 5 %, a link carries 7 and 3 times fewer bytes
# per step than in an all-reduce. The messages are 4 times smaller still, but every
# worker receives those of all others.
#
# Three methods stop at a distance from the best loss. The notebooks about
# compression, gossip and local updates say why, and what to do about it.

# %% [markdown]
# ## The same code on many devices
#
# `on_mesh` gives each worker its own device. The methods do not change, and
# neither do the numbers.

# %%
if jax.device_count() >= num_workers:
  mesh = dsgd.runtime.make_mesh(workers=num_workers)
  on_mesh = dsgd.runtime.on_mesh(mesh, 'workers')
  one_seed = (start, data[0][0], data[1][0])
  for name in ('signs', 'ring gossip'):
    many, _ = train(on_mesh, methods[name], steps=20)(*one_seed)
    one, _ = train(emulated, methods[name], steps=20)(*one_seed)
    print(f'{name:12} largest difference {jnp.abs(many - one).max():.0e}')

# %% [markdown]
# ## What is really sent?
#
# The bytes above were counted from the shapes of the messages. The compiled
# program confirms them: 200 signs are 25 bytes, and their scale is 4 bytes.

# %%
if jax.device_count() >= num_workers:
  program = train(on_mesh, signs).lower(*on_mesh.place(one_seed)).compile()
  for collective in dsgd.ledger.collectives(program.as_text()):
    print(collective.kind, collective.operands, collective.nbytes, 'bytes')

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
  sgd,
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
# Local steps stopped at a distance from the best loss, because each worker drifts
# toward its own optimum. As in ProxSkip, a control variate $h$ can cancel that drift.
# Every step adds it to the optimizer's update $u$, and every $p$-th step averages:
#
# $$y = x + u + h, \qquad x' = \operatorname{mean}(y), \qquad h' = h + (x' - y) / p$$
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
# Each method wraps SGD with momentum, whose learning rate falls to 0. Because the
# workers' data differ, the library's methods get `non_iid=True` where they have it.
#
# All get the same search, which `jax-dsgd sweep --tune` also uses: it halves and
# doubles the learning rate until both neighbors are worse. It sees only the first seed.

# %%
rivals = {
  'corrected rounds': corrected_rounds,
  'compression': functools.partial(dsgd.compression, non_iid=True),
  'error_feedback': functools.partial(dsgd.error_feedback, non_iid=True),
  'sign_momentum': dsgd.sign_momentum,
  'gossip': functools.partial(dsgd.gossip, non_iid=True),
  'local_steps': functools.partial(dsgd.local_steps, non_iid=True),
}


@functools.partial(jax.jit, static_argnums=0)
def run(method, learning_rate, data):
  """Returns the loss of the mean model after each step, and the states."""
  schedule = optax.linear_schedule(1.0, 0.0, 200)
  optimizer = optax.sgd(lambda step: learning_rate * schedule(step), 0.9)
  tx = method(optimizer, axis_name='workers')
  models, states = train(emulated, tx)(start, *data)
  return jax.vmap(mean_loss, in_axes=(0, None))(models.mean(0), data), states


seeds = list(zip(*data, strict=True))
curves = {}
for name, method in rivals.items():
  trials = []
  while values := tuning.next_values({'learning_rate': 4.0}, trials):
    final = run(method, values['learning_rate'], seeds[0])[0][-1]
    trials.append((values, float(np.nan_to_num(final, nan=np.inf))))
  learning_rate = tuning.best(trials)['learning_rate']
  runs = [run(method, learning_rate, seed) for seed in seeds]
  excess = np.stack([losses for losses, _ in runs]) - best[:, None]
  curves[name] = ledger.bytes_on_link(runs[0][1])[0], excess
  print(
    f'{name:17} learning rate {learning_rate:<4g} loss above the best',
    dsgd.plots.plus_minus(excess[:, -1]),
  )

# %%
figure, axes = plt.subplots(figsize=(7.5, 4.5), layout='constrained')
dsgd.plots.curves(
  axes, curves, along='bytes', measure='loss above the best', floor=1e-5
)
axes.set_xlabel('bytes on a link, per worker')
plt.show()

# %% [markdown]
# The lines are means of five seeds. The control variate works: the new method reaches
# the best loss, which plain local steps did not. But its messages are uncompressed, so
# `gossip`, `error_feedback` and `compression` get there with fewer bytes. The next idea
# would be to compress its average.
#
# Two methods stop early. `local_steps` sends only 25 messages of signs in this run, and
# the vote of `sign_momentum` overrules the workers whose data differ most.
#
# The page "Write your own method" runs the same comparison on a transformer, from a config.

# %% [markdown]
# ## Compose the calls
#
# Do not put one call around another, since both would exchange. These four recipes
# combine them: gossip or the vote as the outer step of a round, a dense mean inside a
# node, and a method per group of parameters. Here the model gets a bias, which the last
# recipe keeps dense, and the workers' data are shuffled together.

# %%
adam = optax.adam(optax.linear_schedule(0.3, 0.0, 200))
axis = {'axis_name': 'workers'}
rounds = functools.partial(dsgd.transforms.local_steps, adam, period=8)
dense = optax.chain(dsgd.transforms.mean_over('workers'), adam)
feedback = dsgd.error_feedback(adam, **axis)
recipes = {
  'dense': dense,
  'gossip once per round': rounds(dsgd.gossip(optax.sgd(1.0), **axis)),
  'the vote once per round': rounds(
    dsgd.sign_momentum(optax.sgd(0.7, 0.5), **axis)
  ),
  'two levels': optax.chain(dsgd.transforms.mean_over('chips'), feedback),
  'a method per group': optax.partition(
    {'signs': feedback, 'dense': dense}, ('signs', 'dense')
  ),
}
x, y = (a[0].reshape(512, *a.shape[3:]) for a in data)
batches = rng.integers(512, size=(num_workers, 200, 16))


def batch_loss(params, x, y):
  margins = y * (x @ params[0] + params[1])
  return jnp.logaddexp(0.0, -margins).mean() + 1e-3 * jnp.sum(params[0] ** 2)


def train_worker(tx, x, y):
  def step(carry, batch):
    params, state = carry
    grads = jax.grad(batch_loss)(params, *batch)
    updates, state = tx.update(grads, state, params)
    return (optax.apply_updates(params, updates), state), None

  params = jnp.zeros(dimension), jnp.zeros(())
  return jax.lax.scan(step, (params, tx.init(params)), (x, y))[0]


for name, tx in recipes.items():
  chips = 2 if name == 'two levels' else 1
  workers = dsgd.runtime.emulate({'workers': 8 // chips, 'chips': chips})
  params, state = workers.spmd(functools.partial(train_worker, tx))(
    x[batches], y[batches]
  )
  final = batch_loss(dsgd.runtime.average(params), x, y)
  sent = ledger.bytes_on_link(state[1] if chips > 1 else state)[0] / 200
  print(f'{name:24} loss {final:.4f}, {sent:5.0f} link bytes per step')

# %% [markdown]
# With two levels, only the bytes between nodes are counted. In a model this small, headers
# are most of a message. The page "Compose methods" gives the cost and the saving of each
# recipe on three workloads.

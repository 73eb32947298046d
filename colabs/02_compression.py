# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 2. Compression and error feedback
#
# Compression saves bytes and loses information. This notebook answers three
# questions, each with a figure:
#
# 1. How large is the error of each compressor?
# 2. How do workers make up for the error?
# 3. How many bytes are really sent?

# %%
import jax

# A CPU can pretend to be eight devices. This must come first.
jax.config.update('jax_num_cpu_devices', 8)

import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd import compressors, memories, transforms

num_workers = 8
seeds = jax.random.split(jax.random.key(0), 5)

# %% [markdown]
# ## A gradient to compress
#
# We take the gradient of the first layer of a small network. It has 256 x 512
# entries.

# %%
rng = np.random.default_rng(0)
inputs = np.float32(rng.normal(size=(64, 256)) * np.geomspace(0.1, 3, 256))
teacher = np.float32(rng.normal(size=(256, 8)) / 16)
first_layer = np.float32(rng.normal(size=(256, 512)) / 16)
second_layer = np.float32(rng.normal(size=(512, 8)) / 512**0.5)


def network_loss(first_layer):
  outputs = jnp.tanh(inputs @ first_layer) @ second_layer
  return jnp.mean((outputs - jnp.tanh(inputs @ teacher)) ** 2)


gradient = jax.grad(network_loss)(first_layer)

# %% [markdown]
# ## Two families of compressors
#
# * *Sparsifiers* send some of the entries: the largest (`top_k`), or random ones (`random_k`).
# * *Quantizers* send all entries with fewer bits: a sign (`scaled_sign`), the nearest of a few
#   levels (`scaled_blocks`), or a level that is rounded at random (`qsgd`).
#
# The error is `|C(g) - g| / |g|`, where `C(g)` is what the others receive
# instead of `g`. An error of 1 is as bad as sending nothing.

# %%
fractions = (0.1, 0.01, 0.001)
families = {
  'top_k': [compressors.top_k(fraction) for fraction in fractions],
  'random_k': [compressors.random_k(fraction) for fraction in fractions],
  'scaled_sign': [compressors.scaled_sign()],
  'scaled_blocks': [compressors.scaled_blocks(bits) for bits in (8, 4, 2)],
  'qsgd': [compressors.qsgd(levels) for levels in (127, 7, 1)],
}


def measure(compressor):
  """Returns how many times fewer bytes are sent, and the errors of all seeds."""

  def compress(key, x):
    payload = compressor.encode(key, x)
    return payload, compressor.decode(payload, x, key)

  payload, decoded = jax.jit(jax.vmap(compress, (0, None)))(seeds, gradient)
  errors = jnp.linalg.norm(decoded - gradient, axis=(1, 2))
  nbytes = dsgd.ledger.payload_bytes(payload) / len(seeds)
  return gradient.nbytes / nbytes, errors / jnp.linalg.norm(gradient)


results = {}
for name, members in families.items():
  savings, errors = zip(*map(measure, members), strict=True)
  results[name] = (savings, np.transpose(errors))

figure, axes = plt.subplots(figsize=(8, 4.2), layout='constrained')
axes.set(xscale='log', title='Good compressors are at the bottom right')
dsgd.plots.curves(
  axes,
  results,
  along='times smaller message than in float32',
  measure='relative error',
)
axes.axhline(1, color='0.4', linestyle=':')
axes.xaxis.set_major_formatter('{x:g}')
plt.show()

# %% [markdown]
# `qsgd` is *unbiased*: its errors average out over workers and steps, so a single
# one may be above 1. All others here are biased, so a worker must remember what they lose.

# %% [markdown]
# ## Error feedback
#
# Eight workers minimize the mean of their quadratic losses. Each sends only a
# tenth of its entries. The gradients are exact, so every remaining error comes
# from the compression.
#
# The training loop is written for *one* worker. `workers.spmd` turns it into a program of
# all workers, whose arguments and results have one row per worker.

# %%
dimension = 50
workers = dsgd.runtime.emulate(num_workers)
rng = np.random.default_rng(0)
shape = (5, num_workers, dimension)  # for five seeds
curvature = np.float32(rng.uniform(0.5, 1.5, shape))
directions = np.float32(rng.normal(size=shape))


def distances(tx, steps=800):
  """Returns the squared distance to the best model, [2, seeds, steps].

  First all workers want the same model, then each wants another.
  """

  def train(curvature, optimum, best):
    def step(carry, _):
      params, state = carry
      gradient = curvature * (params - optimum)
      updates, state = tx.update(gradient, state, params)
      return (params + updates, state), jnp.sum((params - best) ** 2)

    params = jnp.ones(dimension)
    return jax.lax.scan(step, (params, tx.init(params)), length=steps)[1]

  def run(disagreement, curvature, directions):
    optima = disagreement * directions
    best = (curvature * optima).sum(0) / curvature.sum(0)
    best = jnp.broadcast_to(best, optima.shape)
    return workers.spmd(train)(curvature, optima, best)[0]

  of_seeds = jax.vmap(run, in_axes=(None, 0, 0))
  of_both = jax.vmap(of_seeds, in_axes=(0, None, None))
  return jax.jit(of_both)(jnp.array([0.0, 5.0]), curvature, directions)


# %% [markdown]
# `compressed_mean` averages compressed updates, and its *memory* decides what happens to
# the part that is not sent. With *error feedback*, a worker keeps that part in a
# *residual* `e`, and adds it to its next update `u`:
#
#     c = C(u + e);   e <- u + e - c
#
# We compare four ways to send a tenth, at the same constant learning rate:
#
# * **No memory.** Workers send an unbiased random sample that favors large entries.
# * **Residual.** They send the largest entries, with error feedback.
# * **Residual, shared choice.** All send the same random entries, with error feedback.
# * **Reference.** They send the largest entries of the difference to what the others already know.


# %%
def compressed_sgd(compressor, memory):
  mean = transforms.compressed_mean(
    compressor, axis_name='workers', memory=memory
  )
  return optax.chain(optax.sgd(0.05), mean)


variants = {
  'no memory': compressed_sgd(
    compressors.importance_sampling(0.1), memories.none()
  ),
  'residual': compressed_sgd(compressors.top_k(0.1), memories.residual()),
  'residual, shared choice': compressed_sgd(
    compressors.random_k(0.1), memories.residual()
  ),
  'reference': compressed_sgd(compressors.top_k(0.1), memories.reference()),
}

results = {name: distances(tx) for name, tx in variants.items()}

figure, (left, right) = plt.subplots(
  1, 2, figsize=(11, 4), sharey=True, layout='constrained'
)
for i, axes in enumerate((left, right)):
  dsgd.plots.curves(
    axes,
    {name: (np.arange(800), values[i]) for name, values in results.items()},
    measure='squared distance to the best' if axes is left else '',
    floor=1e-8,
    labels=False,
  )
left.legend(frameon=False, loc='lower left')
left.set_title('All workers want the same model')
right.set_title('Each worker wants another model')
plt.show()

# %% [markdown]
# On the left every method converges.
#
# On the right the gradients of the workers do not vanish at the best model,
# because they disagree.
#
# * Without a memory, the sample stays noisy, and training stalls far from the best model.
# * A residual comes much closer. It stalls too, because a part of every gradient arrives late.
# * With a shared choice, the workers in effect compress their mean gradient, which does vanish.
# * References converge to the gradients, so the differences and their errors vanish.

# %% [markdown]
# ## What is really sent?
#
# Three of the library's methods combine a compressor with a residual.
#
# * `quantized_all_reduce` quantizes the gradient to four bits, before your optimizer.
# * `error_feedback` sends the signs of your optimizer's update.
# * `compression` sends only the largest entries of that update. Its traffic grows with the
#   number of workers, so it saves the most with two to four.
#
# A small message does not guarantee little traffic. If the signs are gathered, every worker
# receives those of all others. `error_feedback` avoids that, since each worker averages one
# chunk of them. To check the library's count of bytes, we compile one step for eight devices
# (`on_mesh`), and read the sizes of its collectives.

# %%
methods = {
  'dense': transforms.mean_over('workers'),
  'quantized_all_reduce': dsgd.quantized_all_reduce(
    optax.sgd(0.05), axis_name='workers'
  ),
  'gathered signs': compressed_sgd(
    compressors.scaled_sign(), memories.residual()
  ),
  'error_feedback': dsgd.error_feedback(optax.sgd(0.05), axis_name='workers'),
  'compression': dsgd.compression(optax.sgd(0.05), axis_name='workers'),
}


def bytes_of_step(tx):
  """Returns the link bytes as counted, and as compiled."""
  mesh = dsgd.runtime.make_mesh(workers=num_workers)
  on_mesh = dsgd.runtime.on_mesh(mesh, 'workers')
  gradients = on_mesh.replicate(gradient)
  state = on_mesh.spmd(tx.init)(gradients)
  step = jax.jit(on_mesh.spmd(tx.update))
  arguments = gradients, state, gradients
  program = step.lower(*arguments).compile().as_text()
  compiled = sum(
    dsgd.planning.link_bytes(x.kind, x.nbytes, num_workers)
    for x in dsgd.ledger.collectives(program)
  )
  _, state = step(*arguments)
  return int(dsgd.ledger.bytes_on_link(state)[0]), round(compiled)


if jax.device_count() >= num_workers:
  table = {name: bytes_of_step(tx) for name, tx in methods.items()}
  for name, (counted, compiled) in table.items():
    print(f'{name:20} {counted:8,} bytes counted, {compiled:8,} in the program')

# %%
if jax.device_count() >= num_workers:
  sizes = np.array([compiled for _, compiled in table.values()])
  colors = [style['color'] for style in dsgd.plots.styles(table).values()]
  figure, axes = plt.subplots(figsize=(8, 3), layout='constrained')
  bars = axes.barh(list(table), sizes / 1e3, color=colors)
  labels = [f'{saving:.0f} x fewer' for saving in sizes[0] / sizes]
  axes.bar_label(bars, ['', *labels[1:]], padding=4)
  axes.set_xlabel('kB on a link per step, with 8 workers')
  axes.spines[['top', 'right']].set_visible(False)
  axes.invert_yaxis()
  plt.show()

# %% [markdown]
# The counted bytes equal the compiled ones. The next notebook sends signs without a residual.

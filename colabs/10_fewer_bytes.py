# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 10. A hundred times fewer bytes
#
# Eight workers train one language model. Usually they average their gradients in
# every step. On a slow network they may have to send a hundred times less.
#
# This notebook trains the same model both ways, and shows what the savings cost.

# %%
from pydoc_data import topics

import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd import compressors, memories, transforms

num_workers = 8
num_seeds = 5
workers = dsgd.runtime.emulate(num_workers)

# %% [markdown]
# ## Text that every Python has
#
# The model learns to write like Python's own manual. Each worker has one eighth
# of the text. The last pages are for the test.

# %%
text = ''.join(topics.topics.values())
alphabet, codes = np.unique(list(text), return_inverse=True)
test_codes = codes[-20_000:]
size = (len(codes) - len(test_codes)) // num_workers
parts = codes[: num_workers * size].reshape(num_workers, size)

# %% [markdown]
# ## The model
#
# A small network sees eight characters, and predicts the next one. The loss is in
# nats per character.

# %%
context = 8
width = 64


def init(key):
  keys = jax.random.split(key, 3)
  fan_in = 16 * context
  return {
    'embedding': jax.random.normal(keys[0], (len(alphabet), 16)),
    'hidden': jax.random.normal(keys[1], (fan_in, width)) / fan_in**0.5,
    'output': jax.random.normal(keys[2], (width, len(alphabet))) / width,
  }


def apply(params, characters):
  seen = params['embedding'][characters].reshape(len(characters), -1)
  return jnp.tanh(seen @ params['hidden']) @ params['output']


def loss(params, text, starts):
  """Returns the mean loss of the characters that follow some contexts."""
  lines = text[starts[:, None] + np.arange(context + 1)]
  logits = apply(params, lines[:, :-1])
  losses = optax.softmax_cross_entropy_with_integer_labels(logits, lines[:, -1])
  return losses.mean()


num_parameters = sum(x.size for x in init(jax.random.key(0)).values())
print(f'{len(text):,} characters, {num_parameters:,} parameters')

# %% [markdown]
# ## Training
#
# The training loop is the same for all methods. It does not know how a method
# communicates.

# %%
steps = 500
batch = 32


def train(tx):
  """Returns the bytes on a link, and test losses after every 100 steps.

  They are [seeds] and [seeds, steps / 100].
  """

  def train_worker(key, params, part):
    def step(carry, key):
      params, state = carry
      starts = jax.random.randint(key, (batch,), 0, size - context)
      gradient = jax.grad(loss)(params, part, starts)
      updates, state = tx.update(gradient, state, params)
      return (optax.apply_updates(params, updates), state), None

    def hundred_steps(carry, keys):
      carry, _ = jax.lax.scan(step, carry, keys)
      return carry, carry[0]

    keys = jax.random.split(key, (steps // 100, 100))
    start = (params, tx.init(params))
    (_, state), models = jax.lax.scan(hundred_steps, start, keys)
    return state, models

  def run(key):
    keys = jax.random.split(key, num_workers)
    params = workers.replicate(init(key))
    states, models = workers.spmd(train_worker)(keys, params, parts)
    averaged = dsgd.runtime.average(models)
    starts = np.arange(0, len(test_codes) - context, 10)
    losses = jax.vmap(loss, (0, None, None))(averaged, test_codes, starts)
    return states, losses

  keys = jax.random.split(jax.random.key(0), num_seeds)
  states, losses = jax.jit(jax.vmap(run))(keys)
  return dsgd.ledger.bytes_on_link(states)[:, 0], losses


# %% [markdown]
# ## Three ways to send little
#
# The usual way is to average gradients in every step. We compare it with:
#
# * **Local Adam.** Workers train alone for 100 steps, and then average their models.
# * **Signs.** After every 4 steps workers send how their models changed, with
#   one bit per entry. A *residual* remembers what the bits did not say, and adds
#   it to the next message.
# * **MuLoCo.** It takes 12 steps with another optimizer,
#   Muon, and adds a momentum to the averages. Four bits per entry are sent.
#
# The other methods use Adam.


# %%
def adam(rate):
  return optax.adam(optax.cosine_decay_schedule(rate, steps))


def local_adam(period, mean):
  """Trains alone for some steps, then applies the mean of all changes."""
  outer = optax.chain(mean, optax.sgd(1.0))
  return transforms.local_steps(adam(0.005), outer, period)


mean = transforms.mean_over('workers')


def compressed(compressor):
  return transforms.compressed_mean(
    compressor,
    axis_name='workers',
    memory=memories.residual(),
    server=memories.residual(),  # for the way back
  )


methods = {
  'all-reduce': optax.chain(mean, adam(0.01)),
  'local Adam': local_adam(100, mean),
  'signs': local_adam(4, compressed(compressors.scaled_sign())),
  'MuLoCo': dsgd.algorithms.muloco(
    optax.cosine_decay_schedule(0.01, steps),
    period=12,
    axis_name='workers',
    hidden='hidden',
    mean=compressed(compressors.scaled_blocks(4)),
  ),
}
results = {name: train(tx) for name, tx in methods.items()}

# %%
figure, (left, right) = plt.subplots(
  1, 2, figsize=(11, 4), sharey=True, layout='constrained'
)
measured = np.arange(100, steps + 1, 100)
dsgd.plots.curves(
  left,
  {name: (measured, losses) for name, (_, losses) in results.items()},
  measure='test loss',
  log=False,
  labels=False,
)
dsgd.plots.curves(
  right,
  {
    name: (sent[0] * measured / steps, losses)
    for name, (sent, losses) in results.items()
  },
  along='bytes',
  measure='',
  log=False,
)
left.legend(frameon=False)
left.set_title('Loss against steps')
right.set(
  title='The same runs against bytes', xlabel='bytes on a link, per worker'
)
plt.show()

most = results['all-reduce'][0][0]
for name, (sent, losses) in results.items():
  final = dsgd.plots.plus_minus(losses[:, -1])
  print(f'{name:15} {most / sent[0]:4.0f} x fewer bytes, test loss {final}')

# %% [markdown]
# Error bars reach from the lowest to the highest of five seeds.
#
# Muon with four bits ends where Adam ends with an average in every step, and sends
# 94 times fewer bytes. The two ways to save with Adam cost 0.4 nats per character.
#
# The right figure says what this means for a slow network: while all-reduce
# sends its first six averages, MuLoCo sends all that it needs.
#
# This is a small model, and few steps. `configs/low_communication.py` compares
# more methods on a transformer, where some do not work at all.

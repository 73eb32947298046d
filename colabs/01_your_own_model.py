# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 1. Your own model, eight workers, three lines
#
# This notebook trains a Flax model on eight workers. Only three lines differ from
# the program for one device. Then it compares three methods, each of which sends
# fewer bytes than the one before, on digits and on a small language model.

# %%
import collections
import re
from pydoc_data import topics

import jax
import matplotlib.pyplot as plt
import numpy as np
import optax
from flax import nnx
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import jax_dsgd as dsgd

# %% [markdown]
# ## Your program
#
# Here are a network and its loss on a batch. Nothing in them knows about workers.

# %%
images, labels = load_digits(return_X_y=True)
train_images, valid_images, train_labels, valid_labels = train_test_split(
  np.float32(images) / 16, labels, test_size=0.2, random_state=0
)


class Network(nnx.Module):
  def __init__(self, rngs):
    self.hidden = nnx.Linear(64, 128, rngs=rngs)
    self.output = nnx.Linear(128, 10, rngs=rngs)

  def __call__(self, x):
    return self.output(nnx.relu(self.hidden(x)))


def loss(params, batch):
  images, labels = batch
  logits = nnx.merge(graph, params)(images)
  return optax.softmax_cross_entropy_with_integer_labels(logits, labels).mean()


graph = nnx.graphdef(Network(nnx.Rngs(0)))

# %% [markdown]
# ## Three lines for eight workers
#
# The step is that of plain optax. `wrap_step` runs it on each worker's eighth of the
# batch, and `wrap_optimizer` puts a method in the optimizer's place. *Dense* training
# averages the workers' gradients with an all-reduce in float32. `quantized_all_reduce`
# sends them in four bits instead. It is the safest method, because your optimizer still
# sees the mean gradient.

# %%
workers = dsgd.runtime.emulate(8)
steps = 400
adamw = optax.adamw(optax.cosine_decay_schedule(0.01, steps))
tx = workers.wrap_optimizer(
  dsgd.quantized_all_reduce(adamw, axis_name='workers')
)


@jax.jit(static_argnums=0)
@workers.wrap_step
def train_step(tx, params, state, batch):
  updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
  return optax.apply_updates(params, updates), state


# %% [markdown]
# All workers run on one device here. On eight devices, the first line is
# `workers = dsgd.runtime.on_mesh(mesh, 'workers')`.

# %% [markdown]
# ## Is the run healthy?
#
# `diagnostics` reads the method's state. It counts the bytes, and warns if the state is not
# finite. Call it whenever you log.

# %%
params = nnx.state(Network(nnx.Rngs(0)), nnx.Param)
state = tx.init(params)
for chosen in np.random.default_rng(0).integers(
  len(train_labels), size=(200, 256)
):
  batch = (train_images[chosen], train_labels[chosen])
  params, state = train_step(tx, params, state, batch)
for name, value in dsgd.diagnostics(state).items():
  print(f'{name:24} {value:.3g}')

# %% [markdown]
# ## Tune the baseline
#
# For a fair comparison, we first find the best learning rate for dense training.
# `bytes_on_link` counts what the network carries.


# %%
def train(tx, seed):
  """Returns the bytes on a link, and the validation loss, every ten steps."""
  rng = np.random.default_rng(seed)
  params = nnx.state(Network(nnx.Rngs(seed)), nnx.Param)
  state = tx.init(params)
  history = []
  for step in range(1, steps + 1):
    chosen = rng.integers(len(train_labels), size=256)
    batch = (train_images[chosen], train_labels[chosen])
    params, state = train_step(tx, params, state, batch)
    if step % 10 == 0:
      on_link = dsgd.ledger.bytes_on_link(state)[0]
      history.append((on_link, evaluate(params, (valid_images, valid_labels))))
  return np.transpose(history)


def adamw_with(learning_rate):
  return optax.adamw(optax.cosine_decay_schedule(learning_rate, steps))


def dense(optimizer, *, axis_name):
  return optax.chain(dsgd.transforms.mean_over(axis_name), optimizer)


evaluate = jax.jit(loss)
trials = {}
for rate in (0.003, 0.01, 0.03, 0.1):
  tx = workers.wrap_optimizer(dense(adamw_with(rate), axis_name='workers'))
  trials[rate] = train(tx, seed=5)[1, -1]
  print(f'learning rate {rate:<5} validation loss {trials[rate]:.3f}')
adamw = adamw_with(min(trials, key=trials.get))

# %% [markdown]
# ## Three steps to fewer bytes
#
# To change the method, change one name. Take the next step only if the network is still
# your bottleneck.
#
# 1. `quantized_all_reduce` sends each worker's gradient in four bits per entry.
# 2. `error_feedback` runs your optimizer on each worker, and sends its update in one bit.
# 3. `local_steps` sends the same, but only once in eight steps.
#
# All keep the learning rate of dense training, and train with five new seeds.

# %%
methods = (
  dense,
  dsgd.quantized_all_reduce,
  dsgd.error_feedback,
  dsgd.local_steps,
)
results = {}
for method in methods:
  tx = workers.wrap_optimizer(method(adamw, axis_name='workers'))
  runs = np.stack([train(tx, seed) for seed in range(5)])
  results[method.__name__] = (runs[:, 0], runs[:, 1])

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(axes, results, along='bytes', measure='validation loss')
axes.set_xlabel('bytes on a link, per worker')
axes.set_title('The same steps, with a fraction of the link bytes')
plt.show()
for name, (on_link, losses) in results.items():
  final = dsgd.plots.plus_minus(losses[:, -1])
  print(
    f'{name:20} validation loss {final}, {on_link[0, -1] / 1e6:6.3f} MB on a link'
  )

# %% [markdown]
# The lines are means of five seeds, and the error bars reach from the lowest to the
# highest. All methods take the same number of steps, so a line that is further to
# the left sends less. The three methods send about 8, 25 and 160 times fewer bytes than
# dense training, and their final losses differ from its loss by no more than the seeds do.
#
# ## Rare words
#
# That task was easy. A language model is harder, since a worker meets most words only rarely. A
# method could match the loss, and still forget these words. So we train a model that predicts
# each word of Python's manual from the two before it, with eight examples per worker.

# %%
words = re.findall(r'[a-z]+', ' '.join(topics.topics.values()).lower())
ranked = [word for word, _ in collections.Counter(words).most_common()]
ranks = {word: rank for rank, word in enumerate(ranked)}
vocabulary, frequent = 1024, 128
ids = np.array([ranks[word] for word in words if ranks[word] < vocabulary])
windows = np.lib.stride_tricks.sliding_window_view(ids, 3)
windows = np.random.default_rng(0).permutation(windows)
held_out, windows = windows[:4096], windows[4096:]
word_steps = 1024


def scores(params, batch):
  hidden = params['table'][batch[:, :2]].reshape(len(batch), -1)
  return hidden @ params['kernel'] + params['bias']


def word_losses(params, batch):
  return optax.softmax_cross_entropy_with_integer_labels(
    scores(params, batch), batch[:, 2]
  )


@jax.jit(static_argnums=0)
def train_words(tx, key):
  """Returns the held-out loss, that of rare words, and their predicted over their true rate."""

  @workers.wrap_step
  def step(params, state, batch):
    grads = jax.grad(lambda x: word_losses(x, batch).mean())(params)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  model_key, batch_key = jax.random.split(key)
  params = {
    'table': 0.1 * jax.random.normal(model_key, (vocabulary, 16)),
    'kernel': jax.numpy.zeros((32, vocabulary)),
    'bias': jax.numpy.zeros(vocabulary),
  }
  batches = jax.random.choice(batch_key, windows, (word_steps, 64))
  (params, _), _ = jax.lax.scan(
    lambda carry, batch: (step(*carry, batch), None),
    (params, tx.init(params)),
    batches,
  )
  predicted = jax.nn.softmax(scores(params, held_out))[:, frequent:].sum()
  losses, is_rare = word_losses(params, held_out), held_out[:, 2] >= frequent
  return losses.mean(), losses.mean(where=is_rare), predicted / is_rare.sum()


adamw = optax.adamw(optax.cosine_decay_schedule(0.01, word_steps), b2=0.95)
print(
  f'{"":20}',
  *(f'{x:>18}' for x in ('loss', 'loss of rare words', 'their rate')),
)
for method in methods:
  tx = workers.wrap_optimizer(method(adamw, axis_name='workers'))
  runs = [train_words(tx, jax.random.key(seed)) for seed in range(3)]
  cells = map(dsgd.plots.plus_minus, np.transpose(runs))
  print(f'{method.__name__:20}', *(f'{x:>18}' for x in cells))

# %% [markdown]
# All methods predict the rare words as often as they occur, since the workers share what Adam knows
# of each word. `quantized_all_reduce` also matches the loss of dense training. The two methods that
# compress updates end higher, so here they need more steps. Notebooks 2 and 4 show how they work.

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 3. Sign momentum
#
# Error feedback keeps a residual, which is as large as the model. A *majority vote*
# also sends one bit per entry, but needs no residual. This notebook checks the vote
# against NumPy and against theory, and then shows when it wins and where it fails.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np
import optax
from scipy import stats
from sklearn.datasets import load_digits

import jax_dsgd as dsgd

rng = np.random.default_rng(0)
axis = {'axis_name': 'workers'}

# %% [markdown]
# ## What the vote does
#
# Each worker `w` keeps a momentum `m_w` of its gradients `g_w`, and sends its signs.
# Every entry of the model then takes a step of length `lr` in the majority's direction:
#
#     m_w <- b m_w + (1 - b) g_w;   x <- x - lr sign(sum_w sign(m_w))
#
# This is *Signum* (Bernstein et al., arXiv 1810.05291). We give the same random gradients
# to the library and to this recurrence in NumPy.


# %%
def signum_updates(gradients, momentum):
  """Returns the updates [steps, entries] for gradients [workers, steps, entries]."""
  tx = dsgd.algorithms.signum(1.0, momentum=momentum, **axis)

  def run_worker(gradients):
    def step(state, gradient):
      updates, state = tx.update(gradient, state)
      return state, updates

    return jax.lax.scan(step, tx.init(gradients[0]), gradients)[1]

  return dsgd.runtime.emulate(len(gradients)).spmd(run_worker)(gradients)[0]


gradients = rng.standard_normal((5, 50, 100), np.float32)
m = np.zeros((5, 100))
differences = 0
for step, updates in enumerate(signum_updates(gradients, momentum=0.9)):
  m = 0.9 * m + 0.1 * gradients[:, step]
  differences += np.sum(updates != -np.sign(np.sign(m).sum(0)))
print(f'{differences} of {gradients[0].size:,} entries differ from NumPy')

# %% [markdown]
# ## How often is the majority right?
#
# Let the true gradient be 0.2, with Gaussian noise of standard deviation 1. Momentum
# multiplies the noise by `sqrt((1 - b) / (1 + b))`, which gives the probability
# that one worker's sign is wrong. The number of wrong workers is then binomial.

# %%
counts = np.array([1, 3, 7, 15])
gradients = 0.2 + rng.standard_normal((15, 200, 2000), np.float32)

figure, axes = plt.subplots(figsize=(7.5, 3.8), layout='constrained')
for momentum in (0.0, 0.5, 0.9):
  noise = np.sqrt((1 - momentum) / (1 + momentum))
  theory = stats.binom.sf(counts // 2, counts, stats.norm.cdf(-0.2 / noise))
  # The first 50 steps fill the momentum. A positive update goes uphill.
  measured = [
    np.mean(signum_updates(gradients[:count], momentum)[50:] > 0)
    for count in counts
  ]
  (line,) = axes.semilogy(counts, theory, label=f'momentum {momentum}')
  axes.plot(counts, measured, 'o', color=line.get_color())
axes.set(xlabel='workers', ylabel='fraction of wrong votes', xticks=counts)
axes.set_title('Theory (lines) and the library (dots)')
axes.legend(frameon=False)
plt.show()

# %% [markdown]
# More workers help only slowly while each of them is nearly guessing. Momentum makes each
# worker more reliable, and the majority multiplies that advantage. This is why the vote
# needs an optimizer with momentum.
#
# ## The vote around your optimizer
#
# `dsgd.sign_momentum` votes on the signs of your optimizer's updates, and scales the result
# so that you can keep your learning rate. Eight workers now train a linear classifier of
# digits in three situations:
#
# * **IID data** (independent and identically distributed): all workers draw from the same examples.
# * **A Byzantine worker:** one worker is faulty, and its gradient is multiplied by -10.
# * **Non-IID data:** the examples are sorted by label, so each worker sees only a few digits.

# %%
images, labels = load_digits(return_X_y=True)
images, labels = jnp.float32(images / 16), jnp.asarray(labels)
workers = dsgd.runtime.emulate(8)
steps = 300
start = jnp.zeros((64, 10))

draws = rng.integers(1792, size=(3, 8, steps, 16))  # [seeds, workers, ...]
shards = np.argsort(labels)[:1792].reshape(8, 224)
by_label = shards[np.arange(8)[:, None, None], draws % 224]
situations = {  # the examples of each worker, and the factor of its gradient
  'IID data': (draws, np.ones(8)),
  'a Byzantine worker': (draws, np.array([-10.0] + 7 * [1.0])),
  'non-IID data': (by_label, np.ones(8)),
}


def loss(params, batch):
  logits = images[batch] @ params
  losses = optax.softmax_cross_entropy_with_integer_labels(
    logits, labels[batch]
  )
  return losses.mean() + 1e-4 * jnp.sum(params**2)


@jax.jit(static_argnums=0)
def train(method, learning_rate, batches, factors):
  """Returns the final loss on all examples, and the workers' states."""
  schedule = optax.linear_schedule(1.0, 0.0, steps)
  tx = method(optax.adam(lambda step: learning_rate * schedule(step)))

  def train_worker(batches, factor):
    def step(carry, batch):
      params, state = carry
      gradient = factor * jax.grad(loss)(params, batch)
      updates, state = tx.update(gradient, state, params)
      return (params + updates, state), None

    return jax.lax.scan(step, (start, tx.init(start)), batches)[0]

  params, states = workers.spmd(train_worker)(batches, factors)
  return loss(params[0], jnp.arange(len(labels))), states


# %% [markdown]
# The baselines are dense training, dense training in which each worker first clips its
# gradient, and `error_feedback` with and without its correction for non-IID data.
# Every method runs with the same range of learning rates
# and three seeds, and the table gives its best mean loss.

# %%
mean = dsgd.transforms.mean_over('workers')
clip = optax.clip_by_global_norm(1.0)
methods = {
  'dense': lambda adam: optax.chain(mean, adam),
  'dense, clipped': lambda adam: optax.chain(clip, mean, adam),
  'error_feedback': lambda adam: dsgd.error_feedback(adam, **axis),
  'with non_iid=False': lambda adam: dsgd.error_feedback(
    adam, non_iid=False, **axis
  ),
  'sign_momentum': lambda adam: dsgd.sign_momentum(adam, **axis),
}
rates = np.geomspace(0.001, 1, 7)

figure, panels = plt.subplots(
  1, 3, figsize=(11, 3.8), sharey=True, layout='constrained'
)
print(' ' * 19, *(f'{name:>17}' for name in methods))
for axes, (title, (seeds, factors)) in zip(
  panels, situations.items(), strict=True
):
  curves = {}
  for name, method in methods.items():
    losses = [[train(method, r, x, factors)[0] for r in rates] for x in seeds]
    curves[name] = (rates, np.array(losses))
  print(
    f'{title:19}', *(f'{y.mean(0).min():17.3f}' for _, y in curves.values())
  )
  axes.set(xscale='log', title=title)
  dsgd.plots.curves(axes, curves, along='learning rate', labels=False)
  axes.set_ylim(0.1, 5)
panels[0].legend(frameon=False)
plt.show()

# %% [markdown]
# **On IID data**, the vote ends slightly above dense training, with the same best learning rate.
#
# **The vote wins against a Byzantine worker**, which has only one of eight votes, however large
# its gradient is. Dense training fails, and clipping repairs most of the damage. With
# `non_iid=False`, `error_feedback` does as well as the vote, because each worker's Adam normalizes
# its update. By default, it takes the faulty worker's gradient for that of other data.
# This worker still follows the protocol. One that forges its messages
# could change the scale of `sign_momentum`, which is a mean over all workers.
#
# **The vote fails on non-IID data**, for the same reason: it overrules a minority. The few workers
# that see a digit are outvoted by those that do not, and the loss stays several times as
# high at any learning rate. `error_feedback` corrects such data by default,
# although it ends above dense training.
#
# ## What it saves
#
# The classifier is too small to show the savings, so we take one step with a million parameters.
# The optimizer's state is counted in copies of the model, of which Adam's moments are two.

# %%
params = workers.replicate(jnp.ones((1000, 1000)))
for name in ('dense', 'error_feedback', 'sign_momentum'):
  tx = methods[name](optax.adam(0.001))
  states = workers.spmd(tx.init)(params)
  _, states = workers.spmd(tx.update)(params, states, params)
  kilobytes = dsgd.ledger.bytes_on_link(states)[0] / 1e3
  copies = sum(x.nbytes for x in jax.tree.leaves(states)) / params.nbytes
  print(f'{name:15} {kilobytes:5.0f} kB on a link, {copies:.1f} copies')

# %% [markdown]
# The vote needs no more state than dense training, while error feedback needs two more copies.
# It sends more than error feedback, because its result takes two bits per entry to allow for
# ties. So take `sign_momentum` if memory is tight and the workers' data are alike.

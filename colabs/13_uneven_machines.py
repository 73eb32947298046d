# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 13. Heterogeneous machines
#
# One of eight machines is four times slower than the others. Should the others
# wait for it?
#
# This notebook simulates who waits for whom, and shows what that means for the
# training loss. All seconds here are simulated: you need no slow machine.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt
import numpy as np

import jax_dsgd as dsgd
from jax_dsgd import clusters, planning, servers, simulation

# %% [markdown]
# ## The machines
#
# A *cluster* describes how long each machine needs for a step. Here it is about
# one second, and about four seconds on the last machine.

# %%
num_workers = 8
cluster = clusters.with_stragglers(
  num_workers,
  fraction=1 / num_workers,
  factor=4.0,
  law=clusters.log_normal(1.0, 0.2),
)

# %% [markdown]
# ## The policies
#
# A *policy* says who waits for whom. In the first three, machines send their
# gradients to a server.
#
# * **BSP**: every machine waits for all others.
# * **PSP**: every machine waits for one other, chosen at random.
# * **ASP**: nobody waits.
# * **Partial all-reduce**: there is no server. Three machines that are ready
#   average their models.
#
# A simulation returns a *trace*: the list of who did what, and when.

# %%
seconds = 60.0
traces = {
  'BSP': simulation.simulate_events(cluster, simulation.bsp(), until=seconds),
  'PSP': simulation.simulate_events(cluster, simulation.psp(1), until=seconds),
  'ASP': simulation.simulate_events(cluster, simulation.asp(), until=seconds),
  'partial all-reduce': simulation.simulate_rounds(
    cluster, simulation.group_generator(3, threshold=2), until=seconds
  ),
}

# %% [markdown]
# ## Who works, and who waits?
#
# Each bar is one gradient. Each gap is time lost by waiting. The slow machine is
# at the bottom.


# %%
def gradients_of(trace):
  """Returns the machine, the start and the end of every gradient of a trace."""
  if isinstance(trace, simulation.EventTrace):
    pushes = trace.pushes
    return trace.worker[pushes], trace.started[pushes], trace.seconds[pushes]
  _, machines = np.nonzero(trace.active)
  return machines, trace.started[trace.active], trace.finished[trace.active]


styles = dsgd.plots.styles(traces)
figure, panels = plt.subplots(
  2, 2, figsize=(11, 5), sharex=True, sharey=True, layout='constrained'
)
for axes, (name, trace) in zip(panels.flat, traces.items(), strict=True):
  machines, start, end = gradients_of(trace)
  color = styles[name]['color']
  axes.barh(machines, end - start, left=start, color=color, edgecolor='white')
  axes.set(
    title=f'{name}: {len(machines)} gradients per minute',
    xlim=(0, 16),
    yticks=[],
  )
  axes.spines[['top', 'right', 'left']].set_visible(False)
panels[0, 0].invert_yaxis()
for axes in panels[1]:
  axes.set_xlabel('simulated seconds')
plt.show()

# %% [markdown]
# ## A problem to train on
#
# We use linear regression. Each machine has its own examples, and takes random
# batches of eight. There are five such problems, one per seed. The parameters
# have one row for each, so all are trained at once.
#
# A gradient function for traces gets a second argument, `work`. It says whose
# data to use (`work.shard`), and how many steps were done on them before
# (`work.count`).

# %%
dimension = 20
rng = np.random.default_rng(0)
shape = (5, num_workers, 256, dimension)  # five seeds, and 256 examples each
inputs = np.float32(rng.normal(size=shape) * np.geomspace(0.3, 1.5, dimension))
weights = rng.choice([-1, 1], size=(5, dimension))
targets = np.einsum('swnd,sd->swn', inputs, weights)
targets = np.float32(targets + 0.5 * rng.normal(size=targets.shape))


def mean_loss(params, inputs, targets):
  return jnp.mean((inputs @ params - targets) ** 2) / 2


def loss_above_best(params):
  return jax.vmap(mean_loss)(params, inputs, targets) - best


solutions = [
  np.linalg.lstsq(x.reshape(-1, dimension), y.ravel())[0]
  for x, y in zip(inputs, targets, strict=True)
]
best = jax.vmap(mean_loss)(np.stack(solutions), inputs, targets)


def gradient(params, work):
  """Returns the gradients of all seeds, [seeds, dimension]."""
  key = jax.random.fold_in(jax.random.key(1), work.shard)
  key = jax.random.fold_in(key, work.count)
  batch = jax.random.randint(key, (8,), 0, 256)
  x = jnp.asarray(inputs)[:, work.shard, batch]
  y = jnp.asarray(targets)[:, work.shard, batch]
  return jax.vmap(jax.grad(mean_loss))(params, x, y)


# %% [markdown]
# ## The loss over time
#
# A *replay* trains along a trace. Every gradient is computed at exactly the
# parameters that its machine had at that time, even if they were stale. Each policy
# gets its best learning rate from the same range.


# %%
def replay(trace, rate):
  """Returns the losses after each event or round of a trace, [seeds, events]."""
  start = jnp.zeros((5, dimension))
  if isinstance(trace, simulation.EventTrace):
    # One push has an eighth of the rate, since eight machines push.
    method = servers.async_sgd(rate / num_workers)
    return simulation.replay_events(
      trace, method, gradient, start, record=loss_above_best
    ).history.T
  method = dsgd.algorithms.prague_sgd(rate, axis_name='workers')
  workers = dsgd.runtime.emulate(num_workers)
  _, _, losses = simulation.replay_rounds(
    trace, method, gradient, start, workers, record=loss_above_best
  )
  return losses.mean(0).T  # the models of the machines differ


results = {}
for name, trace in traces.items():
  trials = {rate: replay(trace, rate) for rate in (0.1, 0.2, 0.4, 0.8, 1.6)}
  finals = [losses[:, -1].mean() for losses in trials.values()]
  rate = list(trials)[np.nanargmin(finals)]
  results[name] = (trace.seconds, trials[rate])
  final = dsgd.plots.plus_minus(trials[rate][:, -1])
  print(f'{name:19} learning rate {rate}, loss above the best {final}')

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
dsgd.plots.curves(
  axes, results, along='simulated seconds', measure='loss above the best'
)
plt.show()

# %% [markdown]
# PSP and ASP end lowest, so here it is best to wait little or not at all. But they need a
# smaller learning rate than BSP, and the next two sections show why.

# %% [markdown]
# ## Stale gradients
#
# Without waiting, gradients are stale when they arrive: the server has changed the
# parameters in the meantime. The *age* of a gradient counts these updates. With
# BSP it is not 0, because the server applies the eight gradients of a round one
# after another, and that of the slow machine last.

# %%
for name in ('BSP', 'PSP', 'ASP'):
  trace = traces[name]
  ages = trace.staleness[trace.pushes]
  slow = trace.worker[trace.pushes] == num_workers - 1
  print(
    f'{name}: mean age {ages[~slow].mean():4.1f}, '
    f'of the slow machine {ages[slow].mean():4.1f}'
  )

# %% [markdown]
# ## Stale gradients need small steps
#
# Stale gradients do harm if the learning rate is large. To see this, take four
# equal machines that never wait. They take turns, so every gradient is three
# updates old.
#
# We minimize `x^2 / 2`, and measure by which factor the error shrinks per
# update. Theory predicts this factor for every learning rate.

# %%
machines = 4
age = machines - 1
trace = simulation.simulate_events(
  clusters.uniform(machines), simulation.asp(), events=800
)
limit = planning.stability_threshold(age)
best_rate, _ = planning.best_step(age)


def measured_factor(rate):
  """Returns the factor by which the error shrinks per update, from a fit to a replay."""
  method = servers.async_sgd(float(rate))
  result = simulation.replay_events(
    trace, method, lambda x, work: x, jnp.ones(()), record=lambda x: x
  )
  errors = np.abs(np.asarray(result.history, np.float64))
  # The error oscillates, so we take its largest value in every 20 updates.
  peaks = np.maximum.reduceat(errors, np.arange(0, 800, 20))
  usable = np.flatnonzero((peaks > 1e-30) & (peaks < 1e30))[2:]
  slope, _ = np.polyfit(20 * usable, np.log(peaks[usable]), 1)
  return np.exp(slope)


# %%
rates = np.linspace(0.005, 0.56, 200)
ages = np.eye(machines)[age]  # the distribution of ages: all are equal
measured_rates = [*np.linspace(0.02, 0.55, 12), best_rate]

figure, axes = plt.subplots(figsize=(7.5, 3.8), layout='constrained')
theory = [planning.contraction(rate, ages) for rate in rates]
measured = [measured_factor(rate) for rate in measured_rates]
axes.plot(rates, theory, label='theory')
axes.plot(measured_rates, measured, 'o', label='replay')
axes.axhline(1, color='0.4', linestyle=':')
axes.axvspan(limit, 0.57, color='#D55E00', alpha=0.15)
axes.text(limit + 0.01, 0.8, 'diverges')
axes.set(
  title=f'Best with a learning rate of {best_rate:.2f}',
  xlabel='learning rate',
  ylabel='factor per update',
  xlim=(0, 0.57),
)
axes.spines[['top', 'right']].set_visible(False)
axes.legend(frameon=False, loc='upper center')
plt.show()

# %% [markdown]
# Speed is not the only question. If the machines have different data, the fast
# ones pull the model toward their own.

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 15. Lose a site
#
# Rented machines disappear. This notebook runs one training script in two
# processes, which stand for two distant *sites*. It kills one of them, and
# starts it again. The script has no code for either event.

# %%
import os
import pathlib
import secrets
import subprocess
import sys
import tempfile
import time

import matplotlib.pyplot as plt
import numpy as np

# %% [markdown]
# ## The script
#
# It is an ordinary loop with the two wrappers. `across_sites` makes the process
# one of two sites, and `workers.steps` tells it at which step the run is.

# %%
script = """
import sys, time
import jax, numpy as np, optax
import jax_dsgd as dsgd

site = int(sys.argv[1])
workers = dsgd.runtime.across_sites('127.0.0.1:10001', site=site, count=2)
adam = optax.adam(optax.cosine_decay_schedule(0.01, 300))
tx = workers.wrap_optimizer(dsgd.quantized_all_reduce(adam, axis_name='workers'))

@workers.wrap_step
def step(params, state, batch):
  loss, grads = jax.value_and_grad(lambda w: ((batch @ w - batch) ** 2).mean())(params)
  updates, state = tx.update(grads, state, params)
  return optax.apply_updates(params, updates), state, loss

params = jax.numpy.zeros((32, 32))
state = tx.init(params)
for i in workers.steps(300):
  batch = np.random.default_rng(i).normal(size=(64, 32))
  params, state, loss = step(params, state, batch)
  print(i, loss, flush=True)
  time.sleep(0.2)  # so that the run outlasts the start of a process
"""
folder = pathlib.Path(tempfile.mkdtemp())
(folder / 'train.py').write_text(script)
variables = {'RAY_AUTH_TOKEN': secrets.token_hex(), 'JAX_PLATFORMS': 'cpu'}


def start(name, *words):
  """Runs Python, and writes what it prints to two files."""
  return subprocess.Popen(
    [sys.executable, *words],
    cwd=folder,
    env=os.environ | variables,
    stdout=(folder / name).open('w'),
    stderr=(folder / f'{name}.log').open('w'),
  )


def losses(name):
  """Returns the steps and the losses that a process has printed, [steps, 2]."""
  lines = (folder / name).read_text().split('\n')[:-1]
  return np.array([line.split() for line in lines], float)


# %% [markdown]
# ## Start, kill and return
#
# The *head* keeps the checkpoints, and passes on the sites' messages. It drops a
# site that is silent for ten seconds. After 30 steps, we kill site 1 without
# warning, and run the same command again.

# %%
flags = 'head', '--workdir=run', '--timeout=10'
head = start('head', '-m', 'jax_dsgd.trainer', *flags)
survivor = start('site 0', 'train.py', '0')
victim = start('site 1', 'train.py', '1')
while len(losses('site 1')) < 30 and victim.poll() is None:
  time.sleep(0.1)
victim.kill()
while len(losses('site 0')) < 50 and survivor.poll() is None:
  time.sleep(0.1)
successor = start('site 1, again', 'train.py', '1')
print('Exit status:', [x.wait() for x in (survivor, successor, head)])
print((folder / 'head.log').read_text())

# %% [markdown]
# ## What the sites saw
#
# While site 1 was gone, site 0 computed both halves of each batch, so its curve
# has no gap. The first call of the new process returned the results of site 0,
# and its loop continued from there.

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
axes.semilogy(*losses('site 0').T, color='black', linewidth=1, label='site 0')
for name in ('site 1', 'site 1, again'):
  axes.semilogy(*losses(name)[1:].T, linewidth=7, alpha=0.4, label=name)
axes.set(xlabel='step', ylabel='loss')
axes.spines[['top', 'right']].set_visible(False)
axes.legend(frameon=False)
plt.show()

# %% [markdown]
# On real machines, each site opens an SSH tunnel to the head, and nothing else
# changes. The manual's page "Train across sites" has the commands.

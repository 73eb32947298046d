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
# Describe your model, machines and network. `plan_method` predicts how long each
# method needs to reach the loss of dense training, and builds the best one.
#
# All times here are predictions. They rest on numbers of steps that were measured
# on small models, and leave out the arithmetic of compression.
#
# **The planner ranks by speed alone.** Start with `quantized_all_reduce`, which is the safest
# method, and use the predictions to see what `error_feedback` and `local_steps` would add.

# %%
import functools

import matplotlib.pyplot as plt
import numpy as np
import optax

import jax_dsgd as dsgd

# %% [markdown]
# ## Your answers
#
# Change these numbers, and run all cells again.

# %%
gigabits = 10.0  # per second, of one worker's link
plan_for = functools.partial(
  dsgd.planning.plan_method,
  1e9,  # the number of parameters, or their tree
  workers=8,
  step_seconds=0.6,  # of computation
  steps=20_000,  # of dense training
  round_trip=0.001,  # in seconds, as ping reports it
  non_iid=False,  # whether the workers' data differ
  overlap=2 / 3,  # the share of a step that can hide a dense all-reduce
)

# %% [markdown]
# ## The answer
#
# The fastest method comes first. Among those within 3 % of it, the planner
# chooses the one that is nearest to dense training.

# %%
plan = plan_for(bandwidth=gigabits * 1e9 / 8)
print(plan)

# %% [markdown]
# ## On other networks
#
# On slow links the bytes decide. On fast ones, dense training hides its all-reduce
# behind the backward pass, and wins because it needs the fewest steps.

# %%
speeds = np.geomspace(0.1, 1000, 41)
plans = [plan_for(bandwidth=speed * 1e9 / 8) for speed in speeds]
hours = [{x.name: x.seconds / 3600 for x in each.methods} for each in plans]
names = ['dense, bfloat16', *(x for x in hours[0] if ',' not in x)]

figure, axes = plt.subplots(figsize=(8, 4.5), layout='constrained')
for name, style in dsgd.plots.styles(names).items():
  axes.loglog(
    speeds, [x[name] for x in hours], color=style['color'], label=name
  )
axes.axvline(gigabits, color='0.4', linestyle=':', label='your network')
axes.set(xlabel='link speed in Gbit/s', ylabel='predicted hours of training')
axes.xaxis.set_major_formatter('{x:g}')
axes.yaxis.set_major_formatter('{x:g}')
axes.legend()
plt.show()

previous = None
for speed, each in zip(speeds, plans, strict=True):
  if each.best.name != previous:
    print(f'from {speed:5.1f} Gbit/s on: {each.best.name}')
  previous = each.best.name

# %% [markdown]
# ## Use it
#
# A method may need more steps than dense training, so stretch your schedule.
# Notebook 1 trains with such a transform. The planner assumes equal machines;
# notebook 13 shows what helps against stragglers.

# %%
schedule = optax.cosine_decay_schedule(3e-4, plan.best.steps)
tx = plan.build(optax.adamw(schedule), axis_name='workers')
print(f'{plan.best.name}, for {plan.best.steps:,} steps')

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 9. Plan a cluster
#
# Your model does not fit into one GPU, or your links are slow. Who computes what,
# and who sends to whom?
#
# Describe your machines, and *planners* answer that before you train. Seconds are
# predicted from the speeds that you state: you need no cluster.

# %%
import jax
import jax.numpy as jnp
import matplotlib.pyplot as plt

import jax_dsgd as dsgd
from jax_dsgd import clusters, planning

jax.config.update('jax_num_cpu_devices', 4)

# %% [markdown]
# ## The cluster
#
# Four machines have four GPUs each. Inside a machine, links are 16 times
# faster than between two machines.

# %%
machines = 4
gpus = 4
cluster = planning.Hierarchy(
  (machines, gpus),
  latency=(1e-5, 2e-6),  # seconds per message: between machines, and inside
  bandwidth=(1.25e10, 2e11),  # bytes per second
  memory=24e9,  # bytes per GPU
)
flops = 1e14  # operations per second of a GPU

# %% [markdown]
# ## Cut a model
#
# A transformer has 24 blocks like this one. With gradients and moments, they need
# more memory than a GPU has.

# %%
width = 4096
heads = 32
num_blocks = 24


def shape(*sizes):
  return jax.ShapeDtypeStruct(sizes, jnp.float32)


params = {
  'qkv': shape(width, 3, heads, width // heads),
  'out': shape(heads, width // heads, width),
  'up': shape(width, 4 * width),
  'down': shape(4 * width, width),
}
batch = shape(4, 512, width)  # 4 sequences of 512 tokens


def loss_fn(params, x):
  qkv = jnp.einsum('btw,wchd->cbthd', x, params['qkv'])
  scores = jnp.einsum('bqhd,bkhd->bhqk', qkv[0], qkv[1])
  weights = jax.nn.softmax(scores)
  x += jnp.einsum('bhqk,bkhd,hdw->bqw', weights, qkv[2], params['out'])
  x += jax.nn.relu(x @ params['up']) @ params['down']
  return jnp.mean(x**2)


block_bytes = sum(4 * x.size for x in jax.tree.leaves(params))
devices = cluster.fewest_devices(num_blocks * block_bytes)
print(f'{num_blocks * block_bytes / 1e9:.0f} GB of parameters: {devices} GPUs')

# %% [markdown]
# So four GPUs share each block. Which GPU has which part of each parameter?

# %%
mesh = dsgd.runtime.make_mesh(devices=jax.devices('cpu'), model=gpus)
plan = planning.plan_shardings(
  loss_fn,
  params,
  batch,
  mesh=mesh,
  flops=flops,
  bandwidth=cluster.bandwidth[1],
  latency=cluster.latency[1],
)
for name, spec in plan.specs[0].items():
  print(f'{name:4} {params[name].shape!s:19} {spec}')

# %% [markdown]
# Attention is split by heads. In the dense layers, `up` is split by columns, and
# `down` by rows. That is how Megatron-LM does it, but nobody told the planner.
#
# The plan also says what the GPUs send. Is that true? We compile the step for
# four virtual devices, and look.

# %%
shardings = jax.tree.map(lambda spec: jax.NamedSharding(mesh, spec), plan.specs)
step = jax.jit(
  jax.value_and_grad(plan.function),
  in_shardings=shardings,
  out_shardings=(None, shardings[0]),
)
text = step.lower(params, batch).compile().as_text()
planned = sum(x.nbytes for x in plan.collectives)
compiled = sum(x.nbytes for x in dsgd.ledger.collectives(text))
print(f'planned:  {planned:,} bytes per GPU')
print(f'compiled: {compiled:,} bytes per GPU')

# %% [markdown]
# ## Place it
#
# Four GPUs share a copy of the model. So there are four copies, which average
# their gradients. Which four GPUs should have a copy? `plan_mesh` compares all
# ways.
#
# A step adds up the gradients of eight batches, and averages them once.

# %%
axes = {'data': machines, 'model': gpus}
nbytes = {
  'data': num_blocks * block_bytes / gpus,  # the gradients of a GPU
  'model': 8 * num_blocks * planned,
}
best = planning.plan_mesh(cluster, axes, nbytes)


def seconds_of(placement):
  """Returns the seconds of all sums of a step."""
  return sum(
    planning.plan_program(size, cluster, group=placement.group(axis)).seconds
    for axis, size in nbytes.items()
  )


worst = max(planning.enumerate_placements(axes, cluster.sizes), key=seconds_of)

colors = ['#0072B2', '#D55E00', '#009E73', '#E69F00']
figure, panels = plt.subplots(1, 2, figsize=(8, 3.4), layout='constrained')
for panel, name, placement in (
  (panels[0], 'best', best.placement),
  (panels[1], 'worst', worst),
):
  copies = placement.devices().reshape(machines, gpus)
  for members, color in zip(copies, colors, strict=True):
    panel.scatter(
      members % gpus, members // gpus, s=900, marker='s', color=color
    )
  panel.set(
    title=f'{name}: {seconds_of(placement):.1f} s to communicate',
    xlim=(-0.5, gpus - 0.5),
    ylim=(machines - 0.5, -0.5),
    xticks=[],
    yticks=range(machines),
    yticklabels=[f'machine {i}' for i in range(machines)],
  )
  panel.spines[:].set_visible(False)
  panel.tick_params(length=0)
plt.show()

# %% [markdown]
# Each square is a GPU, and each color a copy of the model. Keep a copy inside
# one machine: its GPUs exchange results in every layer.
#
# `dsgd.runtime.make_placed_mesh(best.placement)` makes the mesh on your cluster.

# %% [markdown]
# ## Average the gradients
#
# A smaller model fits into every GPU. Then all 16 average its gradients. In the
# usual ring, all data pass all machines. A planned *program* first sums inside
# each machine. Then each GPU sends only a quarter to other machines.

# %%
gradients = 4e8  # bytes: 100 million parameters
ring = cluster.seconds('all-reduce', gradients, algorithm='ring')
program, seconds = planning.plan_program(gradients, cluster)
print(program)

figure, panel = plt.subplots(figsize=(8, 2), layout='constrained')
panel.barh('ring', 1e3 * ring, color='#D55E00')
start = 0.0
for step, pieces in zip(program.instructions, program.pieces, strict=True):
  group = [
    size if level in step.levels else 1
    for level, size in enumerate(cluster.sizes)
  ]
  took = cluster.seconds(
    step.collective, gradients * pieces / program.workers, group
  )
  color = '#D55E00' if 0 in step.levels else '#56B4E9'
  panel.barh('plan', 1e3 * took, left=1e3 * start, color=color, edgecolor='w')
  start += took
panel.set(xlabel='milliseconds', title=f'{ring / seconds:.1f} times faster')
panel.spines[['top', 'right', 'left']].set_visible(False)
panel.invert_yaxis()
plt.show()

# %% [markdown]
# Orange is between machines, and blue inside. Any mean over workers takes
# such a program: `dsgd.transforms.mean_over(axis_name, program=program)`.

# %% [markdown]
# ## Machines of several kinds
#
# Now you have two fast GPUs and four slower ones. In a *pipeline*, each machine
# computes some layers, and hands its result to the next. A step is cut into
# micro-batches, so that all machines have work.
#
# With equal shares, the fast ones would wait. `plan_pipelines` gives them more. It
# may also make several pipelines, which average their gradients.

# %%
mixed = clusters.gpu_rack(
  {'h100': 2, 'a100': 4},
  seconds=0.01,  # of an h100 for one layer and one micro-batch
)
pipelines = planning.plan_pipelines(
  mixed, layers=24, micro_batches=32, parameter_bytes=2e8
)
for pipeline in pipelines.pipelines:
  print(f'{pipeline.micro_batches} micro-batches:')
  for stage in pipeline.stages:
    print(f'  machine {stage.machines[0]}: {len(stage.layers)} layers')

# %%
figure, panel = plt.subplots(figsize=(10, 3.4), layout='constrained')
dsgd.plots.pipelines(panel, pipelines)
panel.axvline(pipelines.symmetric_seconds, color='0.4', linestyle=':')
plt.show()

# %% [markdown]
# Both pipelines end at the same time. The dotted line is the best plan with equal
# shares.

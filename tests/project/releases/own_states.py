"""A user's program that stores the state of a method with its own code.

No migration reaches such files, so a new field in a state needs a public call that adds it.
`own_states.tar.xz` is of this program, so its numbers must not change.
"""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd

SAVED = 11  # The step of the files, in the middle of a round
MORE = 13  # The steps after it, up to the end of a round
OPTIMIZERS = {
  'adamw': optax.adamw(optax.linear_schedule(0.03, 0.01, 30)),
  'muon': optax.contrib.muon(0.05, weight_decay=0.01),
}
OTHER_OPTIMIZERS = {
  'sgd': optax.sgd(0.03, momentum=0.9),
  'clipped': optax.chain(optax.clip_by_global_norm(1.0), OPTIMIZERS['adamw']),
}
OPTIONS = {
  'non_iid': True,
  'delay': 1,
  'state_dtype': 'bfloat16',
  'compressor': dsgd.compressors.scaled_blocks(2),
  'topology': dsgd.topologies.complete,
  'outer': optax.sgd(0.7, momentum=0.9, nesterov=True),
}
BITS = {f'{x}_bits': {'bits': x} for x in (8, 16, 32)}
SETTINGS = BITS | {'iid': {'non_iid': False}}
VARIANTS = (
  'compression',
  'compression+non_iid',
  'error_feedback',
  'error_feedback+non_iid',
  'error_feedback+delay',
  'error_feedback+non_iid+delay',
  'sign_momentum',
  'sign_momentum+delay',
  'gossip',
  'gossip+non_iid',
  'local_steps',
  'local_steps+non_iid',
)
# By name, the mesh under `wrap_optimizer`. The program 'vmap' has none.
MESHES = {'wrapped': {'workers': 4}, 'fsdp': {'workers': 4, 'fsdp': 2}}
MESHES['flat'] = MESHES['wrapped']
CASES = [
  *map('-'.join, itertools.product(VARIANTS, OPTIMIZERS, ('vmap', 'wrapped'))),
  *(f'{x}-adamw-fsdp' for x in VARIANTS if '+' not in x),
]
# With the arguments that e5a10ce7 added
LATER_VARIANTS = (
  'compression+state_dtype',
  'compression+compressor',
  'error_feedback+state_dtype',
  'error_feedback+compressor',
  'error_feedback+delay+state_dtype',
  'gossip+compressor',
  'gossip+topology',
  'local_steps+state_dtype',
  'local_steps+compressor',
  'local_steps+outer',
)
LATER_CASES = [
  *(
    f'{x}-{form}'
    for x in LATER_VARIANTS
    for form in ('adamw-wrapped', 'muon-vmap')
  ),
  'error_feedback+state_dtype-adamw-fsdp',
  'gossip+topology-adamw-fsdp',
  'local_steps+outer-adamw-fsdp',
  # Heavy-ball momentum, whose steps are not normalized
  *(f'{x}-sgd-wrapped' for x in VARIANTS if '+' not in x),
]
# With `flat=True`, which 4ff12a25 added, the order of the leaves is stored too.
FLAT_CASES = [
  *(f'{x}-adamw-flat' for x in VARIANTS),
  'local_steps-muon-flat',
]
# The call and the compositions that 4be988b2 added
QUANTIZED_CASES = [
  *(f'quantized_all_reduce-adamw-{x}' for x in ('vmap', *MESHES)),
  'quantized_all_reduce+8_bits-muon-vmap',
  *(f'quantized_all_reduce+{x}-adamw-wrapped' for x in BITS),
]
COMPOSED_CASES = [
  f'{x}-adamw-{form}'
  for x in ('gossip_in_rounds', 'vote_in_rounds', 'by_group', 'mean_norm')
  for form in ('vmap', 'wrapped')
]
# The six methods, as the recipes of 31f84971 fill their states
SIX_CASES = [
  *(
    f'{x}-{form}'
    for x in (*VARIANTS, 'quantized_all_reduce', 'quantized_all_reduce+8_bits')
    for form in ('adamw-wrapped', 'muon-vmap', 'clipped-wrapped')
    if not x.startswith('gossip')
  ),
  # These states do not compress, so there are fewer of them.
  'gossip-adamw-wrapped',
  'gossip-muon-vmap',
  'gossip+non_iid-clipped-wrapped',
  *(
    f'{x}-clipped-{form}'
    for x in ('quantized_all_reduce', 'error_feedback', 'local_steps')
    for form in ('vmap', 'fsdp', 'flat')
  ),
]
# The states of format 5, which have norms, and by default a dual variable
FORMAT_5_CASES = [
  *(
    f'{x}-{form}'
    for x in ('quantized_all_reduce', 'error_feedback', 'local_steps')
    for form in ('muon-vmap', 'clipped-wrapped', 'clipped-flat')
  ),
  *(f'{x}-clipped-wrapped' for x in ('compression', 'sign_momentum', 'gossip')),
  *(f'{x}+iid-adamw-wrapped' for x in ('error_feedback', 'local_steps')),
  'error_feedback+delay-adamw-wrapped',
  'error_feedback-clipped-fsdp',
]
OF_RELEASE = {
  '0b032b8': CASES,
  'e5a10ce7': CASES + LATER_CASES,
  '4ff12a25': CASES + LATER_CASES + FLAT_CASES,
  '4be988b2': QUANTIZED_CASES + COMPOSED_CASES,
  '31f84971': SIX_CASES,
  '849b53c3': FORMAT_5_CASES,
}
BATCH = np.sin(np.arange(16 * 8) ** 2).astype(np.float32).reshape(16, 8)


def initial_params():
  """Flax's usual tree. The table is large enough for top-k, and mostly unused."""
  kernel = np.cos(np.arange(32, dtype=np.float32) ** 2).reshape(8, 4) / 4
  dense = {'kernel': jnp.asarray(kernel), 'bias': jnp.ones(4)}
  return {'params': {'dense': dense, 'table': jnp.zeros((1024, 4))}}


def loss(params, batch):
  dense, table = params['params']['dense'], params['params']['table']
  outputs = batch @ (dense['kernel'] + table[:8]) + dense['bias'][None]
  return jnp.mean((outputs - 2 * batch[:, :4]) ** 2)


def gossip_in_rounds(optimizer, axis_name):
  gossip = dsgd.gossip(optax.sgd(1.0), axis_name=axis_name)
  return dsgd.transforms.local_steps(optimizer, gossip, period=8)


def vote_in_rounds(optimizer, axis_name):
  vote = dsgd.sign_momentum(optax.sgd(0.7, momentum=0.5), axis_name=axis_name)
  return dsgd.transforms.local_steps(optimizer, vote, period=8)


def by_group(optimizer, axis_name):
  def labels(params):
    return jax.tree.map(lambda x: 'signs' if x.ndim > 1 else 'dense', params)

  signs = dsgd.error_feedback(optimizer, axis_name=axis_name)
  dense = optax.chain(dsgd.transforms.mean_over(axis_name), optimizer)
  return optax.partition({'signs': signs, 'dense': dense}, labels)


def mean_norm(optimizer, axis_name):
  return optax.chain(
    dsgd.transforms.clip_by_mean_norm(1.0, axis_name=axis_name),
    dsgd.error_feedback(optimizer, axis_name=axis_name),
  )


# The state of two levels is that of `mean_over` and a method, as in `by_group`.
COMPOSITIONS = {
  x.__name__: x for x in (gossip_in_rounds, vote_in_rounds, by_group, mean_norm)
}


class Program:
  """Trains one case. What it stores is the pair of parameters and optimizer state."""

  def __init__(self, case):
    variant, optimizer, self.form = case.split('-')
    name, *options = variant.split('+')
    arguments = {}
    for x in options:
      arguments |= SETTINGS.get(x) or {x: OPTIONS[x]}
    method = COMPOSITIONS.get(name) or getattr(dsgd, name)
    self.tx = method(
      (OPTIMIZERS | OTHER_OPTIMIZERS)[optimizer],
      axis_name='workers',
      **arguments,
    )
    if self.form != 'vmap':
      mesh = dsgd.runtime.make_mesh(**MESHES[self.form])
      self.workers = dsgd.runtime.on_mesh(mesh, 'workers')
      flat = {'flat': True} if self.form == 'flat' else {}
      self.tx = self.workers.wrap_optimizer(self.tx, **flat)

  def init(self):
    params = initial_params()
    if self.form != 'vmap':
      return {'params': params, 'opt_state': self.tx.init(params)}
    params = jax.tree.map(lambda x: jnp.stack([x] * 4), params)
    return {'params': params, 'opt_state': jax.vmap(self.tx.init)(params)}

  def step(self, saved, batch):
    grads = jax.grad(loss)(saved['params'], batch)
    updates, state = self.tx.update(grads, saved['opt_state'], saved['params'])
    params = optax.apply_updates(saved['params'], updates)
    return {'params': params, 'opt_state': state}

  def trainer(self):
    """Returns `train(saved, steps)`, which compiles once."""
    if self.form == 'vmap':
      step = jax.jit(jax.vmap(self.step, axis_name='workers'))
      batch = BATCH.reshape(4, 4, 8)
    else:
      step = jax.jit(self.workers.wrap_step(self.step, batch='batch'))
      batch = BATCH

    def train(saved, steps):
      for _ in range(steps):
        saved = jax.device_get(step(saved, batch))
      return saved

    return lambda saved, steps: train(jax.device_get(saved), steps)

  def loss(self, saved):
    params = saved['params']
    if self.form == 'vmap':
      params = jax.tree.map(lambda x: x.mean(0), params)
    return float(loss(params, BATCH))

"""A user's program that runs on every release: each algorithm on a small problem.

The stored checkpoints are of this program, so its numbers must not change.
"""

import functools
import importlib
import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd

W = 8
SAVED = 7  # The step of the checkpoint, in the middle of a round
MORE = 6  # The steps after it
ARGUMENTS = {
  'learning_rate': 0.05,
  'inner': optax.sgd(0.05, momentum=0.5),
  'outer': optax.sgd(0.7, momentum=0.5),
  'axis_name': 'workers',
  'inner_axis_name': 'chips',
  'topology': dsgd.topologies.from_matrix(
    (np.eye(W) + dsgd.topologies.ring(W).matrix()) / 2
  ),
  'pairs': dsgd.topologies.one_peer_hypercube(W),
  'compressor': dsgd.compressors.top_k(0.25),
  'fraction': 0.25,
  'period': 4,
  'refresh': lambda step: step % 4 == 0,
  'block': lambda round_: round_ % 2,
  'blocks': 2,
  'fragment': lambda path, x: [len(x.shape) - 1],
  'fragments': 2,
  'phases': lambda path, x: [1, 3],
  'units': lambda path, x: [f'{path}{axis}' for axis in range(len(x.shape))],
  'tables': 'kernel',
  'budget': 0.5,
  'consensus_rate': 0.3,
  'convexity': 0.5,
  'smoothness': 2.0,
  'group_size': 2,
  'moment_scale': W,
  'scale': 2.0,
  'stage': 2,
  'strength': 1.0,
  'weight': 1.0,
}
# Their defaults do not suit a tiny model and a few steps.
ALWAYS = ('period', 'fraction', 'fragment', 'fragments', 'tables')


def _two_phases():
  residual = dsgd.memories.residual()
  mean = dsgd.transforms.compressed_mean(
    dsgd.compressors.top_k(0.5),
    axis_name='workers',
    memory=residual,
    server=residual,
  )
  return optax.chain(mean, optax.adam(0.05))


_DECAY = optax.linear_schedule(0.1, 0.01, 20)
# Chains and arguments for which a migration could go wrong
CHAINS = {
  'two_phases': _two_phases,
  # All workers hold the same mix, as in a mean.
  'complete_choco': lambda: algorithm(
    'choco_sgd', topology=dsgd.topologies.complete(W)
  ),
  'lsgd_momentum': lambda: algorithm(
    'lsgd', learning_rate=_DECAY, momentum=0.9
  ),
  'scheduled_ef21': lambda: algorithm('ef21_sgd', learning_rate=_DECAY),
  'scheduled_qg': lambda: algorithm('qg_dsgdm', learning_rate=_DECAY),
  'nested_diffusion': lambda: optax.chain(
    optax.trace(0.5), algorithm('exact_diffusion', learning_rate=_DECAY)
  ),
}


def _with_server(name, **overrides):
  return algorithm(name, server=dsgd.memories.residual(), **overrides)


# The four families as guides and configs call them, from release 0719e36 on
FAMILIES = {
  'compressed_gossip': lambda: algorithm(
    'gossip', compressor=dsgd.compressors.scaled_sign(), consensus_rate=0.8
  ),
  'signs_with_server': lambda: _with_server('compressed_updates'),
  'signum_with_server': lambda: _with_server('signum'),
  'top_k_with_server': lambda: _with_server('sparse_updates'),
  'vote_with_server': lambda: _with_server(
    'majority_vote', inner=optax.adam(1.0), learning_rate=_DECAY
  ),
}


def algorithm(name, **overrides):
  if name in CHAINS | FAMILIES:
    return (CHAINS | FAMILIES)[name]()
  if name == 'distributed_muon':  # The model has no stack of matrices.
    overrides = {'hidden': ()} | overrides
  # Release 0.9.0 took four recipes out of the catalog.
  is_public = name in dsgd.algorithms.__all__
  module = (
    'jax_dsgd.algorithms' if is_public else 'jax_dsgd.algorithms._retired'
  )
  make = getattr(importlib.import_module(module), name)
  arguments = {
    key: ARGUMENTS[key]
    for key, parameter in inspect.signature(make).parameters.items()
    if parameter.default is parameter.empty or key in ALWAYS
  }
  if name in ('d_qsgd', 'diana'):
    arguments['compressor'] = dsgd.compressors.qsgd(7)
  if name == 'wagma_sgd':
    arguments['topology'] = ARGUMENTS['pairs']
  return optax.with_extra_args_support(make(**arguments | overrides))


def _on_workers(function):
  """Maps over workers that have one chip each."""

  def on_chip(*arguments):
    chips = jax.tree.map(lambda x: x[None], arguments)
    result = jax.vmap(function, axis_name='chips')(*chips)
    return jax.tree.map(lambda x: x[0], result)

  return jax.jit(jax.vmap(on_chip, axis_name='workers'))


def _targets():
  values = np.sin(np.arange(W * 36) ** 2).astype(np.float32).reshape(W, 9, 4)
  return {'kernel': values[:, 1:], 'bias': values[:, 0]}


def init(name):
  params = jax.tree.map(lambda x: np.stack([x[0] / 3] * W), _targets())
  return {'params': params, 'state': _on_workers(algorithm(name).init)(params)}


@functools.cache
def _step(name):
  tx = algorithm(name)

  @_on_workers
  def step(rows, target):
    def grad_fn(params):
      return jax.tree.map(jnp.subtract, params, target)

    params = rows['params']
    gradients = grad_fn(params)
    extra = {'grad_fn': grad_fn}
    if hasattr(dsgd.transforms, 'gradients_of'):
      gradients, extra['grad_fn'] = dsgd.transforms.gradients_of(
        grad_fn, params
      )
    if name == 'prague_sgd':
      group = jax.lax.axis_index('workers') // 2 * 2
      extra['control'] = dsgd.transforms.Control(active=True, group=group)
    updates, state = tx.update(gradients, rows['state'], params, **extra)
    return {'params': optax.apply_updates(params, updates), 'state': state}

  return step


def train(name, rows, steps):
  for _ in range(steps):
    rows = _step(name)(rows, _targets())
  return rows


def outcome(rows):
  """The parameters of each worker, and then the bytes that it has sent: [W, 37]."""
  sent = np.broadcast_to(dsgd.ledger.bytes_sent(rows['state']), W)
  columns = [*jax.tree.leaves(rows['params']), sent]
  return np.hstack([np.reshape(x, (W, -1)) for x in columns]).astype(np.float32)


def on_sites(workdir, steps, absences=()):
  """Trains with compressed gossip across three emulated sites, or resumes."""

  def method(members):
    return algorithm(
      'gossip',
      topology=dsgd.topologies.ring(members),
      compressor=dsgd.compressors.scaled_sign(),
      consensus_rate=0.5,
    )

  def loss(params, batch, key):
    errors = jax.tree.map(lambda x, y: jnp.sum((x - y[0]) ** 2), params, batch)
    return sum(jax.tree.leaves(errors)) / 2

  def read(site, step, examples):
    return jax.tree.map(lambda x: x[site : site + examples], _targets())

  job = dsgd.actors.Job(
    method=method,
    params=jax.tree.map(lambda x: x[0] / 3, _targets()),
    workers=3,
    batch_size=1,
    loss=loss,
    read=read,
  )
  return dsgd.actors.train_across_sites(
    job,
    steps=steps,
    pool=dsgd.actors.Emulated(absences),
    records=dsgd.actors.Records(workdir, log_every=1),
  )


def traces():
  cluster = dsgd.clusters.with_stragglers(W, fraction=0.25, factor=3)
  simulation = dsgd.simulation
  return {
    'events': simulation.simulate_events(cluster, simulation.ssp(2), events=20),
    'rounds': simulation.simulate_rounds(
      cluster, simulation.fastest(3), rounds=5
    ),
  }


# Workdirs: the config file and variant, and overrides that keep two small checkpoints
_SHORT = {
  'workers': 4,
  'steps': 8,
  'log_every': 2,
  'eval_every': 4,
  'checkpoint_every': 4,
}
_SMALL = {'model': {'name': 'mlp', 'hidden': (4,)}}
WORKDIRS = {
  'digits:topk': _SHORT | _SMALL,
  'adds:smoke': _SHORT,
  'stragglers:smoke': _SMALL,
  'asynchronous:smoke': _SMALL,
}
WORKDIRS_60C01FE = {
  'digits:choco': _SHORT | _SMALL,
  'stragglers:partial_allreduce': _SHORT | _SMALL | {'workers': 20},
}

"""Fragments treat scanned layers as they treat a list of layers, at MaxText's steps."""

from __future__ import annotations

import functools

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  clusters,
  ledger,
  runtime,
  servers,
  simulation,
  transforms,
)
from tests.laws import realistic

W = 2
AXIS = 'workers'
WORKERS = runtime.emulate(W)
SGD = optax.sgd(0.1)
streaming = functools.partial(
  algorithms.streaming_diloco, SGD, 6, axis_name=AXIS
)


def train(tx, layout=lambda tree: tree, *, workers=WORKERS, specs=None):
  """The parameters of all workers after each of 14 steps, and the first and last state."""

  @workers.spmd
  def step(params, state, gradients):
    gradients = optax.tree.add_scale(gradients, 0.1, params)
    updates, state = tx.update(gradients, state, params)
    return optax.apply_updates(params, updates), state

  gradients = on_rows(layout, realistic.gradients(W))
  params = workers.replicate(layout(jax.device_get(realistic.init())), specs)
  state = first = workers.init(tx, params)
  history = []
  for _ in range(14):
    params, state = step(params, state, gradients)
    history.append(jax.device_get(params))
  return history, first, state


def on_rows(function, tree):
  rows = [function(jax.tree.map(lambda x, w=w: x[w], tree)) for w in range(W)]
  return jax.tree.map(lambda *x: np.stack(x), *rows)


def layer_of(path, shape):
  return [int(part) for part in path.split('/') if part.isdigit()] or [0, 2]


METHODS = {
  'streaming_diloco': functools.partial(streaming, fragments=2),
  'decoupled_diloco': functools.partial(
    algorithms.decoupled_diloco, SGD, 6, axis_name=AXIS, fragments=2
  ),
  'dream_ddp': functools.partial(
    algorithms.dream_ddp, SGD, 3, axis_name=AXIS, phases=layer_of
  ),
}


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_stacking_does_not_matter(name):
  history, _, state = train(METHODS[name](stacked='layers/*'))
  expected, _, expected_state = train(METHODS[name](), realistic.unstack)
  history = [on_rows(realistic.unstack, params) for params in history]
  chex.assert_trees_all_close(history, expected, atol=1e-5)
  np.testing.assert_equal(
    ledger.bytes_sent(state), ledger.bytes_sent(expected_state)
  )


@pytest.mark.slow
def test_a_server_cuts_layers_too():
  trace = simulation.simulate_events(
    clusters.uniform(W), simulation.asp(), events=12
  )

  def replay(layout, **options):
    gradients = on_rows(layout, realistic.gradients(W))

    def gradient(params, work):
      return jax.tree.map(lambda g: jnp.asarray(g)[work.shard], gradients)

    method = servers.async_decoupled_diloco(SGD, W, fragments=2, **options)
    params = layout(realistic.init())
    return simulation.replay_events(
      trace, method, gradient, params
    ).server.params

  chex.assert_trees_all_close(
    realistic.unstack(replay(lambda tree: tree, stacked='layers/*')),
    replay(realistic.unstack),
    atol=1e-5,
  )


@pytest.mark.slow
def test_fragments_of_a_sharded_model_stay_sharded():
  mesh = runtime.make_mesh(workers=W, model=2)
  workers = runtime.on_mesh(mesh, AXIS)
  specs = runtime.fsdp_specs(realistic.init(), mesh, 'model')
  make = functools.partial(streaming, fragments=2, stacked='layers/*')
  mean = workers.per_shard(transforms.mean_over(AXIS), specs)
  history, *states = train(make(mean=mean), workers=workers, specs=specs)
  chex.assert_trees_all_close(history, train(make())[0], atol=1e-5)
  for x in jax.tree.leaves(states):
    if x.dtype == jnp.float32:
      assert x.addressable_shards[0].data.size == x.size // mesh.size


def steps_in_agreement(history, pick):
  return [
    t for t, x in enumerate(history, 1) if np.ptp(pick(x), axis=0).max() < 1e-6
  ]


def test_fragments_are_sent_at_the_steps_of_maxtext():
  names = ['bias', 'embedding', 'head']
  tx = streaming(
    fragments=3,
    fragment=lambda path, shape: [names.index(path)],
    delay=0,
    pull=1.0,
  )
  history, _, _ = train(tx, lambda tree: {name: tree[name] for name in names})
  steps = [steps_in_agreement(history, lambda x, k=k: x[k]) for k in names]
  assert steps == [[6, 12], [2, 8, 14], [4, 10]]


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('fragment', 'expected'), [('strided', [2, 4, 2]), ('sequential', [2, 2, 4])]
)
def test_layouts_of_maxtext_whose_layer_axis_is_the_second(fragment, expected):
  tx = streaming(fragments=3, fragment=fragment, stacked={'scale': 1}, delay=0)
  history, _, _ = train(
    tx, lambda tree: {'scale': tree['layers']['scale'].T, 'bias': tree['bias']}
  )
  assert steps_in_agreement(history, lambda x: x['bias']) == [6, 12]
  assert expected == [
    steps_in_agreement(history, lambda x, i=i: x['scale'][..., i])[0]
    for i in range(realistic.LAYERS)
  ]


@pytest.mark.sampled
@pytest.mark.parametrize(
  'options',
  [
    {},
    {
      'outer_momentum': 0.5,
      'mean': transforms.mean_over(AXIS, dtype='bfloat16'),
    },
  ],
  ids=['plain', 'options'],
)
def test_one_fragment_without_delay_is_diloco(options):
  tx = streaming(
    fragments=1, fragment=lambda path, shape: [0], delay=0, **options
  )
  diloco = algorithms.diloco(SGD, 6, axis_name=AXIS, outer_rate=0.4, **options)
  chex.assert_trees_all_close(train(tx)[0], train(diloco)[0], atol=1e-6)


@pytest.mark.parametrize(
  ('options', 'message'),
  [
    ({'stacked': ('layers/*', 'blocks/*')}, "must match a leaf, .*got 'blocks"),
    ({'stacked': {'layers/*': 2}}, "'layers/scale' must have an axis 2"),
    ({'stacked': True}, 'must be patterns of paths'),
    ({'fragment': 'strided'}, 'stacked must name the layers'),
    ({'fragment': 'stride'}, "did you mean 'strided'"),
  ],
)
def test_refuses(options, message):
  with pytest.raises(ValueError, match=f'^streaming_diloco: .*{message}'):
    streaming(fragments=2, **options).init(realistic.init())

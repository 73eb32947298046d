"""DTFL: a model that clients and a server train together, alone and in the training loop."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.tasks.task import supervised_task

DIGITS = datasets.digits()
BATCH = (DIGITS.inputs[:20], DIGITS.targets[:20])
HIDDEN = (12, 8, 6)
MODEL = models.tiered_mlp(DIGITS, hidden=HIDDEN)
TASK = supervised_task(MODEL, DIGITS)


@jax.jit
def gradient(params, tier):
  return TASK.gradient(params, BATCH, {}, jax.random.key(0), tier)


@pytest.fixture(scope='module')
def params():
  return MODEL.init(jax.random.key(0))


def parts(tree, tier):
  """The leaves of the client's part, and those of the server's."""
  own = {f'layer_{i}' for i in range(tier)} | {f'head_{tier}'}
  client = {name: leaf for name, leaf in tree.items() if name in own}
  server = {
    name: leaf
    for name, leaf in tree.items()
    if name not in own and not name.startswith('head')
  }
  return client, server


def assert_equal(tree, other):
  jax.tree.map(np.testing.assert_array_equal, tree, other)


@pytest.mark.slow
@pytest.mark.parametrize('tier', [1, 2, 3])
def test_each_part_has_the_gradient_of_its_own_loss(tier, params):
  """By hand: a small network for the client, and one on its outputs for the server."""
  client, server = parts(params, tier)

  def forward(x, layers):
    for layer in layers:
      x = jax.nn.relu(x @ layer['kernel'] + layer['bias'][None])
    return x

  def cross_entropy(x, last):
    logits = x @ last['kernel'] + last['bias'][None]
    right = jnp.take_along_axis(
      jax.nn.log_softmax(logits), BATCH[1][:, None], 1
    )
    return -right.mean()

  def client_loss(client):
    layers = [client[f'layer_{i}'] for i in range(tier)]
    x = forward(BATCH[0].reshape(20, -1), layers)
    return cross_entropy(x, client[f'head_{tier}']), x

  expected_client, x = jax.grad(client_loss, has_aux=True)(client)

  def server_loss(server):
    layers = [server[f'layer_{i}'] for i in range(tier, len(HIDDEN))]
    return cross_entropy(forward(x, layers), server[f'layer_{len(HIDDEN)}'])

  found = gradient(params, tier)
  expected = expected_client | jax.grad(server_loss)(server)
  for name, leaf in found.items():
    if name in expected:
      jax.tree.map(
        lambda a, b: np.testing.assert_allclose(a, b, atol=1e-6),
        leaf,
        expected[name],
      )
    else:  # the heads of other tiers
      assert not any(np.asarray(x).any() for x in jax.tree.leaves(leaf))


def test_a_client_does_not_depend_on_the_server(params):
  for tier in (1, 2, 3):
    _, server = parts(params, tier)
    other = params | jax.tree.map(lambda x: 3 * x + 1, server)
    client_gradient, server_gradient = parts(gradient(params, tier), tier)
    again, changed = parts(gradient(other, tier), tier)
    assert_equal(client_gradient, again)
    assert not np.array_equal(
      server_gradient['layer_3']['bias'], changed['layer_3']['bias']
    )


def config_of(model, policy):
  config = base.get_base()
  config.update(workers=2, batch_size=32, steps=6, local_steps=3, log_every=6)
  config.model = {'name': model, 'hidden': HIDDEN}
  config.algorithm = {'name': 'fed_avg', 'learning_rate': 0.5, 'period': 3}
  if model == 'tiered_mlp':
    config.algorithm.own = {'name': 'jax_dsgd.trainer.models:heads_of_clients'}
  config.cluster = {'name': 'uniform'}
  config.policy = policy
  return config


def train(config):
  """Trains for two rounds, and returns the parameters of all workers, and the tiers."""
  experiment = build.experiment(config)
  program = spmd.program(experiment)
  rows, _ = program.advance(program.init(), program.feed(0), config.steps)
  return jax.tree.map(np.asarray, rows['params']), experiment.trace.tier


def in_tier(tier, *client):
  """A policy in which the last tier is the whole model."""
  for_server = [1.0] * (len(client) - 1) + [0.0]
  return {
    'name': 'dynamic_tiers',
    'client': client,
    'server': for_server,
    'nbytes': for_server,
    'tier': tier,
  }


@pytest.mark.slow
def test_clients_share_the_model_and_with_an_empty_server_part_it_is_fed_avg():
  plain, _ = train(config_of('mlp', {'name': 'bulk'}))
  tiered, tiers = train(config_of('tiered_mlp', in_tier(1, 1.0)))
  assert not tiers.any()
  assert_equal(plain, {name: tiered[name] for name in plain})

  # With a part at the server the model is another one. Only heads differ
  # between clients, and only that of this tier is trained.
  split, tiers = train(config_of('tiered_mlp', in_tier(2, 0.3, 0.6, 1.0)))
  assert (tiers == 2).all()
  for name, leaf in split.items():
    apart = np.ptp(leaf['kernel'], axis=0).max()
    assert apart > 0.01 if name == 'head_2' else apart < 1e-6
  moved = np.abs(split['layer_0']['kernel'] - plain['layer_0']['kernel']).max()
  assert moved > 0.01


@pytest.mark.slow
def test_a_tier_that_the_model_does_not_have_is_refused():
  policy = in_tier(4, 0.2, 0.4, 0.6, 0.8, 1.0)
  with pytest.raises(errors.ConfigError, match='must have tier 4.* 3 tiers'):
    build.experiment(config_of('tiered_mlp', policy))
  with pytest.raises(errors.ConfigError, match='mlp with 0 tiers'):
    build.experiment(config_of('mlp', policy))

"""Planned pipelines train as one device does, also after machines leave."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import checkpoint, clusters, ledger, parallel, planning

LAYERS = 8
MICRO_BATCHES = 6
CLIP = 0.1
# The fast machines form a pipeline of two stages, and the slow ones one of four.
CLUSTER = clusters.Cluster(
  'mixed',
  tuple(map(clusters.constant, [1.0] * 2 + [2.1] * 4)),
  memory=[16.0] * 2 + [8.0] * 4,
  latency=0.3 * np.not_equal.outer(np.arange(6) < 2, np.arange(6) < 2),
)
plan_for = functools.partial(
  planning.plan_pipelines,
  CLUSTER,
  layers=LAYERS,
  micro_batches=MICRO_BATCHES,
  parameter_bytes=1.0,
)


def first(params, batch, *, shared, key):
  tokens, targets = batch
  return shared[tokens] + params[None], targets >= 0


def layer(params, x, *, key):
  hidden, mask = x
  kept = jax.random.bernoulli(key, 0.8, hidden.shape) & mask[..., None]
  return hidden + kept * jnp.tanh(
    hidden @ params['w'] + params['b'][None, None]
  ), mask


def last(params, x, batch, *, shared, key):
  hidden, mask = x
  losses = optax.losses.softmax_cross_entropy_with_integer_labels(
    params * hidden @ shared.T, jnp.maximum(batch[1], 0)
  )
  return jnp.sum(losses * mask), jnp.sum(mask)


MODEL = parallel.StagedModel(first, layer, last)
TX = optax.adamw(
  optax.linear_schedule(0.02, 0.01, 4),
  eps=1e-3,
  weight_decay=0.1,
  mask={
    'first': False,
    'layers': {'w': True, 'b': False},
    'last': False,
    'shared': True,
  },
)


def initial():
  generator = np.random.default_rng(0)

  def normal(*shape):
    return generator.normal(0, 0.3, shape).astype(np.float32)

  layers = {'w': normal(LAYERS, 4, 4), 'b': normal(LAYERS, 4)}
  ends = {'first': normal(3, 4), 'last': normal(), 'shared': normal(7, 4)}
  return {'layers': layers, **ends}


def data(step):
  """Micro-batches with unequal numbers of targets; the second has none."""
  generator = np.random.default_rng(step)
  tokens, targets = generator.integers(0, 7, (2, 12, 3), np.int32)
  targets[generator.random(targets.shape) < 0.3] = -100
  targets[2:4] = -100
  return (tokens, targets), jax.random.key(step)


@functools.cache
def plain_training():
  """The parameters, the loss and the gradient's norm of each of four steps."""
  tx = optax.chain(optax.clip_by_global_norm(CLIP), TX)

  def loss(params, batch, key):
    cut = jax.tree.map(lambda x: x.reshape(MICRO_BATCHES, -1, 3), batch)
    sums, counts = jax.vmap(
      lambda x, m: MODEL.apply(params, x, jax.random.fold_in(key, m))
    )(cut, jnp.arange(MICRO_BATCHES))
    return sums.sum() / counts.sum()

  @jax.jit
  def step(params, state, batch, key):
    value, gradients = jax.value_and_grad(loss)(params, batch, key)
    updates, state = tx.update(gradients, state, params)
    params = optax.apply_updates(params, updates)
    return params, state, value, optax.tree.norm(gradients)

  params = initial()
  state = tx.init(params)
  history = []
  for i in range(4):
    params, state, *metrics = step(params, state, *data(i))
    history.append((params, *metrics))
  return jax.device_get(history)


@functools.cache
def runner(plan_name):
  plan = plan_for(pipelines={'two': 2, 'one': 1}[plan_name])
  return parallel.PlannedPipelines(MODEL, TX, plan, clip_norm=CLIP)


def train(run, state, stop):
  """Trains, and compares each step with plain training."""
  while state.step < stop:
    params, loss, norm = plain_training()[state.step]
    state, metrics = run.step(state, *data(state.step))
    assert norm > CLIP
    assert float(metrics['loss']) == pytest.approx(loss, rel=1e-5)
    assert float(metrics['gradient_norm']) == pytest.approx(norm, rel=1e-4)
    jax.tree.map(
      functools.partial(np.testing.assert_allclose, atol=3e-6),
      run.params(state),
      params,
    )
  return state


@pytest.mark.slow
def test_unequal_pipelines_train_as_one_device():
  """With masked targets, dropout, a clip, a decay mask and a tied embedding."""
  run = runner('two')
  shapes = {len(x.stages): x.micro_batches for x in run.plan.pipelines}
  assert shapes == {2: 4, 4: 2}
  state = train(run, run.init(initial()), 3)

  # Activations with their masks and their gradients cross 4 x 1 + 2 x 3 links.
  # A part with n copies is sent 2 (n - 1) times.
  _, metrics = run.step(state, *data(3))
  parts = LAYERS * 20 + 12 + 1 + 3 * 28
  assert metrics['bytes_sent'] == 10 * (2 * 96 + 6) + 2 * 4 * parts


def test_a_machine_holds_only_its_own_layers():
  run = runner('two')
  state = train(run, run.init(initial()), 1)
  held = dict.fromkeys(jax.devices(), 0)
  for x in jax.tree.leaves(state.machines):
    (device,) = x.devices()
    held[device] += x.nbytes * (x.dtype == np.float32)
  for pipeline in run.plan.pipelines:
    for (machine,), layers, _ in pipeline.stages:
      entries = 20 * len(layers)
      entries += (12 + 28) * (0 in layers) + (1 + 28) * (LAYERS - 1 in layers)
      # The parameters and two moments
      assert held.pop(jax.devices()[machine]) == 3 * 4 * entries
  assert not any(held.values())


class Recording(checkpoint.Checkpoints):
  """Remembers the parts that were read."""

  read = ()

  def readers(self, step=None):
    def record(name, read):
      self.read += (name.split('/')[0],)
      return read()

    found = super().readers(step).items()
    return {x: functools.partial(record, x, read) for x, read in found}


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'saved', 'resumes'),
  [
    # The other pipeline has all lost layers.
    ('two', 1, 2),
    ('one', 2, 2),
    ('one', 1, 1),
  ],
)
def test_training_goes_on_without_a_machine(tmp_path, name, saved, resumes):
  run = runner(name)
  with Recording(tmp_path) as checkpoints:
    state = train(run, run.init(initial()), saved)
    run.save(checkpoints, state)
    state = train(run, state, 2)
    (lost,) = run.plan.pipelines[0].stages[0].machines
    for x in jax.tree.leaves(state.machines[lost]):
      x.delete()

    after = plan_for(machines=[i for i in range(6) if i != lost])
    recovery = planning.plan_recovery(run.plan, after, layer_bytes=1.0)
    assert any(x.source is not None for x in recovery.transfers)
    smaller = parallel.PlannedPipelines(
      MODEL, TX, recovery.plan, clip_norm=CLIP
    )
    state = smaller.restore(
      checkpoints, initial(), recovery=recovery, state=state
    )
  assert state.step == resumes
  stored = {f'layer_{x.layer}' for x in recovery.transfers if x.source is None}
  assert bool(stored) == (name == 'one')
  if resumes == 2:
    assert {x for x in checkpoints.read if 'layer' in x} == stored
  for machine, parts in state.machines.items():
    devices = set().union(*(x.devices() for x in jax.tree.leaves(parts)))
    assert devices == {jax.devices()[machine]} and machine != lost
  train(smaller, state, 4)


def test_layers_come_from_the_planned_source(tmp_path):
  """Each machine's copy is marked with its number."""
  run = runner('two')
  state = run.init(initial())
  for machine, parts in state.machines.items():
    parts |= jax.tree.map(lambda x, i=machine: np.full(x.shape, i), parts)
  after = plan_for(machines=[0, 1, 2, 3, 5])
  recovery = planning.plan_recovery(run.plan, after, layer_bytes=1.0)
  smaller = parallel.PlannedPipelines(MODEL, TX, recovery.plan)
  with checkpoint.Checkpoints(tmp_path) as checkpoints:
    state = smaller.restore(
      checkpoints, initial(), recovery=recovery, state=state
    )
  sources = {
    (x.target, f'layer_{x.layer}'): x.source for x in recovery.transfers
  }
  assert sources
  for machine, parts in state.machines.items():
    for name in parts.keys() - {'first', 'last', 'shared'}:
      mark = parts[name].params['layers']['w'][0, 0, 0]
      assert mark == sources.get((machine, name), machine)


def test_frozen_leaves_and_machines_on_one_device():
  model = parallel.StagedModel(
    first=lambda params, batch: batch * params['count'],
    layer=lambda params, x: x * params['scale'] + params['bias'],
    last=lambda params, x, batch: jnp.mean(x**2),
  )
  ones = np.ones(LAYERS, np.float32)
  layers = {'scale': ones, 'bias': 0 * ones}
  params = {'first': {'count': np.int32(2)}, 'layers': layers, 'last': ()}
  run = parallel.PlannedPipelines(
    model,
    optax.sgd(0.25, momentum=0.9),
    plan_for(pipelines=2),
    devices=jax.devices()[:1] * 6,
    trainable={
      'first': True,
      'layers': {'scale': False, 'bias': True},
      'last': True,
    },
  )
  state, metrics = run.step(run.init(params), np.ones(6, np.float32))
  assert metrics['loss'] == 4
  trained = run.params(state)
  np.testing.assert_array_equal(trained['layers']['scale'], ones)
  np.testing.assert_allclose(trained['layers']['bias'], -ones)
  (machine,) = run.plan.pipelines[0].stages[0].machines
  assert ledger.payload_bytes(state.machines[machine]['layer_0'].optimizer) == 4
  assert run.apply(state, np.ones(1, np.float32)) == pytest.approx(36)


@pytest.mark.parametrize(
  'tx',
  [
    optax.chain(optax.clip_by_global_norm(1e9), optax.sgd(0.0)),
    optax.lars(0.1),
  ],
)
def test_optimizers_that_couple_layers_raise(tx):
  run = parallel.PlannedPipelines(MODEL, tx, runner('one').plan)
  with pytest.raises(ValueError, match='each layer without .* use clip_norm'):
    run.init(initial())


def test_bad_arguments():
  run = runner('two')
  with pytest.raises(ValueError, match='one for machine ., got 2 devices'):
    parallel.PlannedPipelines(MODEL, TX, run.plan, devices=jax.devices()[:2])
  with pytest.raises(ValueError, match='one machine, got .* tensor_parallel'):
    parallel.PlannedPipelines(MODEL, TX, plan_for(tensor_parallel={2: 1.0}))
  with pytest.raises(ValueError, match="plan's 8 layers, got the shape"):
    run.init({**initial(), 'layers': np.ones((7, 4))})
  state = run.init(initial())
  with pytest.raises(ValueError, match=r'6 micro-batches, got \[\(8,\)\]'):
    run.step(state, np.ones(8))
  with pytest.raises(ValueError, match='state must be of this plan'):
    runner('one').step(state, *data(0))

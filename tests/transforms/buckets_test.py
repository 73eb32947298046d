"""`mean_over` in buckets: the numbers and bytes of the plain mean, in the planned collectives."""

from __future__ import annotations

import importlib.util
import itertools
import re

import flax.linen as nn
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import ledger, planning, runtime, transforms
from jax_dsgd.trainer.aot import pods, schedule

BUCKETS = [['head/*'], [1, 'c'], [0]]
TPU = [
  pytest.mark.aot,
  pytest.mark.slow,
  pytest.mark.skipif(
    importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
  ),
]


def gradients():
  """Of four workers. The first entries of the first bucket are not finite."""
  rng = np.random.default_rng(0)

  def leaf(*shape, dtype='float32'):
    return rng.integers(-8, 8, size=(4, *shape)).astype(dtype)

  head = {'bias': leaf(3), 'kernel': leaf(5, 3)}
  head['bias'][0, 0] = np.nan
  head['kernel'][0, 0, 0] = np.inf
  return {
    'a': leaf(7),
    'a_count': leaf(dtype='int32'),
    'b': leaf(),
    'c': leaf(2, dtype=jnp.bfloat16),
    'head': head,
  }


def means(workers, control=lambda g: None, **options):
  """The mean and its state, without and with buckets."""

  def step(g):
    txs = [transforms.mean_over(buckets=b, **options) for b in (None, BUCKETS)]
    return [tx.update(g, tx.init(g), control=control(g)) for tx in txs]

  return workers.spmd(step)(gradients())


def masked(g):
  return transforms.Control(mask=jax.tree.map(lambda x: x != 1, g))


@pytest.mark.parametrize(
  ('on_mesh', 'options'),
  [
    (False, {'control': masked}),
    (False, {'dtype': 'float16'}),
    (True, {'weights': [1, 0, 2, 1]}),
  ],
)
def test_numbers_and_ledger_are_those_of_the_plain_mean(on_mesh, options):
  mesh = runtime.make_mesh(workers=4, devices=jax.devices()[:4])
  workers = runtime.on_mesh(mesh, 'workers') if on_mesh else runtime.emulate(4)
  plain, bucketed = means(workers, axis_name='workers', **options)
  jax.tree.map(np.testing.assert_array_equal, bucketed, plain)
  assert np.isfinite(bucketed[0]['a']).all()


@pytest.mark.parametrize(
  'options',
  [
    {'axis_name': 'node', 'inner_axis_name': 'chip'},
    {'axis_name': ('node', 'chip'), 'program': planning.torus(2, 2)},
  ],
)
def test_each_bucket_runs_through_the_levels(options):
  sizes = {'node': 2, 'chip': 2}
  mesh = runtime.make_mesh(**sizes, devices=jax.devices()[:4])
  workers = runtime.on_mesh(mesh, tuple(sizes))
  tx = transforms.mean_over(buckets=[[1], [0]], **options)
  g = list(np.arange(96.0, dtype='f').reshape(2, 4, 12))
  step = workers.spmd(lambda g: tx.update(g, tx.init(g)))
  program = jax.jit(step).lower(g).compile()
  mean, state = program(g)
  np.testing.assert_array_equal(np.stack(mean)[:, 0], np.mean(g, axis=1))
  found = ledger.collectives(program.as_text())
  assert len(found) == 2 * 3
  assert ledger.bytes_sent(state)[0] == sum(x.nbytes for x in found)


@pytest.mark.parametrize(
  ('buckets', 'message'),
  [
    ([0, 1], 'must be nonempty lists'),
    ([[0], []], 'must be nonempty lists'),
    (planning.SchedulePlan([[0]], 1.0), 'the field `buckets`'),
    ([['*'], [5]], 'some of the 5 leaves .* got 5'),
    ([['*'], ['tail/*']], "got 'tail/"),
    ([[0, 1, 2, 3]], "leaf 4, 'head/kernel', must be in exactly one .* got 0"),
    ([['*'], ['b']], "leaf 1, 'b', must be in exactly one .* got 2"),
  ],
)
def test_buckets_that_do_not_fit_the_tree_raise(buckets, message):
  with pytest.raises(ValueError, match=message):
    tx = transforms.mean_over('workers', buckets=buckets)
    step = runtime.emulate(4).spmd(lambda g: tx.update(g, tx.init(g)))
    jax.eval_shape(step, gradients())


class Model(nn.Module):
  """Its layers do not run in the order of their names, and no two have one shape."""

  @nn.compact
  def __call__(self, x):
    for name, width in zip('cadb', (256, 384, 512, 640), strict=True):
      x = nn.tanh(nn.Dense(width, name=name)(x))
    return jnp.mean(x**2)


BATCH = jax.ShapeDtypeStruct((512, 128), jnp.float32)
PARAMS = jax.eval_shape(Model().init, jax.random.key(0), BATCH)


@pytest.mark.parametrize('wrap', [lambda f: f, jax.jit, jax.checkpoint])
def test_messages_are_ready_in_the_order_of_the_backward_pass(wrap):
  loss = wrap(Model().apply)
  messages = planning.gradient_messages(loss, PARAMS, BATCH, compute=2.0)
  assert [x.nbytes for x in messages] == [
    4 * x.size for x in jax.tree.leaves(PARAMS)
  ]
  a, b, c, d = (x.ready for x in messages[1::2])
  assert b < d < a < c == 2.0


def test_messages_count_the_products_before_them():
  """Forward 1 + 5 products; backward 10 in the scan, and 1 for the shared matrix."""

  def loss(params, x):
    def layer(x, w):
      return x @ w, None

    x = jax.lax.scan(layer, x @ params['first'], params['stack'])[0]
    return jnp.sum(x * params['first']) * params['count']

  x = jax.ShapeDtypeStruct((1000, 1000), jnp.float32)
  stack = jax.ShapeDtypeStruct((5, 1000, 1000), jnp.float32)
  params = {'count': jnp.int32(2), 'first': x, 'stack': stack}
  messages = planning.gradient_messages(
    loss, params, x, compute=17.0, dtype='bfloat16'
  )
  assert [x.nbytes for x in messages] == [2e6, 10e6]
  assert [x.ready for x in messages] == pytest.approx([17, 16], abs=0.01)


def compiled_step(devices, buckets):
  """The text of a training step, and its counters."""
  workers = runtime.on_mesh(
    runtime.make_mesh(workers=len(devices), devices=devices), 'workers'
  )
  mean = transforms.mean_over('workers', buckets=buckets)
  tx = optax.chain(workers.reduce(mean), optax.sgd(0.1))

  def step(params, state, batch):
    _, grads = workers.value_and_grad(Model().apply)(params, batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  shape = (len(devices) * BATCH.shape[0], BATCH.shape[1])
  batch = jax.ShapeDtypeStruct(shape, jnp.float32, sharding=workers.sharding)
  state = jax.eval_shape(tx.init, PARAMS)
  return jax.jit(step).lower(PARAMS, state, batch).compile().as_text()


def planned_buckets():
  """The buckets of a slow link, and their bytes."""
  messages = planning.gradient_messages(Model().apply, PARAMS, BATCH, compute=1)
  link = planning.Hierarchy((2,), latency=0.06, bandwidth=2e7)
  plan = planning.plan_schedule(messages, link.seconds, compute=1)
  return plan.buckets, [
    sum(messages[i].nbytes for i in b) for b in plan.buckets
  ]


def ancestors(text):
  """What each instruction of the entry depends on, and which are matrix products."""
  program = schedule.read(text)

  def multiplies(x):
    called = re.findall(r'calls=%?([\w.\-]+)', x.line)
    inner = [y for name in called for y in program.computations[name]]
    return x.kind in ('dot', 'convolution') or any(map(multiplies, inner))

  entry = program.computations[program.entry]
  found = {}
  for x in entry:
    inputs = found.keys() & x.operands
    found[x.name] = inputs.union(*(found[name] for name in inputs))
  return found, {x.name for x in entry if multiplies(x)}


@pytest.mark.parametrize('platform', ['cpu', pytest.param('tpu', marks=TPU)])
def test_the_program_has_one_all_reduce_per_bucket(platform):
  """Each waits for the one before, and not for the gradients of later ones."""
  is_cpu = platform == 'cpu'
  devices = jax.devices()[:4] if is_cpu else pods.devices('v5e:2x2', 1)
  buckets, sizes = planned_buckets()
  if is_cpu:
    plain = ledger.collectives(compiled_step(devices, None))
    assert [x.nbytes for x in plain] == [sum(sizes)]

  text = compiled_step(devices, buckets)
  found = ledger.collectives(text)
  assert [(x.kind, x.nbytes) for x in found] == [
    ('all-reduce', size) for size in sizes
  ]
  needs, products = ancestors(text)
  for first, second in itertools.pairwise(found):
    assert first.name in needs[second.name]
  # Four products forward, and two per layer backward. The buckets end with the
  # bias and the kernel of the last layer, the kernel before, and the first one.
  assert buckets == [[2], [3], [6, 7], [0, 1, 4, 5]]
  assert [len(needs[x.name] & products) for x in found] == [4, 5, 7, 11]

"""Planned shardings: against brute force, against compiled programs, and in training."""

import functools
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import AbstractMesh, NamedSharding

from jax_dsgd import algorithms, ledger, planning, runtime
from jax_dsgd.planning._shardings import choices, layouts
from jax_dsgd.planning._shardings import compiled as compiled_lib
from jax_dsgd.planning._shardings import plan as plan_lib
from jax_dsgd.planning._shardings.layouts import SUM, WHOLE, Axis

DEVICES = 8
LAYERS = 6
CHAINS = 60

# The table of the paper for Y = X W: the layouts of X, Y, dY and dX, and whether
# dW is a sum over devices.
SIGNATURES = {
  'data parallel': (0, 0, 0, 0, True),
  'column parallel': (WHOLE, 1, 1, SUM, False),
  'row parallel': (1, SUM, WHOLE, 1, False),
  'partial input': (SUM, SUM, WHOLE, WHOLE, True),
  'replicated': (WHOLE, WHOLE, WHOLE, WHOLE, False),
}


def sent(source, target, nbytes):
  """The bytes that a device sends in a conversion, by the table of the paper."""
  share = (DEVICES - 1) / DEVICES
  if source == target or source == WHOLE != target != SUM:
    return 0.0
  if target == SUM:
    return np.inf
  if source == SUM:
    return share * nbytes * (2 if target == WHOLE else 1)
  return share * nbytes / (1 if target == WHOLE else DEVICES)


def chain(seed, signatures):
  """A random chain of linear layers, with conversions priced by the table and by the planner."""
  generator = np.random.default_rng(seed)
  batch = 2 ** generator.integers(5, 13)
  widths = 2 ** generator.integers(5, 13, LAYERS + 1)
  flops = 10 ** generator.uniform(11, 13)
  bandwidth = 1e9
  axes = (Axis('model', DEVICES, 0.0, bandwidth),)
  rows = [SIGNATURES[name] for name in signatures]

  costs = []
  for fan_in, fan_out in itertools.pairwise(widths):
    work = 6 * batch * fan_in * fan_out / flops
    gradient = sent(SUM, WHOLE, 4 * fan_in * fan_out) / bandwidth
    costs.append(
      np.array(
        [
          work / (1 if x in (WHOLE, SUM) and y in (WHOLE, SUM) else DEVICES)
          + gradient * is_sum
          for x, y, _, _, is_sum in rows
        ]
      )
    )
  by_table = []
  by_planner = {}
  for i, width in enumerate(widths[1:-1]):
    nbytes = 4 * batch * width
    results, gradients = [r[1] for r in rows], [r[2] for r in rows]
    operands, sources = [r[0] for r in rows], [r[3] for r in rows]
    by_table.append(
      np.array(
        [
          [
            (sent(y, x, nbytes) + sent(dx, dy, nbytes)) / bandwidth
            for x, dx in zip(operands, sources, strict=True)
          ]
          for y, dy in zip(results, gradients, strict=True)
        ]
      )
    )

    def prices(a, b, nbytes=nbytes):
      _, per_byte = layouts.prices(
        tuple((x,) for x in a), tuple((x,) for x in b), axes
      )
      to_sum = (np.array(a)[:, None] != SUM) & (np.array(b) == SUM)
      return np.where(to_sum, np.inf, per_byte * nbytes)

    by_planner[i, i + 1] = (
      prices(results, operands) + prices(sources, gradients).T
    )
  return costs, by_table, by_planner


def total(costs, links, choice):
  """The cost of one choice, or of many [..., layers]."""
  layers = sum(cost[choice[..., i]] for i, cost in enumerate(costs))
  return layers + sum(
    link[choice[..., i], choice[..., i + 1]] for i, link in enumerate(links)
  )


@functools.cache
def assignments(signatures):
  return np.array(list(itertools.product(range(signatures), repeat=LAYERS)))


def test_dynamic_programming_equals_brute_force_on_chains():
  """All 5^6 assignments of 60 random chains; and the optimum moves less than data parallelism."""
  gains = []
  for seed in range(CHAINS):
    costs, by_table, by_planner = chain(seed, tuple(SIGNATURES))
    choice = choices.choose(costs, by_planner, start=np.zeros(len(costs), int))
    every = total(costs, by_table, assignments(5))
    np.testing.assert_allclose(
      total(costs, by_table, choice), every.min(), rtol=1e-12
    )
    gains.append(every[0] / every.min())  # the first is pure data parallelism
  assert min(gains) >= 1
  assert np.median(gains) > 1.5


@pytest.mark.parametrize('seed', range(20))
def test_dynamic_programming_equals_brute_force_on_dense_graphs(seed):
  """Where its tables would be too large, it is still no worse than its start."""
  generator = np.random.default_rng(seed)
  sizes = generator.integers(1, 5, 6)
  costs = [generator.random(size) for size in sizes]
  edges = {
    (i, j): generator.random((sizes[i], sizes[j]))
    for i, j in itertools.permutations(range(6), 2)
    if generator.random() < 0.5
  }
  cost = functools.partial(choices.total, costs, edges)
  every = sorted(map(np.array, itertools.product(*map(range, sizes))), key=cost)
  assert cost(choices.choose(costs, edges, start=every[-1])) == cost(every[0])
  start = every[min(3, len(every) - 1)]
  small = choices.choose(costs, edges, start=start, most_entries=8)
  assert cost(small) <= cost(start)


def compiled(plan, loss, args, mesh):
  """The collectives of a step as XLA compiles it, with gradients sharded as the parameters."""
  shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), plan.specs)
  described = jax.tree.map(
    lambda x, s: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=s),
    args,
    shardings,
  )
  step = jax.jit(jax.value_and_grad(loss), out_shardings=(None, shardings[0]))
  return ledger.collectives(step.lower(*described).compile().as_text())


def shape(*sizes, dtype=jnp.float32):
  return jax.ShapeDtypeStruct(sizes, dtype)


def mlp(params, batch):
  x, y = batch
  return jnp.mean((jnp.tanh(x @ params['in']) @ params['out'] - y) ** 2)


def test_two_layers_move_32_times_less_than_with_data_parallelism():
  """Widths 1024, 4096, 1024 and batch 256 on 8 devices: the values that a device sends per step."""
  mesh = runtime.make_mesh(model=DEVICES)
  args = (
    {'in': shape(1024, 4096), 'out': shape(4096, 1024)},
    (shape(256, 1024), shape(256, 1024)),
  )
  plan = planning.plan_shardings(
    mlp, *args, mesh=mesh, flops=1e12, bandwidth=1e9, latency=1e-6
  )
  assert plan.specs[0] == {'in': jax.P(None, 'model'), 'out': jax.P('model')}
  sent_values = [
    planning.link_bytes(c.kind, c.nbytes, DEVICES) / 4 for c in plan.collectives
  ]
  assert sent_values == [458_752]
  # On a slow network and fast devices, seconds are bytes.
  slow = planning.plan_shardings(
    mlp, *args, mesh=mesh, flops=1e30, bandwidth=4.0
  )
  loss = 2 * 7 / 8
  assert slow.data_parallel_seconds == pytest.approx(
    14_680_064 + loss, abs=1e-3
  )

  assert [c.operands for c in compiled(plan, plan.function, args, mesh)] == [
    ('f32[256,1024]',)
  ]


def convolutions(params, images):
  """Two convolutions, a dense layer and the classes."""
  x, classes = images
  for kernel in params['kernels']:
    x = jax.lax.conv_general_dilated(
      x, kernel, (1, 1), 'SAME', dimension_numbers=('NHWC', 'HWIO', 'NHWC')
    )
    x = jax.nn.relu(x).reshape(-1, x.shape[1] // 2, 2, x.shape[2], x.shape[3])
    x = x.max(axis=2)
  logits = x.reshape(x.shape[0], -1) @ params['dense']
  return optax.losses.softmax_cross_entropy_with_integer_labels(
    logits, classes
  ).mean()


def scanned(params, batch):
  """Residual layers in a loop, whose activations the backward pass computes again."""

  @jax.checkpoint
  def layer(x, kernels):
    x = x + jax.nn.relu(x @ kernels['up']) @ kernels['down']
    return x, x.mean()

  x, means = jax.lax.scan(layer, batch[0], params, reverse=True)
  return jnp.mean((x - batch[1]) ** 2) + means.sum()


def layers():
  params = {'up': shape(3, 64, 256), 'down': shape(3, 256, 64)}
  return params, (shape(32, 64), shape(32, 64))


def images():
  kernels = [shape(3, 3, 16, 64), shape(3, 3, 64, 64)]
  params = {'kernels': kernels, 'dense': shape(2 * 8 * 64, 16)}
  return params, (shape(16, 8, 8, 16), shape(16, dtype=jnp.int32))


@pytest.mark.parametrize(
  ('loss', 'args'), [(scanned, layers()), (convolutions, images())]
)
def test_the_compiled_step_sends_the_planned_bytes(loss, args):
  mesh = runtime.make_mesh(model=8)
  plan = planning.plan_shardings(
    loss, *args, mesh=mesh, flops=1e11, bandwidth=1e10, latency=1e-6
  )
  assert plan.seconds < plan.data_parallel_seconds
  found = compiled(plan, plan.function, args, mesh)
  assert sum(c.nbytes for c in found) == sum(c.nbytes for c in plan.collectives)


def test_training_with_a_plan_equals_training_on_one_device():
  """Ten steps of a small MLP, sharded over 8 devices, and inside of workers that are slices."""
  normal = np.random.default_rng(0).normal
  params = {
    'in': normal(0, 0.1, (32, 128)).astype(np.float32),
    'out': normal(0, 0.1, (128, 32)).astype(np.float32),
  }
  batch = tuple(normal(size=(2, 2, 16, 32)).astype(np.float32))
  one_worker = jax.tree.map(lambda x: x[0], batch)
  mesh = runtime.make_mesh(workers=2, model=4)
  plan = planning.plan_shardings(
    mlp,
    params,
    one_worker,
    mesh=mesh,
    axis_names=['model'],
    flops=1e10,
    bandwidth=1e10,
  )
  assert plan.specs[0] == {'in': jax.P(None, 'model'), 'out': jax.P('model')}

  def train(loss, workers, specs):
    tx = algorithms.allreduce_sgd(0.1, axis_name=workers.axis_name)

    def step(params, state, batch):
      gradients = jax.grad(loss)(params, batch)
      updates, state = tx.update(gradients, state, params)
      return optax.apply_updates(params, updates), state

    run = workers.spmd(step)
    rows = workers.replicate(params, specs)
    state = workers.init(tx, rows)
    history = []
    for _ in range(10):
      rows, state = run(rows, state, workers.place(batch))
      history.append(jax.tree.map(np.asarray, rows))
    assert specs is None or rows['in'].sharding.spec == jax.P(
      'workers', None, 'model'
    )
    return history

  planned = train(
    plan.function, runtime.on_mesh(mesh, 'workers'), plan.specs[0]
  )
  plain = train(mlp, runtime.emulate(2), None)
  for ours, expected in zip(planned, plain, strict=True):
    jax.tree.map(
      functools.partial(np.testing.assert_allclose, rtol=0, atol=1e-6),
      ours,
      expected,
    )
  assert np.abs(plain[-1]['in'][0] - params['in']).max() > 1e-3


def test_a_planned_loop_computes_the_same():
  mesh = runtime.make_mesh(data=2, model=4)
  params, batch = jax.tree.map(
    lambda x: np.random.default_rng(0).normal(0, 0.1, x.shape).astype(x.dtype),
    layers(),
  )
  plan = planning.plan_shardings(
    scanned, params, batch, mesh=mesh, flops=1e11, bandwidth=1e10
  )
  shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), plan.specs)
  step = jax.jit(jax.value_and_grad(plan.function), in_shardings=shardings)
  jax.tree.map(
    functools.partial(np.testing.assert_allclose, rtol=1e-5, atol=1e-6),
    step(params, batch),
    jax.jit(jax.value_and_grad(scanned))(params, batch),
  )


def test_a_plan_respects_the_memory():
  """With less memory the plan is slower; too little is refused, with what is needed."""
  args = (
    {'in': shape(4096, 4096), 'out': shape(4096, 4096)},
    (shape(1024, 4096), shape(1024, 4096)),
  )
  make = functools.partial(
    planning.plan_shardings,
    mlp,
    *args,
    mesh=AbstractMesh((2, 4), ('data', 'model')),
    flops=1e13,
    bandwidth={'data': 1e9, 'model': 1e11},
    latency=1e-5,
  )
  free = make()
  limited = make(memory=0.8 * free.memory)
  assert limited.memory <= 0.8 * free.memory
  assert limited.seconds > free.seconds
  with pytest.raises(
    ValueError, match=r'memory must be at least .* per device .* got 1e\+06'
  ):
    make(memory=1e6)


@pytest.mark.parametrize(
  ('arguments', 'message'),
  [
    ({'flops': 0}, r'flops must be a number > 0, got 0'),
    ({'bandwidth': -1}, r'bandwidth must be a number > 0, got -1'),
    ({'bandwidth': {'data': 1}}, r"bandwidth must be .*, got 'model'"),
    ({'latency': -1}, r'latency must be a number >= 0, got -1'),
    ({'axis_names': ['modle']}, r"did you mean 'model'"),
    ({'memory': 0}, r'memory must be a number > 0, got 0'),
    (
      {'mesh': AbstractMesh((2, 2, 2), ('a', 'b', 'c'))},
      r"axis_names must be at most 2 axes .*, got \['a', 'b', 'c'\]",
    ),
  ],
)
def test_refused_arguments(arguments, message):
  fields = {
    'mesh': AbstractMesh((8,), ('model',)),
    'flops': 1e12,
    'bandwidth': 1e9,
  }
  with pytest.raises(ValueError, match=f'^plan_shardings: .*{message}'):
    planning.plan_shardings(jnp.sum, shape(8), **fields | arguments)


def test_a_planned_function_refuses_other_shapes():
  mesh = runtime.make_mesh(model=8)
  plan = planning.plan_shardings(
    jnp.sum, shape(8), mesh=mesh, flops=1e12, bandwidth=1e9
  )
  with pytest.raises(ValueError, match='must have the planned shapes'):
    plan.function(jnp.zeros(16))


def test_a_bias_does_not_keep_the_batch_whole():
  def loss(params, x):
    return jnp.sum(jnp.tanh(x @ params['w'] + params['b'][None]) @ params['v'])

  params = {'w': shape(256, 256), 'b': shape(256), 'v': shape(256, 256)}
  plan = planning.plan_shardings(
    loss,
    params,
    shape(65536, 256),
    mesh=AbstractMesh((8,), ('model',)),
    flops=1e13,
    bandwidth=1e10,
  )
  assert plan.specs[1] == jax.P('model')
  products = 5 * 2 * 65536 * 256**2 / 8 / 1e13
  all_reduce = 2 * 7 / 8 * 4 * (2 * 256**2 + 256) / 1e10
  assert plan.seconds == pytest.approx(products + all_reduce, rel=0.01)
  assert plan.data_parallel_seconds == pytest.approx(plan.seconds)


def plan_for(loss, *args, mesh=None, **fields):
  mesh = mesh or runtime.make_mesh(model=8)
  speeds = {'flops': 1e11, 'bandwidth': 1e10}
  return planning.plan_shardings(loss, *args, mesh=mesh, **speeds | fields)


def test_a_loop_keeps_the_activations_of_all_layers_or_only_their_inputs():
  def memory(depth, wrap):
    def layer(x, kernels):
      return jnp.exp(x @ kernels[0]) @ kernels[1], None

    def loss(params, x):
      return jax.lax.scan(wrap(layer), x, params)[0].sum()

    params = shape(depth, 8, 32), shape(depth, 32, 8)
    return plan_for(loss, params, shape(8 * 2**16, 8)).memory

  x = 4 * 8 * 2**16
  for wrap, per_layer in [(lambda f: f, 5 * x), (jax.checkpoint, x)]:
    growth = (memory(24, wrap) - memory(4, wrap)) / 20
    assert growth == pytest.approx(per_layer, rel=0.01)


def test_a_recomputed_collective_counts_twice():
  def times(wrap):
    def layer(x, kernels):
      return jnp.sin(jnp.tanh(x @ kernels['up']) @ kernels['down']), None

    def loss(params, batch):
      return jax.lax.scan(wrap(layer), batch[0], params)[0].sum()

    plan = plan_for(loss, *layers())
    assert plan.specs[0]['up'] == jax.P(None, None, 'model')
    return sum(c.times for c in plan.collectives if c.nbytes == 4 * 32 * 64)

  assert times(jax.checkpoint) == times(lambda f: f) + 3


def test_only_accelerators_sum_a_recurrent_gradient_after_the_loop():
  def loss(kernel, xs):
    step = lambda h, x: (jnp.tanh(h @ kernel + x), None)  # noqa: E731
    return jax.lax.scan(step, xs[:, 0], xs.swapaxes(0, 1))[0].sum()

  for mesh, times in [(AbstractMesh((8,), ('model',)), 1), (None, 16)]:
    plan = plan_for(loss, shape(8, 8), shape(4096, 16, 8), mesh=mesh)
    assert [c.times for c in plan.collectives if c.nbytes == 256] == [times]


def test_a_plan_names_what_it_cannot_split():
  def loss(params, x):
    return (
      jnp.abs(jnp.fft.rfft(x @ params)).sum()
      + (x[:3, :5] @ params[:5, :7]).sum()
    )

  args = shape(16, 16), shape(64, 16)
  first, second = plan_for(loss, *args).unsplit
  assert first.startswith(f'fft of shape (64, 16) at {__file__}:')
  assert second.startswith('dot_general of shape (5, 7)')
  with pytest.raises(ValueError, match='are missing; fft .* cannot be split$'):
    plan_for(loss, *args, memory=100)


def test_a_function_without_a_gradient_gets_one_line():
  def loss(x):
    return jax.lax.while_loop(lambda x: x.sum() < 9, jnp.exp, x).sum()

  with pytest.raises(
    ValueError, match='^plan_shardings: .*while_loop'
  ) as error:
    plan_for(loss, shape(8))
  assert '\n' not in str(error.value)


def test_the_memory_that_an_error_asks_for_is_enough():
  with pytest.raises(ValueError, match='at least') as error:
    plan_for(scanned, *layers(), memory=1)
  needed = int(str(error.value).split()[6])
  assert plan_for(scanned, *layers(), memory=needed).memory <= needed


def with_own_shardings(params, batch):
  """A kernel under shard_map, a constraint, a branch, and a second result."""
  hidden = jax.lax.with_sharding_constraint(batch[0] @ params['up'][0], jax.P())
  spec = jax.P('model')
  hidden = jax.shard_map(jnp.tanh, in_specs=spec, out_specs=spec)(hidden)
  y = jax.lax.cond(
    hidden.sum() > 0, jnp.sin, jnp.cos, hidden @ params['down'][0]
  )
  return jnp.mean((y - batch[1]) ** 2), hidden.mean(0)


@pytest.mark.parametrize('explicit', [False, True])
def test_a_function_with_its_own_shardings_computes_the_same(explicit):
  auto = runtime.make_mesh(model=8)
  mesh = jax.make_mesh((8,), ('model',)) if explicit else auto
  args = jax.tree.map(
    lambda x: np.random.default_rng(0).normal(0, 0.1, x.shape).astype(x.dtype),
    layers(),
  )
  plan = plan_for(with_own_shardings, *args, mesh=mesh)
  assert [name.split()[0] for name in plan.unsplit] == ['cond']
  shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), plan.specs)
  step = jax.jit(jax.value_and_grad(plan.function, has_aux=True))
  results = step(*jax.device_put(args, shardings))
  with jax.set_mesh(auto):
    expected = jax.jit(jax.value_and_grad(with_own_shardings, has_aux=True))(
      *args
    )
  jax.tree.map(
    functools.partial(np.testing.assert_allclose, atol=1e-6), results, expected
  )


def test_a_planned_function_warns_of_other_operations():
  def loss(x):
    return jnp.sum(x.astype(jnp.float32))

  with pytest.warns(UserWarning, match='convert_element_type in place of the'):
    assert plan_for(loss, shape(8)).function(jnp.ones(8, jnp.bfloat16)) == 8


def test_a_plan_for_a_larger_mesh_than_the_one_that_is_set():
  args = {'in': shape(8, 64), 'out': shape(64, 8)}, (shape(64, 8),) * 2
  pod = AbstractMesh((64,), ('model',))
  with jax.set_mesh(runtime.make_mesh(data=8)):
    plan = plan_for(mlp, *args, mesh=pod, flops=1e6)
  assert plan.specs == plan_for(mlp, *args, mesh=pod, flops=1e6).specs


@pytest.mark.parametrize('axis_names', [None, ['model']])
def test_on_accelerators_the_compiler_decides_whether_a_plan_fits(
  axis_names, monkeypatch
):
  """The CPU's compiler stands in, with 300 kB that the estimate does not know."""
  mesh = runtime.make_mesh(workers=1 if axis_names is None else 2, model=4)
  args = {'in': shape(128, 128), 'out': shape(128, 128)}, (shape(512, 128),) * 2
  make = functools.partial(
    plan_for, mlp, *args, mesh=mesh, axis_names=axis_names
  )
  step_bytes = compiled_lib.step_bytes
  asked = []

  def padded(*arguments):
    asked.append(step_bytes(*arguments) + 3e5)
    return asked[-1]

  monkeypatch.setattr(compiled_lib, 'step_bytes', padded)
  monkeypatch.setattr(plan_lib, '_platform', lambda mesh: 'tpu')
  free = make(memory=1e9)
  assert not asked
  limit = 1.2 * free.memory
  smaller = make(memory=limit)
  assert asked[0] > limit >= asked[-1]
  assert asked[0] - 3e5 == pytest.approx(free.memory, rel=0.2)
  assert smaller.memory < free.memory
  with pytest.raises(ValueError, match='bytes are missing'):
    make(memory=1.2 * smaller.memory)


def test_a_plan_for_an_abstract_mesh_runs_on_the_mesh_that_is_set():
  args = (
    {'in': jnp.ones((8, 64)), 'out': jnp.ones((64, 8))},
    (jnp.ones((8, 8)),) * 2,
  )
  plan = plan_for(mlp, *args, mesh=AbstractMesh((8,), ('model',)), flops=1e6)
  assert plan.collectives
  expected = mlp(*args)
  with jax.set_mesh(runtime.make_mesh(model=8)):
    assert jax.jit(plan.function)(*args) == pytest.approx(expected)
  assert plan_for(mlp, *args, flops=1e6).function(*args) == pytest.approx(
    expected
  )

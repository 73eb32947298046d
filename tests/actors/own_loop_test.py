"""A user's own loop across sites. `tests/system/own_loop_test.py` has the real processes."""

import functools
import gc
import threading
import time
import weakref

import chex
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd.trainer.config.base import CALLS
from tests.actors import own_loops
from tests.actors.own_loops import (
  AXIS,
  PATIENCE,
  emulated,
  method_of,
  program,
  read,
)

pytest.importorskip('ray')
slow = pytest.mark.slow
assert_close = functools.partial(
  chex.assert_trees_all_close, rtol=1e-4, atol=1e-5
)


@pytest.fixture
def network(monkeypatch, tmp_path):
  return own_loops.Network(monkeypatch, tmp_path)


def leaves_at(site, step):
  return lambda workers, i, _: [*workers.local] == [site] and i == step


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['dense', *CALLS])
def test_sites_equal_emulated_workers(network, name):
  means = []
  hook = lambda workers, i, mean: i == 4 and means.append(np.array(mean()))  # noqa: E731
  script = program(method_of(name), 11, hook=hook, donate=('params', 'state'))
  expected = emulated(script, 3)
  for found in network.run(script, 3):
    assert_close(found, expected)
  assert_close(*means)


def with_statistics(w, batch):
  """Has batch normalization, dropout and in-batch negatives."""
  x = batch[0][:, 0] @ w
  x = (x - x.mean(0)[None]) / (x.std(0)[None] + 1)
  x *= jax.random.bernoulli(jax.random.key(0), 0.9, x.shape)
  others = jax.lax.all_gather(x, AXIS, tiled=True)
  return (
    own_loops.token_loss(w, batch) + jax.nn.logsumexp(x @ others.T, 1).mean()
  )


def with_halves(w, batch):
  """Compares the halves of the batch, after a loop that ends with the last example."""
  x = jax.lax.while_loop(lambda x: (x > 1).any(), lambda x: 0.7 * x, batch[0])
  chosen, rejected = jnp.split((x[:, 0] @ w).sum(1), 2)
  return -jax.nn.log_sigmoid(chosen - rejected).mean()


@pytest.mark.sampled
@pytest.mark.parametrize(
  'loss', [own_loops.token_loss, with_statistics, with_halves]
)
def test_survivors_keep_the_global_batch_and_their_gradient(network, loss):
  def run(**options):
    def hook(workers, i, _):
      return leaves_at(1, 2)(workers, i, _) or leaves_at(0, 5)(workers, i, _)

    return program(
      method_of('dense'), 8, loss=loss, **options or {'hook': hook}
    )

  expected = emulated(run(donate=()), 3)
  loops = []

  def script(workers):
    loops.append(workers)
    return run()(workers)

  assert_close(network.run(script, 3)[2], expected)
  for workers in loops:
    (gradients,) = (x for x in workers._cache.values() if isinstance(x, dict))
    assert len(gradients) == 1


@pytest.mark.sampled
@pytest.mark.parametrize('name', CALLS)
def test_a_site_leaves_and_returns(network, name):
  has_left, has_joined = threading.Event(), threading.Event()

  def hook(workers, i, mean):
    if i % 4 == 3:
      assert np.isfinite(mean()).all()
    if [*workers.local] == [0] and not has_left.is_set() and i == 10:
      return has_left.set() or True
    if [*workers.local] == [0] and has_left.is_set():
      has_joined.set()
    elif i > 16:
      has_joined.wait(1)

  script = program(method_of(name), 160, hook=hook, donate=('params', 'state'))
  head, sites = network.head(), [network.site(script, i, 2) for i in range(2)]
  is_refused = 'has left' in str(sites[0].result(PATIENCE)['mean'])
  assert is_refused == (
    name in ('local_steps', 'gossip')
  )  # These have own models.
  sites[0] = network.site(script, 0, 2)
  again, other = (x.result(PATIENCE) for x in sites)
  assert head.result(PATIENCE)
  assert [*other['losses']] == [*range(160)]
  assert 10 < [*again['losses']][1] < 159
  expected = emulated(program(method_of(name), 160), 2)
  assert again['checksum'] == other['checksum'] == expected['checksum']
  assert_close(again['mean'], other['mean'])
  loss = own_loops.token_loss(again['mean'], read(999))
  assert loss < 3 * own_loops.token_loss(expected['mean'], read(999)) + 0.01


@slow
@pytest.mark.parametrize('name', ['dense', 'local_steps'])
def test_a_run_that_all_sites_leave_resumes_exactly(network, name):
  method = method_of(name)
  early = program(method, 14, hook=lambda _, i, __: i == 10)
  assert_close(*network.run(early, 2), emulated(early, 2))
  expected = emulated(program(method, 14), 2)
  for first in (11, 14):  # The second time, it has already ended.
    for found in network.run(program(method, 14), 2):
      assert [*found['losses']] == [0, *range(first, 14)]
      assert_close(found | {'losses': 0}, expected | {'losses': 0})


@slow
@pytest.mark.parametrize('saves', [True, False])
def test_sites_outlive_their_head(network, saves, monkeypatch):
  if not saves:
    monkeypatch.setattr(dsgd.actors.Sites, 'checkpoint', lambda *_, **__: None)
  seen = []

  def hook(workers, i, _):
    seen.append(i)
    if i == 3 and seen.count(3) == 1:
      network.stop.set()

  script = program(method_of('dense'), 8, hook=hook)
  head, sites = network.head(), [network.site(script, i, 2) for i in range(2)]
  assert not head.result(PATIENCE)
  network.head()
  expected = emulated(program(method_of('dense'), 8), 2)
  for site in sites:
    assert_close(site.result(PATIENCE), expected)
  assert seen.count(1) == (2 if saves else 4)


@slow
def test_an_evaluation_may_outlast_the_timeout(network):
  def hook(workers, i, _):
    time.sleep(6 * ([*workers.local] == [0] and i == 1))

  for found in network.run(
    program(method_of('dense'), 4, hook=hook), 2, timeout=2
  ):
    assert [*found['losses']] == [0, 1, 2, 3]


@slow
def test_local_steps_send_only_at_the_end_of_a_round(network):
  def steps_with_messages(**options):
    counts = []

    def hook(workers, i, _):
      counts.extend([len(network.sent)] * ([*workers.local] == [0]))

    method = method_of('local_steps', period=4)
    network.workdir /= 'next'
    network.sent.clear()
    found = network.run(program(method, 8, hook=hook, **options), 2)[0]
    assert_close(found, emulated(program(method, 8, **options), 2))
    return counts

  # Each step gathers only its loss, since a site counts the tokens by itself.
  assert steps_with_messages()[2] in (6, 7)
  assert steps_with_messages(local_statistics=True)[1] <= 1


@slow
def test_a_site_may_read_only_its_own_data(network):
  def script(workers):
    tx = workers.wrap_optimizer(method_of('dense'))

    @workers.wrap_step
    def step(w, state, batch):
      loss, grads = jax.value_and_grad(own_loops.token_loss)(w, batch)
      updates, state = tx.update(grads, state, w)
      return w + updates, state, loss

    w = jnp.zeros((16, 8))
    state = tx.init(w)
    for i in workers.steps(3):
      parts = [read(3 * i + site) for site in workers.local]
      own = jax.tree.map(lambda *x: np.concatenate(x), *parts)
      w, state, loss = step(w, state, workers.place_local(own))
    return w, loss

  assert_close(*network.run(script, 2), emulated(script, 2))


@slow
@pytest.mark.parametrize('kind', ['Auto', 'Explicit'])
@pytest.mark.parametrize('name', ['dense', 'local_steps'])
def test_a_site_may_shard_its_model(network, name, kind):
  def script(workers, is_sharded=True):
    tx = workers.wrap_optimizer(method_of(name))

    @workers.wrap_step(donate=('w', 'state'))
    def step(w, state, base, batch):
      if is_sharded and kind == 'Auto':
        base = jax.lax.with_sharding_constraint(base, sharding)
      loss, grads = jax.value_and_grad(own_loops.token_loss)(w + base, batch)
      updates, state = tx.update(grads, state, w)
      return w + updates, state, loss

    w, base = jnp.zeros((16, 8)), jnp.full((16, 8), 0.1)
    if is_sharded:
      count = 2 + 2 * workers.local[0]  # The sites differ.
      types = (getattr(jax.sharding.AxisType, kind),)
      mesh = jax.make_mesh(
        (count,), ('fsdp',), types, devices=jax.devices()[:count]
      )
      sharding = jax.NamedSharding(mesh, jax.P(None, 'fsdp'))
      w, base = jax.device_put((w, base), sharding)
    state = tx.init(w)
    for i in workers.steps(9):
      w, state, loss = step(w, state, base, read(i))
      w = w + 0 * base if i == 3 else w
    for x in jax.tree.leaves((w, state)) if is_sharded else ():
      assert x.shape != w.shape or x.addressable_data(0).size == w.size // count
    return jax.device_get((w, loss, tx.mean_model(w, state)))

  expected = emulated(functools.partial(script, is_sharded=False), 2)
  assert_close(*network.run(script, 2), expected)


def linen(workers):
  """Has a `TrainState`, whose step begins as a number, and accumulates over calls."""
  import flax.linen as nn
  from flax.training import train_state

  model = nn.Dense(8)
  tx = workers.wrap_optimizer(dsgd.transforms.accumulate(method_of('dense'), 2))
  params = model.init(jax.random.key(0), read(0)[0])
  state = train_state.TrainState.create(
    apply_fn=model.apply, params=params, tx=tx
  )

  @workers.wrap_step
  def step(state, batch):
    grads = jax.grad(lambda x: jnp.mean(state.apply_fn(x, batch) ** 2))(
      state.params
    )
    return state.apply_gradients(grads=grads), optax.tree.norm(grads)

  for i in workers.steps(6):
    state, norm = step(state, read(i)[0])
  return state.params, state.step, norm


def lora(workers):
  """Has NNX objects with dropout, batch statistics and a frozen base."""
  from flax import nnx

  rngs = nnx.Rngs(0)
  model = nnx.Sequential(
    nnx.LoRALinear(16, 999, lora_rank=2, use_bias=False, rngs=rngs),
    nnx.Dropout(0.1, rngs=rngs),
    nnx.Linear(999, 8, use_bias=False, rngs=rngs),
    nnx.BatchNorm(8, rngs=rngs),
  )
  tx = workers.wrap_optimizer(method_of('dense'))
  optimizer = nnx.Optimizer(model, tx, wrt=nnx.LoRAParam)

  @workers.wrap_step
  def step(model, optimizer, batch):
    def loss(model):
      return jnp.mean((model(batch) - batch[:, :8]) ** 2)

    trained = nnx.DiffState(0, nnx.LoRAParam)
    optimizer.update(model, nnx.grad(loss, argnums=trained)(model))

  for i in workers.steps(4):
    step(model, optimizer, read(i)[0][:, 0])
  return jax.tree.leaves(nnx.state(model, nnx.Not(nnx.RngKey))), optimizer.step[
    ...
  ]


def equinox(workers):
  """Has a module with functions, and sets the learning rate between two steps."""
  import equinox as eqx

  model = eqx.nn.MLP(16, 8, 8, 1, key=jax.random.key(0))
  sgd = optax.inject_hyperparams(optax.sgd)(0.1)
  tx = workers.wrap_optimizer(optax.chain(dsgd.transforms.mean_over(AXIS), sgd))
  state = tx.init(eqx.filter(model, eqx.is_array))

  @workers.wrap_step
  def step(model, state, batch):
    grads = eqx.filter_grad(lambda f: jnp.mean(jax.vmap(f)(batch) ** 2))(model)
    updates, state = tx.update(grads, state, eqx.filter(model, eqx.is_array))
    return eqx.apply_updates(model, updates), state

  for i in workers.steps(4):
    state = optax.tree.set(state, learning_rate=jnp.float32(0.2 / (1 + i)))
    model, state = step(model, state, read(i)[0][:, 0])
  return jax.tree.leaves(eqx.filter(model, eqx.is_array))


@slow
@pytest.mark.parametrize('script', [linen, lora, equinox])
def test_a_framework_needs_no_change(network, script):
  with jax.numpy_rank_promotion('allow'):
    expected = emulated(script, 2)
  allowed = jax.numpy_rank_promotion('allow')(script)  # in that thread alone
  assert_close(*network.run(allowed, 2), expected)
  saved = dsgd.checkpoint.Checkpoints(network.workdir / 'checkpoints')
  assert not any('kernel' in x for x in saved.readers()) or script is not lora


def differing(**changes):
  """Returns a script in which site 1 has other settings."""

  def script(workers):
    is_odd = workers.local[0] == 1
    own = dict(rate=0.1, seed=0, power=2, key_from=99, batch=0, nan_at=99)
    own |= changes if is_odd else {}
    tx = workers.wrap_optimizer(method_of('dense', own['rate']))

    @workers.wrap_step
    def step(w, state, key, batch):
      noise = jax.random.normal(key, w.shape)
      grads = jax.grad(
        lambda w: jnp.mean(abs(batch @ (w + noise)) * own['power'])
      )(w)
      updates, state = tx.update(grads, state, w)
      return w + updates, state

    w = jax.random.normal(jax.random.key(own['seed']), (16, 8))
    state = tx.init(w)
    for i in workers.steps(6):
      key = jax.random.key(i + 7 * (i >= own['key_from']))
      w, state = step(w, state, key, read(i + own['batch'])[0])
    return w

  return script


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('change', 'text'),
  [
    ({'rate': 0.2}, 'code of the method on site 1'),
    ({'power': 3}, 'code of the step on site 1'),
    ({'seed': 1}, 'initial weights on site 1'),
    ({'key_from': 0}, "argument 'key' on site 1"),
    ({'batch': 1}, 'global without place_local'),
  ],
)
def test_sites_that_differ_at_the_start_get_one_line(network, change, text):
  head = network.head()
  sites = [network.site(differing(**change), i, 2) for i in range(2)]
  for x in (head, *sites):
    with pytest.raises(ValueError, match=text) as error:
      x.result(PATIENCE)
    assert '\n' not in str(error.value)


@slow
def test_a_site_with_another_key_is_dropped_and_harms_nothing(network):
  network.head()
  sites = [network.site(differing(key_from=3), i, 3) for i in range(3)]
  with pytest.raises(ValueError, match="'key' on site 1 .* at step 3"):
    sites[1].result(PATIENCE)
  assert_close(sites[0].result(PATIENCE), emulated(differing(), 3))


@slow
def test_a_gradient_that_is_not_finite_is_not_sent(network, monkeypatch):
  def spoiled(i):
    x, mask = read(i)
    x[0] *= np.nan if i == 3 else 1
    return x, mask

  monkeypatch.setattr(own_loops, 'read', spoiled)
  head = network.head()
  script = program(method_of('dense'), 6)
  for x in (*(network.site(script, i, 2) for i in range(2)), head)[::-1]:
    with pytest.raises(FloatingPointError, match='not finite at step 4'):
      x.result(PATIENCE)
  parcels = jax.tree.leaves([x[-1] for x in network.sent])
  assert parcels and all(np.isfinite(x).all() for x in parcels)
  saved = dsgd.checkpoint.Checkpoints(network.workdir / 'checkpoints')
  assert saved.latest_step() == 3


@slow
def test_a_mean_model_on_one_site_alone_is_refused(network):
  def hook(workers, i, mean):
    if workers.local[0] == 0 and i == 2:
      mean()

  script = program(method_of('local_steps'), 8, hook=hook)
  network.head()
  sites = [network.site(script, i, 2) for i in range(2)]
  with pytest.raises(ValueError, match='every site must call it'):
    sites[0].result(PATIENCE)
  assert len(sites[1].result(PATIENCE)['losses']) == 8


def test_a_wrong_use_is_named(network):
  workers = dsgd.runtime.across_sites('', AXIS, site=0, count=2)
  tx = workers.wrap_optimizer(method_of('dense'))

  def step(w, state, batch, passes=True):
    grads = jax.grad(lambda w: jnp.mean(batch * w))(w)
    updates, state = tx.update(grads, state, w if passes else None)
    return w + updates, state

  args = jnp.ones(()), tx.init(jnp.ones(())), jnp.ones(2)
  with pytest.raises(ValueError, match='remove the jit'):
    jax.jit(workers.wrap_step(step))(*args)
  with pytest.raises(ValueError, match='in each iteration of workers.steps'):
    workers.wrap_step(step)(*args)
  with pytest.raises(ValueError, match=r'update\(grads, state, params\)'):
    workers.wrap_step(lambda w, state, batch: step(w, state, batch, False))(
      *args
    )
  with pytest.raises(ValueError, match='each iteration must call'):
    list(workers.steps(2))
  with pytest.raises(ValueError, match='one loop'):
    list(workers.steps(2))
  with pytest.raises(ValueError, match='site must be'):
    dsgd.runtime.across_sites('', site=2, count=2)


@slow
def test_survivors_with_their_own_data_keep_their_gradient(network):
  loops = []

  def script(workers):
    loops.append(workers)
    tx = workers.wrap_optimizer(method_of('dense'))

    @workers.wrap_step
    def step(w, state, batch):
      grads = jax.grad(lambda w: jnp.mean((batch - w) ** 2))(w)
      updates, state = tx.update(grads, state, w)
      return w + updates, state

    w = jnp.zeros(())
    state, own = tx.init(w), jnp.full(2, workers.local[0], float)
    for i in workers.steps(200):
      w, state = step(w, state, workers.place_local(own))
      if leaves_at(2, 3)(workers, i, None):
        break
    return w

  assert network.run(script, 3, min_sites=2)[0] == pytest.approx(0.5, abs=0.01)
  for workers in loops:
    (gradients,) = (x for x in workers._cache.values() if isinstance(x, dict))
    assert len(gradients) == 1


@slow
def test_a_site_holds_no_array_of_an_earlier_step(network):
  def script(workers):
    tx = workers.wrap_optimizer(method_of('dense'))

    @workers.wrap_step
    def step(w, state, batch):
      grads = jax.grad(own_loops.token_loss)(w, batch)
      updates, state = tx.update(grads, state, w)
      return w + updates, state

    w = jnp.zeros((16, 8))
    state, earlier = tx.init(w), []
    for i in workers.steps(6):
      earlier.append(weakref.ref(w))
      w, state = step(w, state, read(i))
      gc.collect()
      assert all(x() is None for x in earlier[:-1])

  network.run(script, 2)


@slow
@pytest.mark.parametrize('whole_state', [True, False])
@pytest.mark.parametrize('name', CALLS)
def test_all_sites_resume_from_the_checkpoint_of_a_survivor(
  network, name, whole_state
):
  def hook(workers, i, _):
    return leaves_at(0, 2)(workers, i, _) or i == 7

  method = method_of(name)
  saved = network.run(
    program(method, 16, hook=hook), 2, whole_state=whole_state
  )[1]
  first, second = network.run(program(method, 16), 2, whole_state=whole_state)
  assert [*first['losses']] == [0, *range(8, 16)]
  assert first['losses'][0] == saved['losses'][7] > first['losses'][15]
  assert (
    first['checksum']
    == emulated(program(method_of('dense'), 16), 2)['checksum']
  )
  assert_close(first, second)


@slow
def test_one_site_is_plain_optax(network):
  (found,) = network.run(program(method_of('local_steps'), 3), 1)
  w, adam = jax.random.normal(jax.random.key(0), (16, 8)) / 4, optax.adam(0.02)
  state = adam.init(w)
  for i in range(3):
    updates, state = adam.update(
      jax.grad(own_loops.token_loss)(w, read(i)), state
    )
    w += updates
  assert_close(found['params'], w)


@slow
def test_a_step_may_accumulate_skip_and_keep_a_flat_state(network):
  def script(workers):
    tx = workers.wrap_optimizer(method_of('dense'), flat=True)

    @workers.wrap_step(batch_axis=1, donate=('w', 'state'))
    def step(w, state, batch):
      def add(total, part):
        return total + jax.grad(own_loops.token_loss)(w, part), None

      grads, _ = jax.lax.scan(add, jnp.zeros_like(w), batch)
      updates, new = tx.update(grads, state, w)
      choose = functools.partial(jnp.where, jnp.isfinite(grads).all())
      return jax.tree.map(choose, (w + updates, new), (w, state))

    w = jnp.zeros((16, 8))
    state = tx.init(w)
    for i in workers.steps(6):
      x, mask = jax.tree.map(lambda *x: np.stack(x), read(i), read(i + 9))
      x[0, 0] *= np.nan if i in (1, 4) else 1
      w, state = step(w, state, (x, mask))
      if leaves_at(1, 2)(workers, i, None):
        break
    return w

  assert_close(network.run(script, 3)[0], emulated(script, 3))


@slow
@pytest.mark.parametrize(
  'passed_on', [lambda x: x, jnp.copy], ids=['itself', 'copy']
)
def test_a_history_of_losses_must_be_among_the_results(network, passed_on):
  def script(workers):
    tx = workers.wrap_optimizer(method_of('dense'))

    @workers.wrap_step
    def step(w, state, history, batch):
      loss, grads = jax.value_and_grad(own_loops.token_loss)(w, batch)
      updates, state = tx.update(grads, state, w)
      return w + updates, state, (loss, passed_on(history[0]))

    w, history = jnp.zeros((16, 8)), (jnp.zeros(()), jnp.ones(()))
    state = tx.init(w)
    for i in workers.steps(3):
      w, state, history = step(w, state, history, read(i))
    return history

  if passed_on is jnp.copy:
    return assert_close(*network.run(script, 2), emulated(script, 2))
  with pytest.raises(ValueError, match="'history/1' must not be an earlier"):
    network.run(script, 2)

"""What a wrapped step does after `update` is right, or a message and `verify` name the cause."""

import functools
import types

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import transforms
from tests.laws.methods_test import METHODS
from tests.runtime import meaning_test as meaning
from tests.runtime.meaning_test import EXTRA, PARAMS, batch_of
from tests.runtime.wrapped_step_test import (
  AXIS,
  EMULATED,
  MEAN,
  SGD,
  W,
  on_mesh,
)

slow = pytest.mark.slow
each, add, scale = jax.tree.map, optax.apply_updates, optax.tree.scale
HERE = r'after_update_test\.py:\d+'
LOCAL = dsgd.algorithms.local_sgd(0.1, 2, axis_name=AXIS)
GOOD, BAD = batch_of(16), batch_of(16)
BAD['x'][5] = np.inf


def plain_loss(params, batch, extra):
  return meaning.losses_of(params, batch).mean(), ()


def step_of(tx, after, loss=plain_loss):
  """`after` gets the step's values as attributes, and returns its results."""

  def step(params, state, batch, extra):
    (value, _), grads = jax.value_and_grad(loss, has_aux=True)(
      params, batch, extra
    )
    updates, new_state = tx.update(grads, state, params)
    return after(
      types.SimpleNamespace(
        params=params, updates=updates, grads=grads, loss=value, state=new_state,
        old=(params, state), new=(add(params, updates), new_state), rate=10 / extra['total'],
      )
    )  # fmt: skip

  return step


def program(method, after, workers=EMULATED, **options):
  tx = workers.wrap_optimizer(method)
  step = jax.jit(workers.wrap_step(step_of(tx, after), **options))
  return step, (PARAMS, tx.init(PARAMS), GOOD, EXTRA)


def assert_close(actual, expected):
  each(
    lambda x, y: np.testing.assert_allclose(x, y, 1e-4, 1e-5),
    *jax.device_get((actual, expected)),
  )


def all_finite(tree):
  return jnp.array([jnp.isfinite(x).all() for x in jax.tree.leaves(tree)]).all()


def any_faulty(tree):
  flags = [(jnp.isnan(x) | jnp.isinf(x)).any() for x in jax.tree.leaves(tree)]
  return functools.reduce(jnp.logical_or, flags, False)


def by_leaf(function):
  return lambda s: each(functools.partial(function, s), s.params, s.updates)


APPLIED = {
  'plain': lambda s: s.new[0],
  'twice_negated': by_leaf(lambda s, x, u: x - (-u)),
  'clamped': by_leaf(lambda s, x, u: jnp.clip(x + u, -0.5, 0.5)),
  'nonnegative': by_leaf(lambda s, x, u: jnp.where(x + u < 0, 0, x + u)),
  'normalized': by_leaf(lambda s, x, u: 3 * (x + u) / jnp.linalg.norm(x + u)),
  'decayed_first': by_leaf(lambda s, x, u: (1 - s.rate) * x + u),
  'decayed_last': by_leaf(lambda s, x, u: 0.99 * (x + u)),
  'pruned': by_leaf(lambda s, x, u: (x + u) * (jnp.abs(x) > 0.1)),
  'in_jit': lambda s: jax.jit(add)(s.params, s.updates),
}
REVERSED = {
  'rate': by_leaf(lambda s, x, u: x - s.rate * u),
  'with_decay': by_leaf(lambda s, x, u: x - 0.1 * (u + 0.1 * x)),
  'subtracted': by_leaf(lambda s, x, u: x - u),
}
CHANGED = {
  'halved': by_leaf(lambda s, x, u: x + u / 2),
  'scheduled': by_leaf(lambda s, x, u: x + (1 - 50 * s.rate) * u),
  'clipped': by_leaf(lambda s, x, u: x + jnp.clip(u, -1e-3, 1e-3)),
  'masked': by_leaf(lambda s, x, u: x + u * (x > 0)),
  'frozen': by_leaf(lambda s, x, u: jnp.where(x > 0, x + u, x)),
  'interpolated': lambda s: optax.incremental_update(s.new[0], s.params, 0.5),
}
CONDITIONS = {
  'gradients': lambda s: all_finite(s.grads),
  'faulty': lambda s: ~any_faulty(s.grads),
  'counted': lambda s: ~optax.skip_not_finite(s.grads, 0, None)[0],
  'norm': lambda s: jnp.isfinite(optax.tree.norm(s.grads)),
  'loss': lambda s: (s.loss < 1e4) & jax.jit(all_finite)(s.grads),
}
ROLLBACKS = {
  'where': optax.tree.where,
  'select': lambda flag, *both: each(
    functools.partial(jax.lax.select, flag), *both
  ),
  'cond': lambda flag, new, old: jax.lax.cond(flag, lambda: new, lambda: old),
}


def compositions():
  """Each method meets two losses. Only those with one model may also change their updates."""
  rng = np.random.default_rng(0)
  for i, (*loss, _) in enumerate(meaning.compositions(10, seed=2)):
    name = [*METHODS][i % len(METHODS)]
    forms = APPLIED if name in ('gossip', 'local_steps') else REVERSED | CHANGED
    case = (
      name,
      *(str(rng.choice([*x])) for x in (forms, CONDITIONS, ROLLBACKS)),
      *loss,
    )
    yield case


@slow
@pytest.mark.parametrize('case', list(compositions()), ids=meaning.name_of)
def test_a_composed_step_does_with_a_methods_updates_what_the_unwrapped_one_does(
  case,
):
  name, form, condition, rollback, *parts = case

  def after(s):
    is_good = CONDITIONS[condition](s)
    new = (APPLIED | REVERSED | CHANGED)[form](s), s.state
    return *ROLLBACKS[rollback](is_good, new, s.old), is_good, s.grads

  options = {'period': 2} if name == 'local_steps' else {}
  tx = EMULATED.wrap_optimizer(METHODS[name](optax.adam(0.01), **options))
  loss = meaning.composed(*parts)
  step, bare = (
    jax.jit(EMULATED.wrap_step(step_of(tx, x, loss)))
    for x in (after, lambda s: (s.updates, s.state))
  )

  @jax.jit
  def referee(results, *args):
    given = types.SimpleNamespace(update=lambda *_: results)
    return step_of(given, after, loss)(*args)

  args = PARAMS, tx.init(PARAMS)
  for batch in (GOOD, BAD, GOOD):
    expected = referee(bare(*args, batch, EXTRA), *args, batch, EXTRA)
    is_first = not args[1].steps.any()
    *args, is_good, grads = step(*args, batch, EXTRA)
    assert is_good == (batch is GOOD)
    assert_close(tuple(args), expected[:2])
    if is_first:  # Later, workers may have their own models.
      assert_close(grads, expected[3])


@pytest.mark.sampled
@pytest.mark.parametrize('form', APPLIED)
def test_a_decay_or_a_projection_does_not_warn(form):
  def after(s):
    return APPLIED[form](s), s.state, optax.tree.norm(scale(-s.rate, s.updates))

  step, args = program(LOCAL, after)
  assert step.eval_shape(*args)[2].shape == ()


@pytest.mark.sampled
@pytest.mark.parametrize('form', REVERSED | CHANGED)
def test_changed_updates_are_named_where_workers_have_their_own_models(form):
  step, args = program(
    LOCAL, lambda s: ((REVERSED | CHANGED)[form](s), s.state)
  )
  verb = 'reverses' if form in REVERSED else 'changes'
  with pytest.raises(
    ValueError, match=f'{verb} its updates at .*{HERE}.* inside the method'
  ):
    step.trace(*args)
  largest = dsgd.verify(step, *args).differences[0]
  assert "workers' update" in largest.name and largest.error > 0.1


@slow
def test_reversed_updates_are_refused_unless_rounds_have_one_step():
  def trace(name, form, **options):
    step, args = program(
      METHODS[name](SGD, **options), lambda s: (REVERSED[form](s), s.state)
    )
    step.trace(*args)

  for name, options in (
    ('gossip', {}),
    ('local_steps', {}),
    ('error_feedback', {'delay': 1}),
  ):
    with pytest.raises(ValueError, match=f'reverses its updates at .*{HERE}'):
      trace(name, 'subtracted', **options)
  trace('local_steps', 'rate', period=1)


@slow
def test_a_dropped_update_is_refused_unless_the_optimizer_freezes_its_leaf():
  def after(s):
    return s.new[0] | {'bias': s.params['bias']}, s.state

  step, args = program(LOCAL, after)
  with pytest.raises(ValueError, match='drops an update'):
    step.trace(*args)
  frozen = optax.selective_transform(
    SGD, freeze_mask={'bias': True, 'kernel': False}
  )
  step, args = program(METHODS['local_steps'](frozen), after)
  step.trace(*args)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'options'),
  [('gossip', {}), ('local_steps', {}), ('sign_momentum', {'delay': 1})],
)
def test_a_factor_after_the_method_in_a_chain_is_named(name, options):
  def init(*links):
    jax.eval_shape(EMULATED.wrap_optimizer(optax.chain(*links)).init, PARAMS)

  method = METHODS[name](SGD, **options)
  rate = optax.scale_by_learning_rate(
    optax.warmup_cosine_decay_schedule(0, 1, 5, 9)
  )
  with pytest.raises(ValueError, match=f'{HERE} reverses.* inside the method'):
    init(method, optax.add_decayed_weights(0.1), rate)
  with pytest.raises(ValueError, match=f'{HERE} scales'):
    init(method, optax.contrib.reduce_on_plateau())

  def project(updates, x):
    return optax.tree.sub(
      optax.projections.projection_l2_ball(add(x, updates), 2), x
    )

  guarded = transforms.skip_nonfinite(
    transforms.accumulate(method, 2), axis_name=AXIS
  )
  init(
    optax.scale(0.5),
    guarded,
    optax.zero_nans(),
    optax.keep_params_nonnegative(),
    optax.stateless(project),
  )


@slow
@pytest.mark.parametrize('inside', [1, 2])
def test_the_remedy_lets_a_loop_set_the_learning_rate(inside):
  def models(optimizer, set_rate):
    tx = on_mesh(model=inside).wrap_optimizer(METHODS['local_steps'](optimizer))

    @jax.jit
    @tx.workers.wrap_step
    def step(params, state, batch, rate):
      return step_of(tx, lambda s: s.new)(
        params, set_rate(state, rate), batch, EXTRA
      )

    return tx.mean_model(
      *step(PARAMS, tx.init(PARAMS), GOOD, jnp.float32(0.01))
    )

  injected = optax.inject_hyperparams(optax.adam)(1.0)
  assert_close(
    models(injected, lambda x, rate: optax.tree.set(x, learning_rate=rate)),
    models(optax.adam(0.01), lambda x, _: x),
  )


def test_a_field_of_the_optimizer_s_state_names_the_way_to_set_it():
  injected = optax.inject_hyperparams(optax.adam)(1.0)
  method = dsgd.quantized_all_reduce(injected, axis_name=AXIS)
  state = jax.eval_shape(EMULATED.wrap_optimizer(method).init, PARAMS)
  with pytest.raises(
    AttributeError, match=r'optax\.tree\.set\(state, learning_rate'
  ):
    state.hyperparams['learning_rate'] = 0.1


@slow
@pytest.mark.flax
@pytest.mark.parametrize('inside', [1, 2])
def test_dynamic_scale_has_the_scale_and_the_skipped_steps_of_the_unwrapped_program(
  inside,
):
  from flax.training.dynamic_scale import DynamicScale

  def half_loss(params, batch):
    kernel, x = optax.tree.cast((params['kernel'], batch['x']), jnp.float16)
    return jnp.mean(jnp.float32(x @ kernel) ** 2) + params['bias'].sum()

  def run(tx, wrap):
    @jax.jit
    @wrap
    def step(params, state, scale, batch):
      scale, is_finite, _, grads = scale.value_and_grad(half_loss)(
        params, batch
      )
      updates, new = tx.update(grads, state, params)
      return *optax.tree.where(
        is_finite, (add(params, updates), new), (params, state)
      ), scale

    start = DynamicScale(
      growth_interval=1, scale=jnp.float32(8), fin_steps=jnp.int32(0)
    )
    args, seen = (PARAMS, tx.init(PARAMS), start), []
    for batch in (GOOD, BAD, GOOD, GOOD, BAD):
      args = jax.block_until_ready(step(*args, batch))
      seen.append((float(args[2].scale), int(args[2].fin_steps)))
    return seen, step, args

  tx = on_mesh(model=inside).wrap_optimizer(LOCAL)
  seen, step, args = run(tx, tx.workers.wrap_step)
  assert seen == run(SGD, lambda x: x)[0]
  assert (args[1].steps == 3).all() and all_finite(args[:2])
  assert not dsgd.verify(step, *args, GOOD).differences
  report = dsgd.audit(
    step, *args, jax.device_put(GOOD, tx.workers.sharding), axis_name=AXIS
  )
  assert report.between.step == 6 * inside  # One flag for all leaves


@slow
def test_a_threshold_for_the_norm_skips_on_all_workers():
  def after(s):
    return optax.tree.where(optax.tree.norm(s.grads) < 20, s.new, s.old)

  step, (*args, _, _) = program(LOCAL, after)
  spike = GOOD | {
    'x': GOOD['x'] * np.where(np.arange(16), 1, 1e4)[:, None, None]
  }
  counts = [step(*args, x, EXTRA)[1].steps.tolist() for x in (GOOD, spike)]
  assert counts == [[1] * W, [0] * W]


@pytest.mark.sampled
@pytest.mark.parametrize('condition', CONDITIONS)
def test_a_fault_on_one_worker_skips_the_step_on_all(condition):
  step, (*args, _, _) = program(
    LOCAL, lambda s: optax.tree.where(CONDITIONS[condition](s), s.new, s.old)
  )
  assert step(*args, GOOD, EXTRA)[1].steps.all()
  assert_close(step(*args, BAD, EXTRA), tuple(args))


@slow
def test_one_worker_may_roll_back_too():
  def after(s):
    return optax.tree.where(all_finite(s.grads), s.new, s.old)

  step, (*args, _, _) = program(MEAN, after, dsgd.runtime.emulate(1))
  for batch in (GOOD, BAD):
    expected = jax.jit(step_of(SGD, after))(
      PARAMS, SGD.init(PARAMS), batch, EXTRA
    )
    assert_close(step(*args, batch, EXTRA)[0], expected[0])


@slow
def test_a_rollback_without_the_state_is_refused():
  def after(s):
    return optax.tree.where(all_finite(s.grads), s.new[0], s.params), s.state

  step, args = program(METHODS['error_feedback'](SGD), after)
  with pytest.raises(ValueError, match=f'{HERE}.* roll the state back too'):
    step.trace(*args)


def by_keyword(grads, state, params, *, loss, tokens, is_finite, **_):
  return grads, jnp.array([loss, tokens, ~is_finite], float)


def by_key(grads, state, params, **extra):
  return by_keyword(
    grads,
    state,
    params,
    **{x: extra[x] for x in ('loss', 'tokens', 'is_finite')},
  )


def by_check(grads, state, params, *, tokens=None, **extra):
  if tokens is None:
    raise ValueError('Tokens must be given.')
  return by_key(grads, state, params, tokens=tokens, **extra)


@pytest.mark.sampled
@pytest.mark.parametrize('update', [by_keyword, by_key, by_check])
def test_the_scalars_that_an_optimizer_requires_are_those_of_the_global_batch(
  update,
):
  recorder = optax.GradientTransformationExtraArgs(
    lambda _: jnp.zeros(3), update
  )
  tx = EMULATED.wrap_optimizer(optax.chain(recorder, LOCAL))

  def step(params, state, batch, tx=tx):
    (loss, _), grads = jax.value_and_grad(plain_loss, has_aux=True)(
      params, batch, None
    )
    loss += optax.tree.norm(params)
    extra = {
      'loss': loss,
      'tokens': batch['mask'].sum(),
      'is_finite': all_finite(grads),
    }
    return tx.update(grads, state, params, **extra)[1]

  wrapped = jax.jit(EMULATED.wrap_step(step))
  dense = jax.jit(functools.partial(step, tx=recorder))
  for batch in (GOOD, BAD):
    seen = wrapped(PARAMS, tx.init(PARAMS), batch).method[0]
    assert_close(seen, np.tile(dense(PARAMS, None, batch), (W, 1)))


@slow
def test_a_returned_gradient_costs_only_if_it_is_read_and_audit_names_it():
  workers = on_mesh()
  step, (*args, batch, _) = program(LOCAL, lambda s: (*s.new, s.grads), workers)
  args = *args, jax.device_put(batch, workers.sharding), EXTRA
  assert dsgd.audit(jax.jit(lambda *x: step(*x)[:2]), *args).between.step == 0
  assert 'a returned gradient' in dsgd.audit(step, *args).findings[0]


@slow
def test_a_running_metric_may_have_the_shape_of_a_parameter():
  tx = EMULATED.wrap_optimizer(MEAN)

  def counts(total, batch):
    return total.at[batch['x'].argmax(-1), batch['labels']].add(1)

  @jax.jit
  @EMULATED.wrap_step
  def step(params, state, batch, total):
    return step_of(tx, lambda s: s.new)(params, state, batch, EXTRA), counts(
      total, batch
    )

  total = jnp.ones((6, 7))
  assert_close(
    step(PARAMS, tx.init(PARAMS), GOOD, total)[1], counts(total, GOOD)
  )


def without_params(tx):
  return types.SimpleNamespace(
    update=lambda grads, state, _: tx.update(grads, state)
  )


@slow
@pytest.mark.parametrize('inside', [1, 2])
def test_update_needs_no_params_unless_the_method_does(inside):
  def run(method, change, loss):
    tx = on_mesh(model=inside).wrap_optimizer(method)
    step = tx.workers.wrap_step(step_of(change(tx), lambda s: s.new, loss))
    return jax.jit(step)(PARAMS, tx.init(PARAMS), GOOD, EXTRA)[0]

  # Its weights of classes have the shape of the bias, but are no parameters.
  loss = meaning.composed('plain', 'plain', 'weights', 'plain', 'count')
  method = METHODS['error_feedback'](optax.adam(0.1))
  assert_close(
    run(method, without_params, loss), run(method, lambda x: x, loss)
  )
  assert_close(
    *(
      run(MEAN, x, meaning.root_mean_square)
      for x in (without_params, lambda x: x)
    )
  )
  with pytest.raises(ValueError, match='needs params'):
    run(LOCAL, without_params, loss)


@slow
@pytest.mark.parametrize(
  'apply', [jax.jit(add), lambda params, updates: updates]
)
def test_without_params_a_sum_of_updates_is_not_taken_for_the_parameters(apply):
  """Else a divisor that depends on the parameters would be shared, and its cotangent would not."""
  tx = EMULATED.wrap_optimizer(MEAN)

  def step(params, state, batch, total):
    grads = jax.grad(lambda x: 1 / plain_loss(x, batch, None)[0])(params)
    updates, state = tx.update(grads, state)
    return apply(params, updates), state, add(total, updates)

  found = jax.jit(EMULATED.wrap_step(step))(
    PARAMS, tx.init(PARAMS), GOOD, PARAMS
  )
  grads = jax.grad(lambda x: 1 / plain_loss(x, GOOD, None)[0])(PARAMS)
  assert_close(found[2], add(PARAMS, scale(-0.1, grads)))


@slow
@pytest.mark.parametrize('dtype', ['int32', 'float32'])
@pytest.mark.parametrize('in_init', [False, True])
def test_a_leaf_without_a_gradient_gets_no_update(dtype, in_init):
  params = PARAMS | {'other': np.ones(3, dtype)}

  def updates(method):
    tx = EMULATED.wrap_optimizer(method)

    def step(params, state, batch):
      grads, _ = jax.grad(plain_loss, has_aux=True)(
        params | {'other': None}, batch, None
      )
      return tx.update(grads, state, params)[0], grads

    state = tx.init(params if in_init else params | {'other': None})
    return jax.jit(EMULATED.wrap_step(step))(params, state, GOOD)

  found, grads = updates(MEAN)
  assert_close(found, scale(-0.1, grads))
  if in_init and dtype == 'float32':
    with pytest.raises(ValueError, match="'other' must have a gradient"):
      updates(LOCAL)
  else:
    assert updates(LOCAL)[0]['other'] is None


@slow
def test_verify_sees_past_the_update_and_says_what_it_left_out(capsys):
  def after(s):
    jax.debug.callback(lambda _: None, s.loss)
    return (
      *s.new,
      optax.tree.norm(s.updates) / s.grads['bias'].max(),
      s.loss.astype(jnp.bfloat16),
    )

  step, args = program(MEAN, after)
  report = dsgd.verify(step, *args)
  assert [x.name for x in report.differences] == ["the result '2'"]
  assert report.tolerance < 1e-3 < report.widest
  *_, largest, optimizer, callback = capsys.readouterr().out.splitlines()
  assert largest.startswith('The largest error is 0.')
  assert optimizer == 'Not compared: the optimizer.'
  assert 'after_update_test.py' in callback and 'once per worker' in callback


def test_a_count_of_faults_that_is_compared_with_zero_skips_on_all_workers():
  def after(s):
    count = sum((~jnp.isfinite(x)).sum() for x in jax.tree.leaves(s.grads))
    return optax.tree.where(count == 0, s.new, s.old)

  step, (*args, _, _) = program(LOCAL, after)
  assert_close(step(*args, BAD, EXTRA), tuple(args))

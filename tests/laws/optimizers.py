"""All optimizers of optax, found by inspection, and the chains that programs build of them."""

import inspect
import warnings

import jax
import jax.numpy as jnp
import optax
from optax import contrib

RATE, DECAY = 0.01, 0.2
# The arguments without a default, and those whose default hides what they do
_ARGUMENTS = {
  'learning_rate': RATE,
  'weight_decay': DECAY,
  'weight_decay_rate': RATE * DECAY,
  'key': 0,
}
# What is no optimizer of one gradient per step
_OTHERS = {
  'dpsgd': 'takes a gradient per example',
  'sophia': 'takes the loss function',
  'lbfgs': 'has a line search, which takes the loss function',
}


def _with_arguments(function):
  names = inspect.signature(function).parameters
  with warnings.catch_warnings(action='ignore', category=DeprecationWarning):
    return function(**{k: x for k, x in _ARGUMENTS.items() if k in names})


def _is_optimizer(name, function):
  """Optimizers have a learning rate, unlike their parts. Wrappers take an optimizer."""
  if not inspect.isfunction(function) or name.startswith(('_', 'scale_by_')):
    return False
  names = set(inspect.signature(function).parameters)
  has_rate = names & {'learning_rate', 'max_learning_rate'}
  is_wrapper = names & {'base_optimizer', 'optimizer'}
  return has_rate and not is_wrapper and name not in _OTHERS


OF_OPTAX = {
  name: _with_arguments(function)
  for module in (optax, contrib)
  for name, function in vars(module).items()
  if _is_optimizer(name, function)
}

SCHEDULE = optax.linear_schedule(RATE, RATE / 2, 100)
ADAM = optax.adam(RATE)
ADAMW = optax.adamw(SCHEDULE, weight_decay=DECAY)
SGD = optax.sgd(RATE, momentum=0.9)
MUON = contrib.muon(SCHEDULE, weight_decay=DECAY)


def _average_weights(updates, average, params):
  return updates, optax.incremental_update(params, average, 0.01)


def _average_new_weights(updates, average, params):
  return _average_weights(
    updates, average, optax.apply_updates(params, updates)
  )


def _copy(params):
  return jax.tree.map(jnp.copy, params)


def _clip_by(factor):
  def clip(updates, params):
    return optax.tree.scale(factor(optax.tree.norm(updates)), updates)

  return optax.stateless(clip)


def before(part):
  return lambda tx: optax.chain(part, tx)


def after(part):
  return lambda tx: optax.chain(tx, part)


# Wrappers that change no update of these tests
INERT = {
  'clip_by_global_norm': before(optax.clip_by_global_norm(1e6)),
  'clip_by_minimum': before(_clip_by(lambda x: jnp.minimum(1, 1e6 / x))),
  'clip_by_maximum': before(_clip_by(lambda x: 1e6 / jnp.maximum(x, 1e6))),
  'clip_by_where': before(_clip_by(lambda x: jnp.where(x > 1e6, 1e6 / x, 1))),
  'clip_by_block_rms': before(optax.clip_by_block_rms(1e6)),
  'adaptive_grad_clip': before(optax.adaptive_grad_clip(1e9)),
  'clip_after': after(optax.clip(1e6)),
  'clip_by_global_norm_after': after(optax.clip_by_global_norm(1e6)),
  'zero_nans': before(optax.zero_nans()),
  'zero_nans_after': after(optax.zero_nans()),
  'apply_if_finite': lambda tx: optax.apply_if_finite(tx, 5),
  'multi_steps': lambda tx: optax.MultiSteps(
    optax.chain(optax.clip_by_global_norm(1e6), tx),
    1,
    should_skip_update_fn=optax.skip_not_finite,
  ),
  'inject_hyperparams': lambda tx: optax.inject_hyperparams(
    lambda limit: optax.chain(optax.clip(limit), tx)
  )(1e6),
  'partition': lambda tx: optax.partition(
    {'kernel': tx, 'bias': tx}, lambda x: {k: k for k in x}
  ),
  'masked': lambda tx: optax.masked(tx, lambda x: dict.fromkeys(x, True)),
  'reduce_on_plateau': after(contrib.reduce_on_plateau(patience=10**6)),
  'average': after(optax.GradientTransformation(_copy, _average_weights)),
  'average_after': after(
    optax.GradientTransformation(_copy, _average_new_weights)
  ),
  'jit': lambda tx: optax.GradientTransformation(tx.init, jax.jit(tx.update)),
}


def _with_penalty(penalty):
  def add(u, x):
    return u + DECAY * penalty(x)

  return optax.chain(
    optax.scale_by_adam(),
    optax.stateless_with_tree_map(add),
    optax.scale(-RATE),
  )


def as_difference(tx, project=lambda x: x):
  return optax.chain(
    tx, optax.stateless_with_tree_map(lambda u, x: project(x + u) - x)
  )


def _after_adam(function):
  return optax.chain(
    optax.scale_by_adam(), optax.stateless_with_tree_map(function)
  )


CHAINS = {
  'sgd_momentum': SGD,
  # Its momentum multiplies the decay by ten.
  'sgd_l2': optax.chain(optax.add_decayed_weights(DECAY / 10), SGD),
  'adam_l2': optax.chain(optax.add_decayed_weights(DECAY), ADAM),
  'adagrad_ema': optax.chain(optax.adagrad(RATE), optax.ema(0.9)),
  'adafactor_momentum': optax.adafactor(
    RATE, 4, momentum=0.9, weight_decay_rate=RATE * DECAY
  ),
  'lamb_then_decay': optax.chain(
    optax.lamb(RATE), optax.add_decayed_weights(-RATE * DECAY)
  ),
  'prodigy_plain': contrib.prodigy(),
  'lars_plain': optax.lars(RATE),
  'lbfgs_fixed_rate': optax.lbfgs(RATE, linesearch=None),
  'l1': _with_penalty(jnp.sign),
  'cubic': _with_penalty(lambda x: x**3),
  'toward_two': _with_penalty(lambda x: x - 2),
  'guarded_l1': optax.apply_if_finite(_with_penalty(jnp.sign), 5),
  'guarded_adamw': optax.apply_if_finite(ADAMW, 5),
  'plateau': optax.chain(ADAMW, contrib.reduce_on_plateau(0.5, patience=20)),
  'injected': optax.inject_hyperparams(optax.adamw)(
    SCHEDULE, weight_decay=DECAY
  ),
  'accumulated': optax.MultiSteps(optax.chain(optax.clip(2.0), ADAMW), 2),
  'flat': optax.flatten(ADAMW),
  'mixed': optax.partition(
    {'kernel': SGD, 'bias': ADAMW}, lambda x: {k: k for k in x}
  ),
  'frozen_bias': optax.selective_transform(
    ADAMW, freeze_mask={'kernel': False, 'bias': True}
  ),
  'bias_without_gradient': optax.chain(
    optax.freeze({'kernel': False, 'bias': True}), ADAMW
  ),
  'nonnegative': optax.chain(ADAM, optax.keep_params_nonnegative()),
  'mechanic': contrib.mechanize(ADAM),
  'sam': contrib.sam(ADAM, optax.chain(contrib.normalize(), optax.sgd(RATE))),
  'tanh': optax.chain(
    optax.stateless_with_tree_map(lambda u, _: jnp.tanh(u)), SGD
  ),
  'difference': as_difference(ADAMW),
  'shrunk_first': _after_adam(
    lambda u, x: (1 - RATE * DECAY) * x - RATE * u - x
  ),
  'decayed_first': _after_adam(
    lambda u, x: x - x * DECAY * RATE - RATE * u - x
  ),
  'toward_a_corner': _after_adam(lambda u, x: RATE * DECAY * (-u / DECAY - x)),
  'adamw_ema': optax.chain(ADAMW, optax.ema(0.9)),
  'adamw_trace': optax.chain(ADAMW, optax.trace(0.5, nesterov=True)),
  'guarded_ema': optax.apply_if_finite(optax.chain(ADAMW, optax.ema(0.9)), 5),
}

"""The methods that compress updates: each worker runs the optimizer, and sends its step."""

from __future__ import annotations

import dataclasses

import jax
import numpy as np
import optax

from jax_dsgd import compressors
from jax_dsgd._internal import checks, leaves
from jax_dsgd.transforms._methods import (
  choco,
  exchanges,
  recipe,
  rounds,
  top_k,
  vote,
)
from jax_dsgd.transforms._methods.delay import one_step_late
from jax_dsgd.transforms._methods.every_step import in_every_step
from jax_dsgd.transforms._methods.method import Method
from jax_dsgd.transforms._methods.optimizer_traits import Gain
from jax_dsgd.transforms._methods.residual_decay import (
  reset_on_overshoot,
  top_k_decay,
)


def compression(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  fraction: float = 0.01,
  non_iid: bool | str = 'auto',
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the largest entries of the workers' steps, with error feedback.

      p_w = g u_w + e_w;   c_w = C(p_w);   e_w <- p_w - c_w;   x <- x + mean_w c_w + d

  Here u_w is the step of worker w's optimizer, d its weight decay, e_w its residual, and g the gain
  that `error_feedback` describes. By default, C sends the sign and the index of the largest of
  every 32 entries, and all signs of a leaf with fewer than 4,096 entries. Since entries wait until
  they are picked, the method also extrapolates steps with momentum, and lets the residual decay.

  Take this method for a few workers, where it sends less than `error_feedback`. Every worker
  receives the payloads of all others, so from about ten workers on, it becomes `error_feedback`.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    fraction: sets the size of a payload, which is about 20 * fraction bits per parameter.
      From about 0.05 on, that is enough for the signs of all entries.
    non_iid: see `error_feedback`.
    gain: see `error_feedback`.
    compressor: your own sparsifier, in place of C, for all leaves and any number of workers. Also
      set `fraction` to the share of the entries that it sends, which slows the dual variable.
    state_dtype: see `error_feedback`.

  Returns:
    A transform that leaves all workers with the same model. State: that of `optimizer`,
    e, and the dual variable.

  Warns:
    UserWarning: as `error_feedback` does, and if `fraction` is below 0.008 for SGD
      with momentum.

  >>> tx = compression(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1. 3.]

  Reference: Stich, Cordonnier, Jaggi, "Sparsified SGD with Memory", arXiv 1809.07599.
  """
  checks.number(
    'compression: fraction', fraction, above=0, at_most=1, static=True
  )
  constants = recipe.current.get()
  mean = top_k.mean_of_largest(fraction, axis_name, constants, compressor)
  method = Method(
    name='compression',
    optimizer=optimizer,
    exchange=mean,
    axis_name=axis_name,
    gain=gain,
    non_iid=non_iid,
    anticipates=True,
    has_noisy_residual=compressor is not None,
    dual_gain=min(
      constants.dual_gain, constants.dual_gain_per_fraction * fraction
    ),
    state_dtype=state_dtype,
    decay_residual=None if compressor else top_k_decay(fraction, constants),
  )
  signs = exchanges.mean_of_signs(method.name, axis_name, constants, None)
  for_many = dataclasses.replace(
    method,
    exchange=signs,
    anticipates=False,
    has_noisy_residual=True,
    dual_gain=None,
    decay_residual=None,
  )

  def update(updates, state, params=None, **extra):
    floats = jax.tree.leaves(leaves.communicated(updates, params))
    has_many = not compressor and top_k.has_too_many_workers(
      [x.size for x in floats], method.workers, fraction, constants
    )
    tx = in_every_step(for_many if has_many else method)
    return tx.update(updates, state, params, **extra)

  return in_every_step(method)._replace(update=update)


def error_feedback(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  non_iid: bool | str = 'auto',
  delay: int = 0,
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the workers' steps in one bit per entry, with error feedback.

      p_w = g u_w + e_w / 2;   c_w = s sign(p_w);   e_w <- e_w + g u_w - c_w
      x <- x + mean_w c_w + d

  Here u_w is the step of worker w's optimizer, and d its weight decay. The residual e_w holds what
  the worker has not sent yet, and each block of about 512 entries has its own scale s. To compute
  the mean, each of the W workers averages its share of the blocks, compresses the result in the
  same way, and sends it to all others. Around SGD, the signs are taken in a random basis.

  Adam divides by the size of a worker's noisy gradient, so the mean of the workers' steps is
  shorter than the dense step. The gain g makes up for that, so you can keep your learning rate. It
  is 1 for SGD or if the workers' gradients agree, and min(sqrt(W), 8) if they are independent.
  `transforms.describe_optimizer` shows which leaves get a gain, and which are frozen and not sent.

  The messages also carry the row and column means of the optimizer's second moments, so that all
  workers divide a rare word's gradient by the same number. If the optimizer clips by a norm, it
  gets an estimate of the mean gradient's norm. While a leaf's gradients differ persistently between
  the workers, a dual variable grows on each and cancels the difference, so the data may be non-IID.

  Take this method if `quantized_all_reduce` does not save enough bytes.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: whether to keep the dual variable, which is one more float32 copy of the model. 'auto'
      keeps it unless the optimizer is plain SGD and all workers hold one model. False saves that
      memory, and lets the majority outweigh a faulty worker.
    delay: 0 applies the result of an exchange at once, and 1 applies it one step later. Each
      worker uses its own step meanwhile, so the models differ, and you should evaluate their mean.
      Across sites, the exchange then overlaps with the next gradient. On a mesh it does not, and
      you get a warning. A delay needs `params`, and one more float32 copy of the model. It halves
      the largest learning rate at which SGD is stable, and limits the gain as in `gossip`.
    gain: 'auto' measures g for the leaves whose steps are found to be normalized, 'normalized'
      measures it for all leaves, and a number sets a constant g. To choose per leaf, pass a tree
      prefix of the parameters with these values, or a function from the parameters to such a tree.
    compressor: your own quantizer, which replaces the signs, and receives flat chunks. For a
      sparsifier, use `compression`.
    state_dtype: 'bfloat16' stores e and the dual variable in half the memory. Both are still
      computed in float32.

  Returns:
    A transform that leaves all workers with the same model. It sends 25 to 30 times fewer link
    bytes than a float32 all-reduce, if the model has at least 1,000 parameters per worker.
    State: that of `optimizer`, e, and the dual variable.

  Raises:
    ValueError: if the optimizer sets the parameters itself, as a schedule-free one does; if its
      weight decay stays inside a normalized step; or if it is unclear whether steps are normalized.

  Warns:
    UserWarning: if the optimizer is SGD with momentum, and `compressor` delays some entries.

  >>> tx = error_feedback(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1. 3.]

  Reference: Karimireddy et al., "Error Feedback Fixes SignSGD", arXiv 1901.09847.
  """
  checks.integer('error_feedback: delay', delay, at_least=0, at_most=1)
  name, constants = 'error_feedback', recipe.current.get()
  method = Method(
    name=name,
    optimizer=optimizer,
    exchange=exchanges.mean_of_signs(name, axis_name, constants, compressor),
    axis_name=axis_name,
    gain=gain,
    non_iid=non_iid,
    state_dtype=state_dtype,
    decay_residual=reset_on_overshoot(constants) if compressor else None,
  )
  return one_step_late(method) if delay else in_every_step(method)


def sign_momentum(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  delay: int = 0,
  gain: Gain = 'auto',
) -> optax.GradientTransformationExtraArgs:
  """Steps in the direction that the optimizers of most workers vote for.

      v = sign(sum_w sign(u_w));   x <- x + g v rms(u) / rms(v) + d

  Here u_w is the step of worker w's optimizer, and d its weight decay. Each root mean square (rms)
  is taken over one leaf and all workers. Around Adam and its relatives, the gain g gives the vote
  the length of the dense step. Workers abstain on small entries, so larger ones get more votes.

  Take this method if memory is tight, since it keeps no residual. On non-IID data, use
  `error_feedback` instead, because the majority would overrule the workers whose data differ.
  A majority also underpredicts a rare class, which the other methods do far less.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
      It must have a momentum.
    axis_name: the name of the workers' axis.
    delay: the steps until the result of a vote is applied, 0 or 1; see `error_feedback`.
    gain: as in `error_feedback`. With 'normalized' or a number, rms(u) is that of a worker's own
      step, and the number takes the place of g.

  Returns:
    A transform that leaves all workers with the same model. Votes take one bit per entry and
    the result two, so its link bytes are about a 20th of those of a float32 all-reduce, with at
    least 1,000 parameters per worker. State: that of `optimizer`.

  Raises:
    ValueError: in the same cases as `error_feedback`; if the optimizer has no momentum; if its
      weight decay cannot be applied after the vote; or if it has a learning rate per entry.

  >>> tx = sign_momentum(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros(3)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # the workers' minima are at 0, 1 and 8
  ...   updates, state = update(x - jnp.array([0.0, 1.0, 8.0]), state, x)
  ...   x = x + updates
  >>> print(x.round(1))  # the median, not the mean
  [1. 1. 1.]

  Reference: Bernstein et al., "signSGD with Majority Vote is Communication Efficient And
    Fault Tolerant", arXiv 1810.05291.
  """
  checks.integer('sign_momentum: delay', delay, at_least=0, at_most=1)
  method = vote.Vote(
    name='sign_momentum',
    optimizer=optimizer,
    exchange=vote.scaled_majority_vote(axis_name, recipe.current.get()),
    axis_name=axis_name,
    gain=gain,
  )
  return one_step_late(method) if delay else in_every_step(method)


def gossip(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  non_iid: bool | str = 'auto',
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  topology: choco.Graph | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages each worker's model with those of a few neighbors, in one bit per entry.

      y_i = x_i + g u_i;   h_i <- h_i + C(y_i - h_i)
      x_i <- y_i + c sum_j W[i, j] (h_j - h_i) + d_i

  Here u_i is the step of worker i's optimizer, d_i its weight decay, g the gain that
  `error_feedback` describes, and h_i the estimate of its model that its neighbors hold. C sends
  signs in a random basis, W is the mixing matrix of the graph, and c is 3/4 or 1. Up to eight
  workers form a ring. With more workers, each has four neighbors in an expander graph.

  Take this method if only neighbors are connected, or if no worker may wait for all others. If
  latency dominates, `local_steps` waits less.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: see `error_feedback`.
    gain: see `error_feedback`.
    compressor: your own quantizer, in place of C.
    topology: your own undirected graph, or a function from the number of workers to one, such
      as `topologies.complete`.

  Returns:
    A transform that needs `params`. The workers must start from the same model. Their models
    then differ, so evaluate the mean. It sends one bit per entry to each neighbor. Compared with a
    float32 all-reduce, that is 21 to 32 times fewer link bytes on the ring, and about 15 times
    fewer on the expander graph.
    State: that of `optimizer`, two float32 copies of the model, and the dual variable. In bfloat16
    their rounding errors would add up, so there is no `state_dtype`. Parameters must be float32.

  >>> tx = gossip(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x.mean(0).round(1))
  [1. 3.]

  Reference: Koloskova, Stich, Jaggi, "Decentralized Stochastic Optimization and Gossip
    Algorithms with Compressed Communication", arXiv 1902.00340.
  """
  constants = recipe.current.get()
  mix, graph = choco.mix_with_neighbors(
    axis_name, constants, compressor, topology
  )
  method = choco.Gossip(
    name='gossip',
    optimizer=optimizer,
    exchange=mix,
    axis_name=axis_name,
    gain=gain,
    non_iid=non_iid,
    has_noisy_residual=False,
    limits_gain=True,
    graph=graph,
  )
  return choco.with_neighbors(method)


def local_steps(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  period: int = 8,
  non_iid: bool | str = 'auto',
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  outer: rounds.Outer = 'auto',
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Trains each worker alone, and averages the pseudo-gradients once per round in one bit.

      every step       y_w <- y_w + (g u_w + d_w) / a,   a = r / (1 - b)
      end of a round   p = mean_w C(x - y_w);   m <- b m + p;   x <- x - r (p + b m)

  Here u_w is the step of worker w's optimizer, d_w its weight decay, and g the gain that
  `error_feedback` describes. Each round starts with the worker's model y_w equal to the shared
  model x. It ends with an outer step of Nesterov SGD, whose learning rate r and momentum b follow
  from the optimizer and the period. Over time, the outer steps multiply the pseudo-gradient p by a,
  so the local steps are divided by a. C sends signs and keeps a residual, as in `error_feedback`.

  Take this method on the slowest networks, since it sends the fewest bytes and waits only once per
  round. At an ordinary learning rate it needs about the steps of dense training. At a tuned one,
  it needs more, especially in a short run or with a long period.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    period: the steps per round.
    non_iid: see `error_feedback`.
    gain: see `error_feedback`.
    compressor: see `error_feedback`.
    outer: 'auto' takes the outer settings for Muon if the optimizer has a `MuonState`. Pass 'muon'
      or 'other' to choose them yourself. 'flat' is like 'auto', but half flattens the singular
      values of the outer step of hidden matrices, unless SGD trains them; see docs/choose.md.
      You can also pass an outer optimizer
      for p, such as DiLoCo's `optax.sgd(0.7, momentum=0.9, nesterov=True)`. Then a = g = 1.
    state_dtype: as in `error_feedback`, and also for m and for Muon's two further averages. The
      anchor x stays in float32, and your own `outer` keeps its dtypes.

  Returns:
    A transform that needs `params`. The workers' models are equal at the end of a round. Sends
    about what `error_feedback` sends, once per round. State: that of `optimizer`, the dual
    variable, and three float32 copies of the model; five with Muon.

  >>> tx = local_steps(optax.adam(optax.linear_schedule(0.1, 0.0, 400)), axis_name='workers')
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 3)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 3.0]]), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1. 3.]

  Reference: Douillard et al., "DiLoCo: Distributed Low-Communication Training of Language
    Models", arXiv 2311.08105.
  """
  checks.integer('local_steps: period', period)
  if isinstance(outer, str):
    checks.choice(
      'local_steps: outer', outer, ('auto', 'flat', 'muon', 'other')
    )
  else:
    checks.transform('local_steps: outer', outer)
  name, constants = 'local_steps', recipe.current.get()
  slow = dataclasses.replace(constants, release=constants.slow_release)
  mean, slow_mean = (
    exchanges.mean_of_signs(name, axis_name, x, compressor)
    for x in (constants, slow)
  )
  dual_gains = {1: constants.dual_gain, **dict(constants.round_dual_gains)}
  method = rounds.Rounds(
    name=name,
    optimizer=optimizer,
    exchange=mean,
    axis_name=axis_name,
    gain=gain,
    non_iid=non_iid,
    dual_gain=float(np.interp(period, [*dual_gains], [*dual_gains.values()])),
    period=int(period),
    outer=outer,
    slow_exchange=slow_mean,
    state_dtype=state_dtype,
    decay_residual=reset_on_overshoot(constants) if compressor else None,
  )
  return rounds.in_rounds(method)

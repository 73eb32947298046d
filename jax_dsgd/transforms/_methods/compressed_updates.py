"""The five methods: an optimizer on each worker, and then an exchange of its steps."""

from __future__ import annotations

import dataclasses

import jax
import numpy as np
import optax

from jax_dsgd import collectives, compressors
from jax_dsgd._internal import checks, leaves
from jax_dsgd.transforms._methods import (
  choco,
  exchanges,
  recipe,
  residual_decay,
  rounds,
  top_k,
  vote,
)
from jax_dsgd.transforms._methods.delay import one_step_late
from jax_dsgd.transforms._methods.every_step import in_every_step
from jax_dsgd.transforms._methods.optimizer_traits import Gain
from jax_dsgd.transforms._methods.pipeline import UpdatePipeline


def compression(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  fraction: float = 0.01,
  non_iid: bool = False,
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the largest entries of the workers' steps, with error feedback.

      p_w = (1 + L) g u_w + k e_w;   c_w = C(p_w);   e_w <- k e_w + g u_w - c_w
      x <- x + mean_w c_w + d

  Here u_w is the step of worker w's optimizer, d its weight decay, e_w its residual, and g the gain
  that `error_feedback` describes. By default, the compressor C picks the largest of every 32
  entries, and sends its sign and index. Each block of up to 4,096 entries also sends the mean
  magnitude of those that were picked. A leaf with fewer than 4,096 entries sends all its signs.

  The residual decays by the factor k in each step. With Adam-like optimizers other than Muon,
  k = (1 - fraction)^3 in leaves of 4,096 entries or more, which keeps old steps from piling up.
  Otherwise k = 1.

  An entry waits in the residual until it is picked. If the optimizer has momentum, the method
  makes up for this delay by sending L further steps in advance. In large leaves with normalized
  steps, L = (1 - fraction) / sqrt(fraction). For SGD with momentum, large and small leaves are
  concatenated and rotated as in `error_feedback`, and L is the mean delay of an entry: 4.8 steps by
  default, or 0.57 if all leaves are small. Otherwise L = 0.

  Every worker receives the payloads of all W - 1 others, so the link bytes grow with W. With more
  than eight workers, the method becomes `error_feedback` if that sends less. By default, this
  happens at about ten workers.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    fraction: sets the size of a payload, which is about 20 * fraction bits per parameter.
      From about 0.05 on, that is enough for the signs of all entries.
    non_iid: whether the workers' data differ; see `error_feedback`.
    gain: see `error_feedback`.
    compressor: replaces C for all leaves and any number of workers, and sets k = 1. If it sends a
      share f of a leaf's entries, then L = (1 - f) / (2 sqrt(f)) for SGD with momentum. With
      `non_iid`, also set `fraction` to f.
    state_dtype: see `error_feedback`.

  Returns:
    A transform that leaves all workers with the same model. State: that of `optimizer`,
    and e in float32.

  Warns:
    UserWarning: in the same cases as `error_feedback`, and if `fraction` is below 0.008 for SGD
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
  dual_gain = min(
    constants.dual_gain, constants.dual_gain_per_fraction * fraction
  )
  method = UpdatePipeline(
    'compression',
    optimizer,
    mean,
    axis_name,
    gain,
    constants,
    non_iid,
    dual_gain,
    state_dtype=state_dtype,
    forget=None
    if compressor
    else residual_decay.top_k_decay(fraction, constants),
  )
  signs = exchanges.mean_of_signs(method.name, axis_name, constants, None)
  for_many = dataclasses.replace(
    method, exchange=signs, dual_gain=constants.dual_gain, forget=None
  )

  def update(updates, state, params=None, **extra):
    sizes = [
      x.size for x in jax.tree.leaves(leaves.communicated(updates, params))
    ]
    has_many = not compressor and top_k.has_too_many_workers(
      sizes, collectives.worker_count(axis_name), fraction, constants
    )
    tx = in_every_step(for_many if has_many else method)
    return tx.update(updates, state, params, **extra)

  return in_every_step(method)._replace(update=update)


def error_feedback(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  non_iid: bool = False,
  delay: int = 0,
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages the workers' steps in one bit per entry, with error feedback.

      p_w = g u_w + e_w / 2;   c_w = s(p_w) sign(p_w);   e_w <- e_w + g u_w - c_w
      x <- x + mean_w c_w + d;   s(p) = min(mean(p^2) / mean|p|, mean|p| + 3 rms(p))

  Here u_w is the step of worker w's optimizer, and d its weight decay. The residual e_w holds what
  the worker has not sent yet. To compute the mean, each of the W workers averages its share of the
  entries, compresses the result in the same way, and sends it to all others. Each block of about
  512 entries has its own scale s, so that the rare rows of a table do not wait. Every leaf starts
  a new block, and short leaves may get shorter ones.

  Adam divides by the size of a worker's noisy gradient, so the mean of the workers' steps is
  shorter than the dense step. The gain g makes up for that. It is 1 if their gradients agree, and
  min(W^(1/2), 8) if they are independent, as in the rare rows of a table. Such an optimizer gets
  its gradient divided by g, so that its second moment is that of dense training. Lion and LAMB
  compare their steps instead, Muon takes g^(2/3), and SGD has g = 1. Frozen leaves are not sent.
  `transforms.describe_optimizer` shows which leaves count as normalized or frozen.

  A large entry takes several steps to send as signs, and this delay would make SGD with momentum
  oscillate. Leaves whose steps are not normalized are therefore concatenated if they share a
  learning rate, and each block of up to 4,096 entries gets a new random rotation R in every step.
  Then c = R^T s(R p) sign(R p), where s has no upper limit. A leaf of zeros stays zero.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: whether the workers' data differ. Their normalized steps are then biased, which
      `transforms.correct_bias` removes. It costs one more float32 copy of the model, and an
      all-reduce of two numbers per leaf. `diagnostics` tells whether you need it.
    delay: 0 applies the result of an exchange at once, and 1 applies it one step later. Each
      worker uses its own step meanwhile, so the models differ, and you should evaluate their mean.
      Across sites, the exchange then overlaps with the next gradient. On a mesh it does not, and
      you get a warning. A delay needs `params`, and one more float32 copy of the model. It halves
      the largest learning rate at which SGD is stable, and limits the gain as in `gossip`.
    gain: 'auto' measures g for the leaves whose steps are found to be normalized, 'normalized'
      measures it for all leaves, and a number sets a constant g. To choose per leaf, pass a tree
      prefix of the parameters with these values, or a function from the parameters to such a tree.
    compressor: your own quantizer, which replaces the signs and the rotation, and receives flat
      chunks. For a sparsifier, use `compression`. Where steps are not normalized, an entry of e_w
      is then reset to 0 once it has overshot, which means e_w u_w < -50 mean(u_w^2).
    state_dtype: 'bfloat16' stores e in half the memory. It is still computed in float32.

  Returns:
    A transform that leaves all workers with the same model. It sends about 30 times fewer link
    bytes than a float32 all-reduce, if the model has at least 1,000 parameters per worker. Smaller
    models save less, because each block also carries a 2-byte scale: the factor is 26 with 100
    parameters per worker, and 10 with 10.
    State: that of `optimizer`, and e in float32.

  Warns:
    UserWarning: if the optimizer sets the parameters itself, as a schedule-free one does; if it
      normalizes or adapts its weight decay; if it is unclear whether its steps are normalized; or
      if it is SGD with momentum, and `compressor` delays some entries.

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
  mean = exchanges.mean_of_signs(name, axis_name, constants, compressor)
  method = UpdatePipeline(
    name,
    optimizer,
    mean,
    axis_name,
    gain,
    constants,
    non_iid,
    constants.dual_gain,
    state_dtype=state_dtype,
    forget=residual_decay.reset_on_overshoot(constants) if compressor else None,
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
  is taken over one leaf and all workers. If a leaf stacks layers with different learning rates, it
  is taken per layer. For an optimizer that does not normalize, such as SGD, rms(u) is the rms of
  the workers' mean step.

  The gain g is 1, unless the optimizer divides by a second moment, as Adam does. It then warms up
  over 64 steps, and gives the vote the length of the dense step: it is the gain of `error_feedback`
  for the workers' gradients, divided by that for their steps, and at least 1. Both are measured
  anew in every step.

  Workers abstain on small entries, so that larger entries get more votes. In step t, the threshold
  of worker w is 0.1 + 0.9 (k + 0.5) / W times the rms of its own step, with k = (w + t) mod W.

  Use this method if memory is tight, since it keeps no residual. On non-IID data, use
  `error_feedback` instead, because the majority would overrule the workers whose data differ.
  The vote also underpredicts rare events, with any setting; `quantized_all_reduce` does not.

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

  Warns:
    UserWarning: in the same cases as `error_feedback`; if the optimizer has no momentum; if its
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
  constants = recipe.current.get()
  majority = vote.scaled_majority_vote(axis_name, constants)
  method = UpdatePipeline(
    'sign_momentum',
    optimizer,
    majority,
    axis_name,
    gain,
    constants,
    is_vote=True,
  )
  return one_step_late(method) if delay else in_every_step(method)


def gossip(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  non_iid: bool = False,
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  topology: exchanges.Graph | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Averages each worker's model with those of a few neighbors, in one bit per entry.

      y_i = x_i + g u_i;   q_i = R (y_i - h_i);   h_i <- h_i + R^T mean|q_i| sign(q_i)
      x_i <- y_i + c sum_j W[i, j] (h_j - h_i) + d_i

  Here u_i is the step of worker i's optimizer, d_i its weight decay, g the gain that
  `error_feedback` describes, and h_i the estimate of its model that its neighbors hold. W[i, j] is
  the mixing matrix of the graph. Up to eight workers form a ring. With more workers, each has four
  neighbors in an expander graph, so a step reaches all of them in a logarithmic number of hops.
  No worker waits for an all-reduce. If latency dominates, `local_steps` still waits less.

  R is the random rotation of `error_feedback`, which gossip applies to all leaves. The factor
  c = 3/4 removes the negative eigenvalues of a ring's mixing matrix, which amplify the noise of the
  signs and the oscillations of a momentum. If the matrix has none, as on the complete graph, c = 1.
  That also holds for normalized steps with `non_iid` or without compression, and for Muon with the
  default signs. The gain warms up over 32 steps, and falls to as little as its square root where a
  step would exceed 1 % of the weights.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: whether the workers' data differ; see `error_feedback`. This adds a small
      all-reduce, whose result is not needed until the next step.
    gain: see `error_feedback`.
    compressor: your own quantizer, in place of the signs and of R.
    topology: your own undirected graph, or a function from the number of workers to one, such
      as `topologies.complete`.

  Returns:
    A transform that needs `params`. The workers must start from the same model. Their models
    then differ, so evaluate the mean. It sends one bit per entry to each neighbor. Compared with a
    float32 all-reduce, that is 21 to 32 times fewer link bytes on the ring, and about 15 times
    fewer on the expander graph.
    State: that of `optimizer`, and two float32 copies of the model. In bfloat16 their rounding
    errors would add up, so there is no `state_dtype`.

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
  mix = choco.mix_with_neighbors(
    axis_name, constants, compressor, topology, non_iid
  )
  return in_every_step(
    UpdatePipeline(
      'gossip',
      optimizer,
      mix,
      axis_name,
      gain,
      constants,
      non_iid,
      constants.dual_gain,
      mixes_models=True,
    )
  )


def local_steps(
  optimizer: optax.GradientTransformation,
  *,
  axis_name: str,
  period: int = 8,
  non_iid: bool = False,
  gain: Gain = 'auto',
  compressor: compressors.Compressor | None = None,
  outer: rounds.Outer = 'auto',
  state_dtype: jax.typing.DTypeLike | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Trains each worker alone, and averages the pseudo-gradients once per round in one bit.

      every step       y_w <- y_w + (g u_w + d_w) / a,   a = r / (1 - b)
      end of a round   p = mean_w C(x - y_w);   m <- b m + p;   x <- x - r (p + b m)

  Here u_w is the step of worker w's optimizer, and d_w its weight decay. Each round starts with the
  worker's model y_w equal to the shared model x. It ends with an outer step of Nesterov SGD, with
  learning rate r and momentum b. Over time, the outer steps multiply the pseudo-gradient p by a,
  so the local steps are divided by a. Use this method on the slowest networks.

  C sends signs and keeps a residual, as in `error_feedback`. In Muon's matrices, the residual is
  multiplied by 0.7 in every round. The same happens in a leaf with normalized steps if it has not
  moved during the round. The gain g is 1 for SGD. For normalized steps, it is min(W^(1/3), a) times
  a factor. This factor, a and r depend on the optimizer and the period:

      optimizer   period       a      r      factor of g
      Muon        1            1.85   1.85   1
                  8            1.85   1      1
                  36 or more   1.85   0.74   0.64
      others      1            1.6    1.6    1
                  8            1.6    0.4    1
                  36 or more   1.6    0.4    0.64

  At the end of a round, the workers measure the gain G of `gossip` on their last gradients. Each
  then rescales its pseudo-gradient as if its steps had had that gain, if it exceeds g, and keeps
  its weight decay. Muon's rows do without this, as do leaves that would take a power of G.

  Between these periods, r and the factor follow power laws. For optimizers other than Muon, a warms
  up linearly from 1 over 64 rounds or 512 steps, whichever ends first, and r never exceeds a.

  SGD with momentum uses the same b, but divides its local steps by a' instead of a, and multiplies
  p by a' / a. Here a' is 1 up to a period of 2, and rises linearly to 1.6 at a period of 8. It has
  no warmup. With Muon, the method adds a slower momentum, with decay 0.97, to the current gradient.
  It does so after any clipping in your optimizer.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    period: the steps per round.
    non_iid: whether the workers' data differ; see `error_feedback`. An exchange then adds 0.3 of
      the residual instead of half, as it always does with Muon.
    gain: see `error_feedback`.
    compressor: see `error_feedback`.
    outer: 'auto' uses the table's rows for Muon if the optimizer has a `MuonState`. Pass 'muon' or
      'other' to choose the rows yourself. You can also pass an outer optimizer to apply to p, such
      as DiLoCo's `optax.sgd(0.7, momentum=0.9, nesterov=True)`. Then a = g = 1.
    state_dtype: 'bfloat16' stores the residual and m in half the memory. The anchor x stays in
      float32, and your own `outer` keeps its dtypes.

  Returns:
    A transform that needs `params`. The workers' models are equal at the end of a round. Sends
    about what `error_feedback` sends, once per round. State: that of `optimizer`, and three float32
    copies of the model; five with Muon.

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
    Models", arXiv 2311.08105; the slow momentum is that of MT-DAO, arXiv 2510.05361.
  """
  checks.integer('local_steps: period', period)
  if isinstance(outer, str):
    checks.choice('local_steps: outer', outer, ('auto', 'muon', 'other'))
  else:
    checks.transform('local_steps: outer', outer)
  name, constants = 'local_steps', recipe.current.get()
  slow = dataclasses.replace(constants, release=constants.slow_release)
  mean, slow_mean = (
    exchanges.mean_of_signs(name, axis_name, x, compressor)
    for x in (slow if non_iid is True else constants, slow)
  )
  dual_gains = {1: constants.dual_gain, **dict(constants.round_dual_gains)}
  dual_gain = float(
    np.interp(period, list(dual_gains), list(dual_gains.values()))
  )
  method = UpdatePipeline(
    name,
    optimizer,
    mean,
    axis_name,
    gain,
    constants,
    non_iid,
    dual_gain,
    period,
    state_dtype,
    residual_decay.reset_on_overshoot(constants) if compressor else None,
    in_rounds=True,
  )
  return rounds.in_rounds(method, outer, slow_mean)

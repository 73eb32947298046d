"""The five methods: an optimizer on each worker, and then an exchange of its steps."""

from __future__ import annotations

import dataclasses

import jax
import numpy as np
import optax

from jax_dsgd import compressors
from jax_dsgd._internal import checks
from jax_dsgd.transforms._methods import (
  exchanges,
  largest,
  neighbors,
  recipe,
  rounds,
  vote,
  windup,
)
from jax_dsgd.transforms._methods.delay import one_step_late
from jax_dsgd.transforms._methods.every_step import in_every_step
from jax_dsgd.transforms._methods.guesses import Gain
from jax_dsgd.transforms._methods.stages import Method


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

  Here u_w is the step of worker w's optimizer, d its weight decay, and g the gain that
  `error_feedback` describes. By default, C sends the sign and the place of the largest of every 32
  entries, and their mean magnitude per block of up to 4,096. Smaller leaves are sent as signs.
  Normalized steps would wind up the residual of the larger leaves, so there
  k = (1 - fraction)^3, except with Muon; elsewhere k = 1.

  Entries wait in the residual, so a step with momentum is sent ahead by the lead L. In large,
  normalized leaves L = (1 - fraction) / sqrt(fraction). The leaves of SGD with momentum are joined
  and rotated as in `error_feedback`, and L is the mean wait of their entries: 4.8 steps by default,
  or 0.57 if all are small. Elsewhere L = 0.

  Every worker receives all payloads, so link bytes grow with W - 1. Once that would cost
  more than an all-reduce of all entries in 4 bits (from about 50 workers on, by default),
  it sends those instead, without a lead. That is 7.7 times less than dense with long enough chunks.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    fraction: sets the bytes, which are about those of this share of the entries in 20 bits each.
      From about 0.05 on, the signs of all entries fit into them.
    non_iid: whether the workers' data differ; see `error_feedback`.
    gain: see `error_feedback`.
    compressor: your own, for all leaves and any number of workers; then k = 1. If it sends a
      share f of a leaf, SGD with momentum has L = (1 - f) / (2 sqrt(f)). With `non_iid`, also set
      `fraction` to that share.
    state_dtype: see `error_feedback`.

  Returns:
    A transform that leaves all workers with the same model. State: that of `optimizer`,
    and e in float32.

  Warns:
    UserWarning: as `error_feedback`; a fraction below 0.008 around SGD with momentum.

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
  mean = largest.mean_of_largest(fraction, axis_name, constants, compressor)
  dual_gain = min(
    constants.dual_gain, constants.dual_gain_per_fraction * fraction
  )
  return in_every_step(
    Method(
      'compression',
      optimizer,
      mean,
      axis_name,
      gain,
      constants,
      non_iid,
      dual_gain,
      state_dtype=state_dtype,
      forget=None if compressor else windup.fading(fraction, constants),
    )
  )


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
      x <- x + mean_w c_w + d;   s(p) = min(mean(p^2) / mean|p|, 2 mean|p|)

  Here u_w is the step of worker w's optimizer, and d its weight decay. Each worker averages
  one chunk, and sends it to all in the same way.

  Adam and Muon normalize each worker's noisy gradient, so the mean of their steps is shorter
  than the dense step. The gain g makes up for that. It is 1 if the workers' steps agree, and
  W^(1/3), at most 4, if they are independent. For SGD it is 1. Frozen leaves are not sent.
  `transforms.describe_optimizer` lists how each leaf is taken.

  Signs pass on a large entry late, which SGD's momentum would amplify. So the leaves whose steps
  are not normalized are joined, and each block of up to 4,096 entries is sent in a new random
  basis R: c = R^T s(R p) sign(R p), without the limit on s. A leaf of zeros stays zero.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: whether the workers' data differ. Their normalized steps are then biased, which
      `transforms.correct_bias` removes. It costs one more float32 copy of the model, and an
      all-reduce of two numbers per leaf. `diagnostics` tells whether you need it.
    delay: the steps until the result of an exchange is applied, 0 or 1. With 1, each worker
      uses its own step meanwhile, so across sites the exchange overlaps the next gradient.
      On a mesh it overlaps nothing, and warns.
      The models then differ by one step: evaluate their mean. It needs `params`, and one more
      float32 copy of the model.
    gain: 'auto' measures g for the leaves whose step is found to be normalized, 'normalized'
      measures it regardless, and a number is a constant g. To choose by leaf, pass a prefix of
      the parameters' tree with these, or a function from the parameters to one.
    compressor: your own quantizer, in place of the signs. It gets flat chunks. A sparsifier
      belongs in `compression`. Nothing is then rotated. Where steps are not normalized, an entry
      of e_w is instead set to 0 if e_w u_w < -50 mean(u_w^2), since it has overshot.
    state_dtype: 'bfloat16' stores e in half the memory. It is still computed in float32.

  Returns:
    A transform that leaves all workers with the same model. Its link bytes are about a 31st of
    those of a float32 all-reduce, if the model has at least 1,000 parameters per worker. Each
    chunk has a scale of 4 bytes, so with 100 per worker the saving is 23, and with 10 it is 6.6.
    State: that of `optimizer`, and e in float32.

  Warns:
    UserWarning: the optimizer sets the parameters itself, as a schedule-free one does; it
      normalizes or adapts its weight decay; the length of its step is not understood; or it is
      SGD with momentum, and `compressor` passes on entries late.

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
  method = Method(
    name,
    optimizer,
    mean,
    axis_name,
    gain,
    constants,
    non_iid,
    constants.dual_gain,
    state_dtype=state_dtype,
    forget=windup.until_reversal(constants) if compressor else None,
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

      v = sign(sum_w sign(u_w));   x <- x + v rms(u) / rms(v) + d

  Here u_w is the step of worker w's optimizer, and d its weight decay. The root mean squares
  are those of a leaf, over all workers, or of a layer if the layers of a leaf have their own
  learning rates. Where the optimizer does not normalize, as in SGD, rms(u) is that of the mean
  step. In step t, worker w abstains where its step is below 0.1 + 0.9 (k + 0.5) / W times its
  own root mean square, with k = (w + t) mod W. So a longer step gets more votes.

  Use it where memory is short, since it keeps no residual. On non-IID data the majority overrules
  a minority, which no dual variable corrects: use `error_feedback` there.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
      It must have a momentum.
    axis_name: the name of the workers' axis.
    delay: the steps until the result of a vote is applied, 0 or 1; see `error_feedback`.
    gain: as in `error_feedback`. 'normalized' gives the vote the length of a worker's own step,
      and a number that multiple of it.

  Returns:
    A transform that leaves all workers with the same model. Votes take one bit per entry and
    the result two, so its link bytes are about a 20th of those of a float32 all-reduce, with at
    least 1,000 parameters per worker. State: that of `optimizer`.

  Warns:
    UserWarning: as `error_feedback`; an optimizer without momentum; weight decay that cannot be
      applied after the vote; a learning rate per entry.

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
  majority = vote.sized_vote(axis_name, constants)
  method = Method(
    'sign_momentum', optimizer, majority, axis_name, gain, constants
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
      x_i <- y_i + 3/4 sum_j W[i, j] (h_j - h_i) + d_i

  Here u_i is the step of worker i's optimizer, d_i its weight decay, g the gain that
  `error_feedback` describes, and W the mixing matrix. Up to eight workers that is a ring. Beyond,
  each has four neighbors in an expander graph, so a step reaches all workers in a logarithmic
  number of hops. No worker waits for an all-reduce, but where latency dominates,
  `local_steps` waits less.

  R is the random basis of `error_feedback`, here for all leaves. The factor 3/4 leaves a ring no
  negative eigenvalue, which a momentum would amplify. It is 1 if W has none, as on the complete
  graph, and with `non_iid` if all steps are normalized.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    non_iid: whether the workers' data differ; see `error_feedback`. Its small all-reduce is
      needed only in the next step.
    gain: see `error_feedback`.
    compressor: your own quantizer, in place of the signs and of R.
    topology: your own undirected graph, or a function from the number of workers to one, such
      as `topologies.complete`.

  Returns:
    A transform that needs `params`. The workers must start from the same model. Their models
    then differ: evaluate the mean. Sends one bit per entry to each neighbor, which is 21 to 32
    times fewer link bytes than a float32 all-reduce on a ring, and about 15 times fewer beyond.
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
  mix = neighbors.mix_with_neighbors(
    axis_name, constants, compressor, topology, non_iid
  )
  return in_every_step(
    Method(
      'gossip',
      optimizer,
      mix,
      axis_name,
      gain,
      constants,
      non_iid,
      constants.dual_gain,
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

  Here u_w is the step of worker w's optimizer, and d_w its weight decay. C sends the signs of
  `error_feedback`. Its residual decays by 0.7 per round in Muon's matrices, and in a normalized
  leaf that has not moved. Every round starts from x. The gain g is W^(1/3), at most a, and 1 for
  SGD. The rest follows from the period:

      optimizer   period       a      r      factor of g
      Muon        1            1.85   1.85   1
                  8            1.85   1      1
                  36 or more   1.85   0.74   0.64
      others      1            1.6    1.6    1
                  8            1.6    0.4    1
                  36 or more   1.6    0.4    0.64

  Between these periods, r and the factor are powers of the period. Except with Muon, a rises
  linearly from 1 during 64 rounds or 512 steps, whichever ends first, and r is at most a.
  SGD with momentum keeps b, but has its own a' in place of a, and p is multiplied by a' / a: it
  is 1 up to a period of 2, and rises linearly to 1.6 at a period of 8, with no warmup.
  Muon also gets a slower momentum, with decay 0.97, beside the fresh gradient and after your
  clipping. Use this method on the slowest networks, and preferably around Muon.

  Args:
    optimizer: your optimizer, with the learning rate and weight decay of dense training.
    axis_name: the name of the workers' axis.
    period: the steps per round.
    non_iid: whether the workers' data differ; see `error_feedback`. An exchange then adds 0.3 of
      the residual instead of half.
    gain: see `error_feedback`.
    compressor: see `error_feedback`.
    outer: 'auto' takes the settings of Muon if the optimizer has a `MuonState`; 'muon' and
      'other' choose the row yourself. Or an optimizer that is applied to p, such as DiLoCo's
      `optax.sgd(0.7, momentum=0.9, nesterov=True)`; then a = g = 1.
    state_dtype: 'bfloat16' stores the residual and m in half the memory. The anchor x stays in
      float32, and your own `outer` keeps its dtypes.

  Returns:
    A transform that needs `params`. The workers' models are equal at the end of a round. Sends
    what `error_feedback` sends, once per round. State: that of `optimizer`, and three float32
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
  if non_iid is True:
    release = constants.release_with_dual
    constants = dataclasses.replace(constants, release=release)
  mean = exchanges.mean_of_signs(name, axis_name, constants, compressor)
  dual_gains = {1: constants.dual_gain, **dict(constants.round_dual_gains)}
  dual_gain = float(
    np.interp(period, list(dual_gains), list(dual_gains.values()))
  )
  method = Method(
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
    windup.until_reversal(constants) if compressor else None,
  )
  return rounds.in_rounds(method, outer)

"""The examples of every transform that the laws test: one row of one table each."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  codes,
  compressors,
  learned,
  memories,
  topologies,
  transforms,
)
from tests.laws.transform_parts import (
  AXIS,
  ascend_dual,
  average_by_block,
  behind_decay,
  choose_chain_by_block,
  compressed_mean,
  frozen_adam,
  in_local_steps,
  lazy_mean,
  local_steps,
  mix_compressed,
  mix_neighbors,
  mix_without_waiting,
  orthogonalize,
  push_sum_graph,
  recursive_gradients,
  rowwise_adagrad,
  sample_subnets,
  sharded,
  with_control,
  with_grad_fn,
)


class Row(NamedTuple):
  """The examples of one transform.

  Attributes:
    examples: functions from the number of workers to a transform.
    one_worker: the plain optax transform that it equals with one worker (on
      gradients without a zero).
    alone: the example that equals it; the first of `examples` for one worker if
      None.
    communicates: whether it sends anything.
    moves_params: whether its updates are displacements of the parameters. These
      are at least as precise as the parameters.
    for_integers: an example for two workers that leaves integers unchanged, if
      the inner transform of the first example changes them.
  """

  examples: list[Callable[[int], optax.GradientTransformation]]
  one_worker: optax.GradientTransformation = optax.identity()
  alone: optax.GradientTransformation | None = None
  communicates: bool = True
  moves_params: bool = False
  for_integers: optax.GradientTransformation | None = None


top_k = compressors.top_k(0.3)
random_k = compressors.random_k(0.3)
qsgd = compressors.qsgd(7)
residual = memories.residual()
dion_memory = memories.residual(keep=0.9)
ring = topologies.ring
identity = optax.identity()
uncompressed = compressed_mean(compressors.identity(), residual)
adamw = optax.adamw(0.1, weight_decay=0.1)


def theta(displacements):
  return learned.initial_theta(jax.random.key(0), displacements=displacements)


def constant_theta():
  """Weights of a network that returns a direction of 5 for every entry."""
  weights = jax.tree.map(jnp.zeros_like, theta(1))
  weights['layer_2']['bias'] = jnp.array([5.0, 0.0])
  return weights


# A new transform needs one row.
TRANSFORMS = {
  'mean_over': Row(
    [
      lambda n: transforms.mean_over(AXIS),
      lambda n: transforms.mean_over(AXIS, weights=np.arange(1, n + 1)),
      lambda n: transforms.mean_over(
        AXIS, weights=lambda count: jnp.arange(1.0, n + 1)
      ),
    ],
    alone=transforms.mean_over(AXIS, weights=[1]),
  ),
  'learned_outer': Row(
    [
      lambda n: learned.learned_outer(theta(1), axis_name=AXIS),
      lambda n: learned.learned_outer(theta(n), axis_name=AXIS),
    ],
    optax.stateless(
      lambda updates, params: jax.tree.map(
        lambda u: jnp.full_like(u, -0.005), updates
      )
    ),
    alone=learned.learned_outer(constant_theta(), axis_name=AXIS),
  ),
  'robust_mean': Row(
    [
      lambda n: transforms.robust_mean(
        transforms.coordinate_median(), axis_name=AXIS
      )
    ]
  ),
  'radial_mean': Row(
    [lambda n: transforms.radial_mean(axis_name=AXIS, plain='b')]
  ),
  'mean_of_senders': Row(
    [
      lambda n: transforms.mean_of_senders(
        top_k, axis_name=AXIS, memory=residual
      )
    ],
    alone=transforms.mean_of_senders(
      compressors.identity(), axis_name=AXIS, memory=residual
    ),
  ),
  'in_basis': Row(
    [
      lambda n: transforms.in_basis(
        compressed_mean(top_k, residual), transforms.cosine_basis(4)
      ),
      lambda n: transforms.in_basis(
        compressed_mean(compressors.four_levels(), residual),
        transforms.hadamard_basis(4),
      ),
    ],
    alone=transforms.in_basis(uncompressed, transforms.cosine_basis(4)),
  ),
  'compressed_mean': Row(
    [
      lambda n: compressed_mean(top_k, residual),
      lambda n: compressed_mean(random_k, memories.reference(step=0.5)),
      lambda n: compressed_mean(qsgd, memories.none()),
      lambda n: compressed_mean(top_k, residual, server=residual),
    ],
    alone=uncompressed,
  ),
  'sharded': Row(
    [
      lambda n: sharded(optax.sgd(0.1, momentum=0.9), top_k),
      lambda n: sharded(
        optax.adam(0.1),
        random_k,
        server=None,
        server_compressor=compressors.cast('bfloat16'),
        whole_axes=1,
      ),
    ],
    adamw,
    alone=sharded(adamw, compressors.identity()),
    moves_params=True,
    for_integers=sharded(identity, top_k),
  ),
  'clip_by_mean_norm': Row(
    [lambda n: transforms.clip_by_mean_norm(1.0, axis_name=AXIS)],
    optax.clip_by_global_norm(1.0),
  ),
  'clip_sharded': Row(
    [lambda n: transforms.clip_sharded(1.0, axis_name=AXIS)],
    optax.clip_by_global_norm(1.0),
  ),
  'low_rank_mean': Row(
    [lambda n: transforms.low_rank_mean(1, axis_name=AXIS, memory=residual)],
    alone=transforms.low_rank_mean(9, axis_name=AXIS, memory=residual),
  ),
  # The momentum of all parameters as one vector, which gets the length 1; after
  # Newton-Schulz iterations about that.
  'orthonormal_low_rank_mean': Row(
    [
      lambda n: transforms.orthonormal_low_rank_mean(
        2, axis_name=AXIS, memory=dion_memory
      )
    ],
    optax.chain(optax.trace(0.9), optax.normalize_by_update_norm()),
    alone=optax.flatten(
      transforms.orthonormal_low_rank_mean(
        1, axis_name=AXIS, memory=dion_memory
      )
    ),
  ),
  'orthonormal_rows_mean': Row(
    [
      lambda n: transforms.orthonormal_rows_mean(
        0.5, axis_name=AXIS, memory=dion_memory
      )
    ],
    optax.chain(optax.trace(0.9), optax.normalize_by_update_norm(eps=0)),
    # In float32, Polar Express gives the length only to five digits.
    alone=optax.chain(
      optax.flatten(
        transforms.orthonormal_rows_mean(1, axis_name=AXIS, memory=dion_memory)
      ),
      optax.normalize_by_update_norm(eps=0),
    ),
  ),
  'vote_majority': Row(
    [lambda n: transforms.vote_majority(axis_name=AXIS)], optax.scale_by_sign()
  ),
  'lazy_mean': Row(
    [lambda n: lazy_mean(top_k, 1e3), lambda n: lazy_mean(qsgd, 0.0)],
    alone=lazy_mean(compressors.identity(), 0.0),
  ),
  'recompress': Row(
    [
      lambda n: transforms.recompress(top_k, memory=residual),
      lambda n: transforms.recompress(random_k, memory=memories.reference()),
    ],
    alone=transforms.recompress(
      compressors.identity(), memory=memories.reference()
    ),
    communicates=False,
  ),
  'step_ahead': Row(
    [
      lambda n: with_grad_fn(
        transforms.step_ahead(compressed_mean(top_k, residual))
      )
    ],
    alone=with_grad_fn(transforms.step_ahead(uncompressed)),
  ),
  'average_residual': Row(
    [
      lambda n: transforms.average_residual(
        compressed_mean(top_k, residual), 2, axis_name=AXIS
      )
    ],
    alone=transforms.average_residual(uncompressed, 1, axis_name=AXIS),
  ),
  'scale_by_frozen_adam': Row(
    [
      lambda n: frozen_adam(lambda step: step % 3 == 0),
      lambda n: frozen_adam(lambda step: step % 3 == 0, server=residual),
    ],
    optax.scale_by_rms(0.9, 1e-8, eps_in_sqrt=False),
    alone=frozen_adam(lambda step: True, b1=0.0, b2=0.9),
  ),
  'mix_neighbors': Row(
    [
      lambda n: mix_neighbors(ring(n)),
      lambda n: mix_neighbors(topologies.one_peer_exponential(n)),
      lambda n: mix_neighbors(ring(n), rounds=transforms.chebyshev(ring(n), 3)),
    ],
    moves_params=True,
  ),
  'mix_compressed': Row(
    [
      lambda n: mix_compressed(ring(n), top_k, memories.reference()),
      lambda n: mix_compressed(topologies.star(n), random_k, residual),
      lambda n: mix_compressed(
        ring(n), top_k, trigger=lambda squared_norm, count: squared_norm > 10.0
      ),
    ],
    moves_params=True,
  ),
  'mix_push_sum': Row(
    [lambda n: transforms.mix_push_sum(push_sum_graph(n), axis_name=AXIS)],
    moves_params=True,
  ),
  'mix_without_waiting': Row([mix_without_waiting], moves_params=True),
  'before_step': Row(
    [lambda n: transforms.before_step(mix_neighbors(ring(n)))],
    moves_params=True,
  ),
  'track_gradients': Row(
    [
      lambda n: transforms.track_gradients(mix_neighbors(ring(n))),
      lambda n: transforms.track_gradients(
        mix_compressed(ring(n), top_k, memories.reference())
      ),
    ]
  ),
  'correct_diffusion': Row(
    [lambda n: transforms.correct_diffusion(mix_neighbors(ring(n)))],
    moves_params=True,
  ),
  'quasi_global_momentum': Row(
    [lambda n: transforms.quasi_global_momentum(mix_neighbors(ring(n)), 0.1)],
    optax.sgd(0.1),
    alone=transforms.quasi_global_momentum(
      mix_neighbors(ring(1)), 0.1, momentum=0.0
    ),
    moves_params=True,
  ),
  'ascend_dual': Row(
    [lambda n: ascend_dual(ring(n)), lambda n: ascend_dual(ring(n), lazy=0.1)],
    # The price is 0, so the inner problem is the worker's own, which is linear
    # here.
    optax.sgd(0.5),
    alone=ascend_dual(ring(1), convexity=2.0, inner_steps=1),
    moves_params=True,
  ),
  'local_steps': Row(
    [
      lambda n: local_steps(
        optax.sgd(0.1), 2, optax.sgd(0.7, momentum=0.9, nesterov=True)
      ),
      lambda n: transforms.local_steps(
        optax.sgd(0.1, momentum=0.9),
        optax.chain(compressed_mean(top_k, residual), optax.sgd(1.0)),
        lambda round_: round_ + 1,
      ),
      lambda n: local_steps(
        optax.sgd(0.1, momentum=0.9),
        3,
        optax.sgd(0.7),
        delay=1,
        pull=0.5,
        phases=lambda path, like: [0] if path == 'b' else [1],
        on_sync=transforms.average_state(AXIS),
      ),
    ],
    adamw,
    alone=local_steps(adamw, 3, optax.sgd(1.0)),
    moves_params=True,
    for_integers=local_steps(identity, 1),
  ),
  'average_copies': Row(
    [
      lambda n: transforms.average_copies(
        optax.sgd(0.1, momentum=0.9), lambda round_: round_ + 1, axis_name=AXIS
      )
    ],
    adamw,
    alone=transforms.average_copies(adamw, 3, axis_name=AXIS),
    moves_params=True,
    for_integers=transforms.average_copies(identity, 1, axis_name=AXIS),
  ),
  'in_local_units': Row(
    [
      lambda n: local_steps(
        optax.sgd(0.1),
        2,
        transforms.in_local_units(optax.sgd(1.0, momentum=0.5), 0.1, 2),
      )
    ],
    optax.sgd(0.1, momentum=0.5),
    alone=local_steps(
      optax.sgd(0.1),
      1,
      transforms.in_local_units(optax.sgd(1.0, momentum=0.5), 0.1, 1),
    ),
    moves_params=True,
    for_integers=transforms.local_steps(
      identity, transforms.in_local_units(transforms.mean_over(AXIS), 0.1, 1), 1
    ),
  ),
  'correct_drift': Row(
    [
      lambda n: in_local_steps(
        transforms.correct_drift(), transforms.renew_drift_correction(AXIS)
      )
    ],
    optax.sgd(0.1),
    moves_params=True,
    for_integers=local_steps(
      transforms.correct_drift(),
      1,
      on_sync=transforms.renew_drift_correction(AXIS),
    ),
  ),
  'pull_to_start': Row(
    [
      lambda n: in_local_steps(
        transforms.pull_to_start(0.5), transforms.renew_start
      )
    ],
    optax.sgd(0.1),
    alone=in_local_steps(transforms.pull_to_start(0.0), transforms.renew_start),
    moves_params=True,
    for_integers=local_steps(
      transforms.pull_to_start(0.5), 1, on_sync=transforms.renew_start
    ),
  ),
  'recursive_gradients': Row(
    [
      lambda n: in_local_steps(
        recursive_gradients(2), transforms.renew_recursion
      )
    ],
    optax.sgd(0.1),
    alone=in_local_steps(
      recursive_gradients(1), transforms.renew_recursion, period=1
    ),
    moves_params=True,
    for_integers=with_grad_fn(
      local_steps(recursive_gradients(2), 1, on_sync=transforms.renew_recursion)
    ),
  ),
  'limit_local_steps': Row(
    [
      lambda n: transforms.limit_local_steps(
        local_steps(optax.sgd(0.1), 3, optax.sgd(1.0)),
        np.arange(n) % 3 + 1,
        axis_name=AXIS,
      )
    ],
    adamw,
    alone=transforms.limit_local_steps(
      local_steps(adamw, 3, optax.sgd(1.0)), [3], axis_name=AXIS
    ),
    moves_params=True,
    for_integers=transforms.limit_local_steps(
      local_steps(identity, 1), [1, 1], axis_name=AXIS
    ),
  ),
  'sample_subnets': Row(
    [
      lambda n: sample_subnets(
        local_steps(optax.sgd(0.1), 2, optax.sgd(1.0)), budget=0.7
      ),
      lambda n: sample_subnets(
        local_steps(optax.sgd(0.1), 2, optax.sgd(1.0)), budget=0.7, price=1.0
      ),
    ],
    optax.sgd(0.1),
    alone=sample_subnets(
      local_steps(optax.sgd(0.1), 2, optax.sgd(1.0)), budget=1.0
    ),
    moves_params=True,
    for_integers=sample_subnets(local_steps(identity, 1), budget=1.0),
  ),
  'average_by_block': Row(
    [
      lambda n: average_by_block(local_steps(optax.sgd(0.1), 2, optax.sgd(1.0)))
    ],
    optax.sgd(0.1),
    moves_params=True,
    for_integers=average_by_block(local_steps(identity, 1)),
  ),
  'choose_chain_by_block': Row(
    [
      lambda n: choose_chain_by_block(
        local_steps(optax.sgd(0.1), 2, optax.sgd(1.0))
      )
    ],
    optax.sgd(0.1),
    moves_params=True,
    for_integers=choose_chain_by_block(local_steps(identity, 1)),
  ),
  'only_when_active': Row(
    [
      lambda n: optax.chain(
        transforms.only_when_active(identity), transforms.mean_over(AXIS)
      )
    ],
    optax.trace(0.9),
    alone=transforms.only_when_active(optax.trace(0.9)),
  ),
  'correct_bias': Row(
    [
      lambda n: transforms.correct_bias(
        lambda mean: mean, transforms.mean_over(AXIS), axis_name=AXIS
      )
    ],
    identity,
  ),
  'decay_after': Row(
    [
      lambda n: transforms.decay_after(
        identity, transforms.mean_over(AXIS), axis_name=AXIS
      )
    ],
    optax.adamw(0.1, weight_decay=0.1),
    alone=transforms.decay_after(
      optax.adamw(0.1, weight_decay=0.1), identity, axis_name=AXIS
    ),
  ),
  'skip_empty': Row(
    [
      lambda n: transforms.skip_empty(
        transforms.mean_over(AXIS), axis_name=AXIS
      )
    ],
    optax.trace(0.9),
    alone=transforms.skip_empty(optax.trace(0.9), axis_name=AXIS),
  ),
  'mix_groups': Row(
    [lambda n: with_control(transforms.mix_groups(axis_name=AXIS))],
    moves_params=True,
  ),
  'fold_late': Row(
    [lambda n: with_control(transforms.fold_late(axis_name=AXIS))]
  ),
  'substitute_missing': Row(
    [lambda n: with_control(transforms.substitute_missing(axis_name=AXIS))]
  ),
  'coded_sum': Row(
    [
      lambda n: transforms.coded_sum(
        codes.gradient_code(n, min(1, n - 1), seed=0), axis_name=AXIS
      )
    ]
  ),
  'weighted_sum': Row(
    [lambda n: with_control(transforms.weighted_sum(axis_name=AXIS))]
  ),
  'delayed_nesterov': Row(
    [lambda n: transforms.delayed_nesterov(0.1, workers=2)],
    optax.sgd(0.1, momentum=0.9, nesterov=True),
    alone=transforms.delayed_nesterov(0.1, workers=1),
    communicates=False,
  ),
  'discount_staleness': Row(
    [lambda n: with_control(transforms.discount_staleness(0.5))],
    optax.scale(2**-0.5),
    communicates=False,
  ),
  'compensate_delay': Row(
    [lambda n: with_control(transforms.compensate_delay(0.5))],
    communicates=False,
  ),
  'proximal': Row(
    [
      lambda n: transforms.proximal(
        lambda x, rate: optax.tree.scale(1 / (1 + rate), x), 0.1
      )
    ],
    alone=transforms.proximal(lambda x, rate: x, 0.1),
    communicates=False,
  ),
  'reduce_variance': Row(
    [
      lambda n: with_grad_fn(
        transforms.reduce_variance(lambda params: params, 2)
      )
    ],
    # All gradients of a linear loss are equal, which leaves that of the
    # snapshot: the parameters.
    optax.stateless(lambda updates, params: params),
    alone=with_grad_fn(transforms.reduce_variance(lambda params: params, 1)),
    communicates=False,
  ),
  'transform_gradients': Row(
    [lambda n: behind_decay(transforms.reduce_variance(lambda x: x, 2))],
    # As above, with the decay of 0.1 on every gradient.
    optax.stateless(
      lambda updates, params: jax.tree.map(lambda x: 1.1 * x, params)
    ),
    alone=behind_decay(transforms.reduce_variance(lambda x: x, 1)),
    communicates=False,
  ),
  'sign_momentum': Row(
    [lambda n: transforms.sign_momentum()],
    optax.scale_by_lion(),
    communicates=False,
  ),
  'orthogonalize': Row(
    [
      lambda n: orthogonalize(lambda u: [u, u * u - 0.5, jnp.cos(u)]),
      lambda n: orthogonalize(lambda u: [u]),
    ],
    alone=orthogonalize(lambda u: [u]),
    communicates=False,
  ),
  'muon_adamw': Row(
    [lambda n: transforms.muon_adamw(0.1)],
    optax.contrib.muon(0.1, beta=0.9, adam_b2=0.99, consistent_rms=0.2),
    communicates=False,
  ),
  'scale_by_rowwise_adagrad': Row(
    [lambda n: transforms.scale_by_rowwise_adagrad(moment_scale=n)],
    rowwise_adagrad,
    alone=transforms.scale_by_rowwise_adagrad(),
    communicates=False,
  ),
  'accumulate': Row(
    [lambda n: transforms.accumulate(transforms.mean_over(AXIS), 2)],
    alone=transforms.accumulate(identity, 1),
    for_integers=transforms.accumulate(transforms.mean_over(AXIS), 1),
  ),
  'stages': Row(
    [
      lambda n: transforms.stages(
        [
          compressed_mean(compressor, memories.momentum_correction(0.5))
          for compressor in (compressors.top_k(0.5), top_k)
        ],
        lambda step: step // 2,
      )
    ],
    optax.trace(0.9),
    alone=transforms.stages(
      [optax.trace(0.9), optax.trace(0.9)], lambda step: step % 2
    ),
  ),
  'skip_nonfinite': Row(
    [
      lambda n: transforms.skip_nonfinite(
        optax.chain(compressed_mean(top_k, residual), optax.sgd(0.1)),
        axis_name=AXIS,
      )
    ],
    adamw,
    alone=transforms.skip_nonfinite(adamw, axis_name=AXIS),
    for_integers=transforms.skip_nonfinite(
      transforms.mean_over(AXIS), axis_name=AXIS
    ),
  ),
}

# Transforms that take a compressor or a policy, as functions of it and of the
# number of workers.
WITH_COMPRESSOR = {
  'compressed_mean': lambda compressor, n: compressed_mean(
    compressor, residual
  ),
  'compressed_mean with a server': lambda compressor, n: compressed_mean(
    compressor, residual, server=residual
  ),
  'sharded': lambda compressor, n: sharded(identity, compressor),
  'lazy_mean': lambda compressor, n: lazy_mean(compressor, 0.0),
  'recompress': lambda compressor, n: transforms.recompress(
    compressor, memory=residual
  ),
  'scale_by_frozen_adam': lambda compressor, n: frozen_adam(
    lambda step: step % 3 == 0, compressor
  ),
  'mix_compressed': lambda compressor, n: mix_compressed(ring(n), compressor),
}

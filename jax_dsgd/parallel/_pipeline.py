"""Pipelines: the layers of a model on several machines, which work on different micro-batches."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import optax

from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.parallel import _pipeline_parts
from jax_dsgd.parallel._pipeline_boundary import Boundary, BoundaryState
from jax_dsgd.parallel._pipeline_model import StagedModel

Pipeline = Callable[..., tuple[PyTree, BoundaryState]]


def gpipe(
  model: StagedModel,
  layers: Sequence[int],
  *,
  boundary: Boundary,
  micro_batches: int,
  axis_name: str,
) -> Pipeline:
  """Runs a model in stages, which work on different micro-batches at the same time.

  At tick t, stage s computes micro-batch t - s and passes the result on. With M
  micro-batches and S stages there are M + S - 1 ticks, of which each stage
  waits in S - 1. Take the gradient with `jax.grad` inside of the function that
  `Workers.spmd` runs. It runs the ticks in reverse, and sums in float32.

  Args:
    model: the parts of the model.
    layers: how many layers each stage has. Give fewer to a stage that has other
      work, such as the last one with a large vocabulary, or to a slower machine.
    boundary: how activations are sent, such as `compressed_boundary`.
    micro_batches: M, into which each batch is cut.
    axis_name: the axis of the stages.

  Returns:
    The function of one stage, `(params, state, batch, ids=None, key=None) ->
    (results, state)`. `params` are a row of `split_stages`, and `state` is that
    of the boundary. All stages get the same batch, and the same ids of its
    samples, int [batch]. The results [M, ...] are those of the last stage, and
    zeros on all others.

    `key` is that of dropout: the same on all stages, and another one for each
    step and replica. Micro-batch m uses `jax.random.fold_in(key, m)`.

    Every stage gets the gradient of shared parameters summed over all stages, by
    one uncompressed all-reduce, which the boundary does not count. If the
    optimizer moves the copies apart, a second one sends that of the first stage.

    The backward pass needs all activations of a step, those inside of M + S - 1
    micro-batches per stage. With another `policy` of the model it keeps less, and
    with `one_forward_one_backward`.

  Raises:
    ValueError: when called, for other numbers of stages, or a batch that is not
      a multiple of M.

  >>> from jax_dsgd import compressors, memories, runtime
  >>> from jax_dsgd.parallel import compressed_boundary, join_stages, split_stages
  >>> model = StagedModel(
  ...   first=lambda params, batch: batch,
  ...   layer=lambda scale, x: scale * x,
  ...   last=lambda params, x, batch: jnp.mean(x),
  ... )
  >>> exact = compressors.identity()
  >>> boundary = compressed_boundary(exact, exact, axis_name='stage', memory=memories.none())
  >>> run = gpipe(model, [1, 2], boundary=boundary, micro_batches=2, axis_name='stage')
  >>> def loss(params, state, batch):
  ...   return jnp.mean(run(params, state, batch)[0])
  >>> params = {'first': (), 'layers': jnp.array([2.0, 3.0, 5.0]), 'last': ()}
  >>> stages = runtime.emulate(2, axis_name='stage')
  >>> state = stages.replicate(boundary.init(0, jax.ShapeDtypeStruct((), jnp.float32)))
  >>> rows = split_stages(params, [1, 2]), state, stages.replicate(jnp.ones(4))
  >>> value, gradients = stages.spmd(jax.value_and_grad(loss))(*rows)
  >>> value.tolist(), join_stages(gradients, [1, 2])['layers'].tolist()
  ([0.0, 30.0], [15.0, 10.0, 6.0])

  Reference: Huang et al., "GPipe: Efficient Training of Giant Neural Networks
    using Pipeline Parallelism", arXiv 1811.06965.
  """
  layers = checks.integers('gpipe: layers', layers, at_least=0)
  count = checks.integer('gpipe: micro_batches', micro_batches)

  def run(params, state, batch, ids=None, key=None):
    stage = _pipeline_parts.own_stage(layers, axis_name)
    parts = _pipeline_parts.cut(batch, ids, count, key)
    state = boundary.begin_step(state, ids)
    # The backward pass sums over ticks in the dtype that enters the scan.
    wide = _pipeline_parts.tie_shared(_pipeline_parts.widen(params), axis_name)

    def tick(carry, time):
      arrived, state = carry
      number = time - stage
      narrow = optax.tree.cast_like(wide, params)
      x, result = _pipeline_parts.compute(
        model, layers, stage, narrow, arrived, parts, number
      )
      if len(layers) > 1:
        x, state = _pipeline_parts.send(
          boundary, x, state, parts, number, stage
        )
      return (x, state), result

    nothing = _pipeline_parts.first_activation(model, params, parts, stage)
    ticks = jnp.arange(count + len(layers) - 1)
    (_, state), results = jax.lax.scan(tick, (nothing, state), ticks)

    # The last stage begins after all others.
    return jax.tree.map(lambda x: x[len(layers) - 1 :], results), state

  return run

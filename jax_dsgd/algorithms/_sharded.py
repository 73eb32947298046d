"""Methods in which each worker owns a part of the optimizer's state."""

from __future__ import annotations

import optax

from jax_dsgd import compressors, memories, transforms
from jax_dsgd._internal import matrices


def distributed_muon(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  compressor: compressors.CompressorOrPolicy | None = None,
  momentum: float = 0.95,
  weight_decay: float = 0.0,
  rest: optax.GradientTransformation | None = None,
  hidden: matrices.Rules | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs Muon on the mean gradient; each matrix is orthonormalized by one worker.

      G = mean_w C(g_w);   m <- b m + (1 - b) G;   x <- x - lr (s O(b m + (1 - b) G) + l x)

  Here O makes a matrix nearly orthonormal, by five steps of Newton and Schulz,
  and s = sqrt(max(1, columns / rows)). O takes much time, so the workers share
  the matrices. Each leaf is divided on its own, so use it with scanned layers: a
  single matrix is padded to one per worker, and costs W times its bytes.

  Args:
    learning_rate: lr, a float or a schedule over steps.
    axis_name: the name of the workers' axis.
    compressor: C, a contractive compressor, or a policy of them, for gradients
      and for steps, both with error feedback; None to send float32.
    momentum: b.
    weight_decay: l, for matrices.
    rest: the optimizer of all other leaves, which must treat entries one by one,
      or `init` raises; None for Adam with the same learning rate.
    hidden: the matrices that get Muon, as patterns or rules; see `muloco`. None
      for all stacks of matrices, and no single ones. Of an ambiguous leaf, the
      last two axes are matrices.

  Returns:
    A transform that needs `params`, and whose `init` must run where the axis is
    bound. Sends the payload of the gradients, and that of a worker's matrices to
    all. State of W workers: 4 / W bytes per entry of a matrix, and 8 / W for other
    leaves. Layers are padded with zeros to a multiple of W.

  Raises:
    ValueError: a compressor that is not contractive.

  >>> tx = distributed_muon(optax.linear_schedule(0.1, 0.0, 200), axis_name='workers',
  ...   hidden=[('*', (1, 2))])
  >>> x = jnp.zeros((4, 8, 2, 2))  # eight matrices, of which each worker owns two
  >>> state = jax.vmap(tx.init, axis_name='workers')(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes |x - w|^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0)[:, None, None, None], state, x)
  ...   x = x + updates
  >>> print(x[0, 0].round(1))
  [[1.5 1.5]
   [1.5 1.5]]

  Reference: Jordan et al., "Muon: An optimizer for hidden layers in neural
    networks", 2024; distributed as in the code of Ahn et al., "Dion: Distributed
    Orthonormalized Updates", arXiv 2504.05295.
  """
  muon = optax.contrib.muon(
    learning_rate,
    beta=momentum,
    weight_decay=weight_decay,
    muon_weight_dimension_numbers=optax.contrib.MuonDimensionNumbers(-2, -1),
  )
  rest = optax.adam(learning_rate) if rest is None else rest

  if compressor is None:
    # Nothing is lost, so there is nothing to remember.
    compressor = compressors.identity()
    memory = memories.none()
  else:
    compressor = compressors.require_contractive(
      'distributed_muon: compressor', compressor
    )
    memory = memories.residual()

  def make(views):
    stacks = matrices.Layout(
      (name, view)
      for name, view in views.items()
      if view.stack or hidden is not None
    )
    if views and not stacks:
      raise ValueError(
        'distributed_muon: no leaf is a stack of matrices, so none gets Muon; scan the layers, '
        'name single matrices in hidden, or pass hidden=()'
      )

    def label(tree):
      return stacks.map(lambda view, x: 'matrix' if view else 'rest', tree)

    tx = transforms.sharded(
      optax.partition({'matrix': muon, 'rest': rest}, label),
      compressor,
      axis_name=axis_name,
      memory=memory,
      server=memory,
      whole_axes=2,
    )
    return _on_stacks(tx, stacks)

  rules = '*' if hidden is None else hidden
  return matrices.with_layout(
    make, rules, 'distributed_muon: hidden', selects=True
  )


def _on_stacks(
  tx: optax.GradientTransformationExtraArgs, views: matrices.Layout
) -> optax.GradientTransformationExtraArgs:
  """Shows a transform the leaves that have a view as [layers, rows, columns]."""

  def fold(view, x):
    if view is None:
      return x
    return view.fold(x) if view.stack else view.fold(x)[None]

  def update(updates, state, params=None, **extra):
    updates, state = tx.update(
      views.map(fold, updates), state, views.map(fold, params), **extra
    )
    return views.map(
      lambda view, x: view.unfold(x) if view else x, updates
    ), state

  return optax.GradientTransformationExtraArgs(
    lambda params: tx.init(views.map(fold, params)), update
  )

"""A user's program with `nnx.Optimizer` that runs on every release.

The checkpoints in `migrated.tar.xz` are of this program, so its numbers must not change.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import nnx

import jax_dsgd as dsgd

W = 8
MORE = 9  # The steps after a checkpoint
_TARGETS = np.sin(np.arange(W * 36) ** 2).astype(np.float32).reshape(W, 9, 4)
_INNER = optax.sgd(0.05, momentum=0.5)

# Methods of `program.py`, one for each migration of format 1, saved at step 7
METHODS = (
  'choco_sgd',
  'complete_choco',
  'diloco',
  'ef21_sgd',
  'exact_diffusion',
  'gradient_tracking',
  'qg_dsgdm',
  'scaffold',
  'scaled_momentum_sgd',
  'stochastic_gradient_push',
)


def streaming(*, axis_name, delay=1):
  return dsgd.algorithms.streaming_diloco(
    _INNER,
    4,
    axis_name=axis_name,
    fragment=lambda path, x: [len(x.shape) - 1],
    fragments=2,
    delay=delay,
    pull=0.5,
  )


def _own_phases():
  """Has the leaves of `streaming`, and had its steps."""
  outer = optax.chain(
    dsgd.transforms.mean_over('workers'),
    optax.sgd(0.4, momentum=0.9, nesterov=True),
  )
  return dsgd.transforms.local_steps(
    _INNER,
    outer,
    4,
    delay=1,
    pull=0.5,
    phases=lambda path, x: [2 * len(x.shape) - 2],
  )


# Saved at each step of the second round
PHASED_STEPS = range(4, 8)
PHASED = {
  'streaming': lambda: streaming(axis_name='workers'),
  'no_delay': lambda: streaming(axis_name='workers', delay=0),
  'chained': lambda: optax.chain(
    optax.clip(0.5), streaming(axis_name='workers', delay=2)
  ),
  'own_phases': _own_phases,
}
# Overrides of the config `digits`
WORKDIR = {
  'workers': 2,
  'steps': 8,
  'log_every': 2,
  'eval_every': 4,
  'checkpoint_every': 4,
  'model': {'name': 'mlp', 'hidden': (4,)},
  'algorithm': {'name': 'nnx_program:streaming'},
}


class Model(nnx.Module):
  def __init__(self):
    self.kernel = nnx.Param(jnp.asarray(_TARGETS[0, 1:] / 3))
    self.bias = nnx.Param(jnp.asarray(_TARGETS[0, 0] / 3))


class Program:
  """Its rows are `nnx.state` of a model and its optimizer, with an axis of workers."""

  def __init__(self, tx):
    def split(_):
      model = Model()
      optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
      self.graph, state = nnx.split((model, optimizer))
      return state

    self.init = jax.jit(jax.vmap(split, axis_name='workers'))(np.zeros(W))
    self._step = jax.jit(jax.vmap(self.step, axis_name='workers'))

  def step(self, state, target):
    def loss(model):
      error = jnp.vstack([model.bias[...], model.kernel[...]]) - target
      return jnp.sum(error**2) / 2

    model, optimizer = nnx.merge(self.graph, state, copy=True)
    optimizer.update(model, nnx.grad(loss)(model))
    return nnx.state((model, optimizer))

  def train(self, rows, steps):
    for _ in range(steps):
      rows = self._step(rows, _TARGETS)
    return rows

  def outcome(self, rows):
    """The parameters of each worker after `MORE` steps: [W, 36]."""
    params = jax.tree.leaves(self.train(rows, MORE)[0])
    return np.hstack([np.reshape(x, (W, -1)) for x in params])

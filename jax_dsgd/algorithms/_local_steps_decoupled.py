"""Local steps of learners that fail, return, and never wait for each other."""

from __future__ import annotations

import jax.numpy as jnp
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal import fragments as fragments_lib
from jax_dsgd._internal.fragments import Stacked
from jax_dsgd.transforms import Control


def decoupled_diloco(
  inner: optax.GradientTransformation,
  period: int = 24,
  *,
  axis_name: str,
  fragments: int | None = 24,
  stacked: Stacked = (),
  delay: int = 2,
  outer_rate: float = 0.7,
  outer_momentum: float = 0.9,
  mean: optax.GradientTransformation | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs DiLoCo on fragments of the model, with the learners that are in time.

      once per round, for fragment f    d = radial mean of (x_f - x_w,f) over learners in time
                                        x_f <- x_f - Nesterov(d)
      `delay` steps later               x_w,f <- x_f, also on learners that were late

  Use it where machines fail often, or differ in speed: `simulation.quorum` says
  who is in time, and its trace gives the `control` of each step. A learner with s
  steps of b examples counts by tokens^2 / steps = s b^2. A late one trains on, but
  its work is overwritten.

  The radial mean is for learners with like data. On unlike data it keeps the model
  away from the common minimum: there pass `transforms.mean_over` as `mean`.

  Args:
    inner: the local optimizer, AdamW in the paper. Every learner keeps its own
      state.
    period: local steps per round.
    axis_name: the name of the workers' axis.
    fragments: into how many parts of nearly equal size the leaves are divided, at
      most the period. Programs with many parts take long to compile. None merges
      the whole model at the end of the round, without delay, as `actors` requires.
    stacked: the leaves of scanned layers, such as 'blocks/*', see
      `transforms.local_steps`. Only these are cut, along their layer axis. Each
      layer has its own length in the default radial mean.
    delay: local steps until the merged fragment arrives, below the period.
    outer_rate: the learning rate of the outer SGD.
    outer_momentum: the momentum of the outer SGD.
    mean: what averages the displacements; None for `transforms.radial_mean`, in
      which embeddings take the plain mean.

  Returns:
    A transform that needs `params`. Sends the model once per round. State: three
    copies of the model, and the state of `inner`.

  Raises:
    ValueError: more fragments than steps per round; a pattern that matches no
      leaf (at init).

  >>> tx = decoupled_diloco(optax.sgd(0.1), 4, axis_name='workers', fragments=2)
  >>> x = jnp.zeros((4, 2))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(400):  # every worker minimizes |x - (1, 2)|^2 / 2
  ...   updates, state = update(x - jnp.array([[1.0, 2.0]]), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [1. 2.]

  Reference: Douillard et al., "Decoupled DiLoCo for Resilient Distributed
    Pre-training", arXiv 2604.21428. There is no public code, and this follows
    notes made from the paper. Uncertain are the outer rate and momentum, which are
    those of DiLoCo, and what a learner must report to be merged. There each
    fragment has its own quorum; here `control` may change in every step, but the
    traces of `simulation.quorum` have one quorum per round. In their replay a
    learner that is down trains on, and what it did in its last round before it
    returns is merged in part.
  """
  period = checks.integer('decoupled_diloco: period', period)
  if fragments is not None:
    checks.integer('decoupled_diloco: fragments', fragments, at_most=period)
  if mean is not None:
    checks.transform('decoupled_diloco: mean', mean)

  def divided(model):
    """Returns the method for a model, whose leaves decide what is sent when."""
    axes = fragments_lib.layer_axes('decoupled_diloco', model, stacked)
    outer = optax.chain(
      _radial_mean_by_layer(axis_name, axes) if mean is None else mean,
      optax.sgd(outer_rate, momentum=outer_momentum, nesterov=True),
    )
    outer = transforms.skip_empty(outer, axis_name=axis_name)
    if fragments is None:
      return transforms.local_steps(inner, outer, period)
    numbers = fragments_lib.by_size(fragments_lib.parts(model, axes), fragments)
    phases = {path: [n * period // fragments] for path, n in numbers.items()}
    return transforms.local_steps(
      inner,
      outer,
      period,
      delay=delay,
      phases=lambda path, shape: phases[path],
      stacked=stacked,
    )

  def init(params):
    return divided(leaves.communicated(params)).init(params)

  def update(updates, state, params=None, *, control=None, **extra):
    if control is not None:
      control = _without_waiting(control, period if fragments else 0)
    return divided(state.anchor).update(
      updates, state, params, control=control, **extra
    )

  return optax.GradientTransformationExtraArgs(init, update)


def _radial_mean_by_layer(
  axis_name: str, axes: dict[str, int]
) -> optax.GradientTransformationExtraArgs:
  """Returns a radial mean that takes each layer of a stacked leaf as a leaf."""
  mean = transforms.radial_mean(axis_name=axis_name)

  def update(updates, state, params=None, **extra):
    layers = fragments_lib.unstack(updates, axes)
    params = fragments_lib.unstack(params, axes)
    new_layers, state = mean.update(layers, state, params, **extra)
    return fragments_lib.restack(new_layers, updates, axes), state

  return optax.GradientTransformationExtraArgs(mean.init, update)


def _without_waiting(control: Control, late_steps: int) -> Control:
  """Returns the weight tokens^2 / steps, and the steps of learners that are late."""
  steps = 1 if control.steps is None else control.steps
  share = (
    1 if control.weight is None else control.weight
  )  # of the examples per step
  weighted = control._replace(weight=steps * share**2)
  if control.steps is None or control.active is None:
    return weighted
  return weighted._replace(steps=jnp.where(control.active, steps, late_steps))

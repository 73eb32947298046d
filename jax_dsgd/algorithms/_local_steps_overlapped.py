"""Methods with local steps whose communication can overlap with computation."""

from __future__ import annotations

from collections.abc import Sequence

import jax.numpy as jnp
import optax

from jax_dsgd import transforms
from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal import fragments as fragments_lib
from jax_dsgd._internal.fragments import Part, Stacked
from jax_dsgd.transforms import Phases


def overlap_local_sgd(
  learning_rate: optax.ScalarOrSchedule,
  period: int = 2,
  *,
  axis_name: str,
  pull: float = 0.6,
  anchor_momentum: float = 0.7,
  momentum: float | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs local SGD, and pulls workers toward a mean that is one round old.

      at the end of a round   x_i <- x_i + a (z - x_i)          z was sent one round ago
                              v_i <- b v_i + (z - x_i) / lr;   send z' = mean_i (z - lr v_i)

  Use it to hide the time of the mean behind the local steps of the next round.
  Without anchor momentum, `y = (1 - a) mean_i x_i + a z` moves by `-(1 - a) lr`
  times the sum of the round's mean gradients. So the effective learning rate is
  (1 - a) lr; state it in every comparison.

  Under a schedule, lr in the outer step is the mean learning rate of the round's
  steps, and not that of a single step; see `transforms.in_local_units`.

  Args:
    learning_rate: lr, a float or a schedule over local steps.
    period: local steps per round.
    axis_name: the name of the workers' axis.
    pull: a, in (0, 1).
    anchor_momentum: b, the decay of v.
    momentum: the heavy-ball momentum of each worker; None for no momentum.

  Returns:
    A transform that needs `params`. Sends the model once per round, and uses it
    only at the end of the next. State: three copies of the model, and the local
    momentum.

  Raises:
    ValueError: a pull of 1, with which the workers would never move.

  >>> tx = overlap_local_sgd(0.05, 2, axis_name='workers')
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(200):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))
  [1.4 1.5 1.5 1.6]

  Reference: Wang, Liang, Joshi, "Overlap Local-SGD: An Algorithmic Approach to
    Hide Communication Delays in Distributed SGD", arXiv 2002.09539; v is
    divided by lr as in its code. Here the first pull comes after `period`
    steps, there after one more.
  """
  slow = optax.chain(optax.trace(anchor_momentum), optax.scale(-1.0))
  outer = optax.chain(
    transforms.in_local_units(slow, learning_rate, period),
    transforms.mean_over(axis_name),
  )
  outer = transforms.skip_empty(outer, axis_name=axis_name)
  inner = optax.sgd(learning_rate, momentum=momentum)
  return transforms.local_steps(inner, outer, period, delay=period, pull=pull)


def streaming_diloco(
  inner: optax.GradientTransformation,
  period: int,
  *,
  axis_name: str,
  fragments: int,
  fragment: str | Phases = 'size',
  stacked: Stacked = (),
  delay: int = 1,
  pull: float | None = None,
  outer_rate: float = 0.4,
  outer_momentum: float = 0.9,
  mean: optax.GradientTransformation | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Runs DiLoCo on fragments of the model, each averaged at its own steps.

      after f period / fragments steps of a round   send fragment f:  z = outer step of its mean
      `delay` steps later                           x_w <- x_w + pull (z - x_w)

  Fragment 0 is sent at the end of the round. So with a period of 6, fragments 1,
  2 and 0 are sent after 2, 4 and 6 steps. One fragment without delay is `diloco`
  with the same `outer_rate`.

  Use it to spread the communication of `diloco` over the round, and to continue
  training while a fragment is sent, see `runtime.one_round`.

  Args:
    inner: the local optimizer. Every worker keeps its own state.
    period: local steps per round.
    axis_name: the name of the workers' axis.
    fragments: the number of fragments; it must divide the period.
    fragment: how the model is divided. 'size' makes fragments of nearly equal
      size. With 'strided' and 'sequential', fragment 0 holds the leaves that are
      not stacked, and the others take layers in turn, or consecutive ones. Or a
      function from a leaf's path and shape to the fragments that it is in.
    stacked: the leaves of scanned layers, such as 'blocks/*', see
      `transforms.local_steps`. Only these are cut, along their layer axis.
    delay: local steps between sending and receiving a fragment, at most the
      period.
    pull: how far a worker moves to the received fragment, in (0, 1]; None for
      0.5 with a delay, and 1 without.
    outer_rate: the learning rate of the outer SGD.
    outer_momentum: the Nesterov momentum of the outer SGD.
    mean: what averages the pseudo-gradients of a fragment, see `diloco`.

  Returns:
    A transform that needs `params`. Sends every fragment once per round. State:
    three copies of the model, and the states of `inner` and `mean`.

  Raises:
    ValueError: fragments that do not divide the period; at init, a leaf in no
      fragment or in one that does not exist, or a pattern that matches no leaf.

  >>> tx = streaming_diloco(optax.sgd(1.0), 2, axis_name='workers', fragments=2, stacked='blocks',
  ...                       delay=0, outer_rate=1.0, outer_momentum=0.0)
  >>> x = {'blocks': jnp.zeros((2, 4))}  # [workers, layers]
  >>> gradients = {'blocks': jnp.array([[1.0] * 4, [3.0] * 4])}
  >>> updates, _ = jax.vmap(tx.update, axis_name='workers')(gradients, jax.vmap(tx.init)(x), x)
  >>> print(updates['blocks'])  # the first step averages every other layer
  [[-1. -2. -1. -2.]
   [-3. -2. -3. -2.]]

  Reference: Douillard et al., "Streaming DiLoCo with overlapping
    communication", arXiv 2501.18512. The steps, 'strided' and 'sequential' are
    those of MaxText.
  """
  period = checks.integer('streaming_diloco: period', period)
  fragments = checks.integer('streaming_diloco: fragments', fragments)
  if period % fragments:
    raise ValueError(
      f'streaming_diloco: fragments must divide period {period}, got {fragments}'
    )
  if not callable(fragment):
    layouts = ('size', 'strided', 'sequential')
    checks.choice('streaming_diloco: fragment', fragment, layouts)
    if fragment != 'size' and not stacked:
      raise ValueError(
        f'streaming_diloco: stacked must name the layers for fragment={fragment!r}, got {stacked!r}'
      )
  if pull is None:
    pull = 0.5 if delay else 1.0
  if mean is None:
    mean = transforms.mean_over(axis_name)
  outer = optax.chain(
    checks.transform('streaming_diloco: mean', mean),
    _marked(optax.sgd(outer_rate, momentum=outer_momentum, nesterov=True)),
  )
  outer = transforms.skip_empty(outer, axis_name=axis_name)

  def with_fragments(numbers):
    def phases(path, _):
      # Phases count from 0, and -1 is the last step.
      return [f * period // fragments - 1 for f in numbers[path]]

    return transforms.local_steps(
      inner,
      outer,
      period,
      delay=delay,
      pull=pull,
      phases=phases,
      stacked=stacked,
    )

  def divided(model):
    """Returns the method for a model, whose leaves decide what is sent when."""
    axes = fragments_lib.layer_axes('streaming_diloco', model, stacked)
    parts = fragments_lib.parts(model, axes)
    return with_fragments(_divide(parts, fragment, fragments))

  def init(params):
    return divided(leaves.communicated(params)).init(params)

  def update(updates, state, params=None, **extra):
    state = _in_round(state, period, whole=bool(extra.get('round_step')))
    return divided(state.anchor).update(updates, state, params, **extra)

  with_fragments({})  # Checks the other arguments now.
  return optax.GradientTransformationExtraArgs(init, update)


class FragmentMomentumState(optax.TraceState):
  """The outer momentum of `streaming_diloco`. Migrations recognize it."""

  __slots__ = ()


def _marked(sgd: optax.GradientTransformation) -> optax.GradientTransformation:
  """Returns SGD with its momentum in a `FragmentMomentumState`."""

  def mark(state):
    return tuple(
      FragmentMomentumState(*x) if isinstance(x, optax.TraceState) else x
      for x in state
    )

  def init(params):
    return mark(sgd.init(params))

  def update(updates, state, params=None):
    updates, state = sgd.update(updates, state, params)
    return updates, mark(state)

  return optax.GradientTransformation(init, update)


def _in_round(
  state: transforms.LocalStepsState, period: int, *, whole: bool
) -> transforms.LocalStepsState:
  """Resolves step -1 of a migrated checkpoint: the last step of the round before.

  A `whole` round cannot begin there, so it begins as the first one does, in which
  nothing arrives that it has not sent.
  """
  is_before = state.step < 0
  return state._replace(
    step=jnp.where(is_before, 0 if whole else period - 1, state.step),
    round=jnp.where(is_before, 0 if whole else state.round - 1, state.round),
  )


def _divide(
  parts: Sequence[Part], fragment: str | Phases, count: int
) -> dict[str, list[int]]:
  """Returns the fragments that each part is in, by its name."""
  if fragment == 'size':
    return {
      name: [f] for name, f in fragments_lib.by_size(parts, count).items()
    }

  def numbers_of(part):
    if callable(fragment):
      numbers = list(fragment(part.name, part.shape))
      if not numbers or not all(0 <= f < count for f in numbers):
        raise ValueError(
          f'streaming_diloco: fragment of leaf {part.name!r} must be some of 0 to {count - 1}, '
          f'got {numbers}'
        )
      return numbers
    if part.layer is None or count == 1:
      return [0]
    if fragment == 'strided':
      return [1 + part.layer % (count - 1)]
    return [1 + part.layer * (count - 1) // part.depth]

  return {part.name: numbers_of(part) for part in parts}


def dream_ddp(
  inner: optax.GradientTransformation,
  period: int,
  *,
  axis_name: str,
  phases: Phases,
  stacked: Stacked = (),
) -> optax.GradientTransformationExtraArgs:
  """Averages each layer at its own steps of a round, before the update is applied.

      x_l <- mean_w x_l + u_l   at the steps of the round that are phases of leaf l
      x_l <- x_l + u_l          at the others

  Use it to spread communication over the round, so that backward passes can
  hide it. The workers are never as far apart as at the end of a round of local
  SGD, and never all at one point.

  Args:
    inner: the local optimizer.
    period: steps per round.
    axis_name: the name of the workers' axis.
    phases: the steps of the round (from 0) at which a leaf is averaged, as a
      function of its path and shape.
    stacked: the leaves of scanned layers, whose layers get their own phases, see
      `transforms.local_steps`.

  Returns:
    A transform that needs `params`. Sends each leaf once per phase. State: a
    copy of the model, and the state of `inner`.

  Raises:
    ValueError: a leaf without phases, or with one outside the round (at init).

  >>> tx = dream_ddp(optax.sgd(0.1), 2, axis_name='workers', phases=lambda path, shape: [1])
  >>> x = jnp.zeros(4)
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(100):  # worker w minimizes (x - w)^2 / 2
  ...   updates, state = update(x - jnp.arange(4.0), state, x)
  ...   x = x + updates
  >>> print(x.round(1))  # one local step after a mean
  [1.4 1.5 1.5 1.6]

  Reference: Tang et al., "DreamDDP: Accelerating Data Parallel Distributed LLM
    Training with Layer-wise Scheduled Partial Synchronization", arXiv
    2502.11058. In a loop over steps, XLA does not overlap a mean with the
    backward pass; `runtime.one_round` takes it out of the loop.
    `planning.plan_phases` estimates what that saves.
  """
  outer = optax.chain(transforms.mean_over(axis_name), optax.sgd(1.0))
  return transforms.local_steps(
    inner, outer, period, phases=phases, stacked=stacked, sync_before_step=True
  )

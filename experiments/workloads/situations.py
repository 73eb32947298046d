"""Seeded situations of ordinary trouble, in which a method must train what dense training does.

  python -m experiments.workloads.situations error_feedback local_steps --seeds 100

A classifier learns a teacher's labels from a word and a vector of features. A seed draws which
troubles meet it. They are arguments of the run, so all seeds of a `Setup` share its compilation.
"""

from __future__ import annotations

import argparse
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import scipy.special

import jax_dsgd as dsgd
from experiments.workloads import suite, training

Params = dict[str, Any]

WORKERS = 8
STEPS = 1024
_AXIS = 'workers'
_WORDS, _WIDTH, _HIDDEN, _CLASSES = 256, 16, 32, 12
_EXAMPLES = 16  # the most per worker and step
_TEST_EXAMPLES = 512  # per worker
_LEAVES = 'table', 'input', 'hidden', 'head'  # those that a trouble can strike
# A method may need this many times the steps of dense training, and end this much higher still.
_COST, _SLACK = 2, 1.1
# The factor by which the distance that a part of a leaf travels may differ from dense training's
_TRAVEL = 3.0
# A difference of distances that does not count, as a share of the first norm. An idle leaf may
# move no further than this beyond dense training.
_SMALL = 0.05
# An idle leaf must rest in the second half of the run. Until then, any momentum has run out.
_IDLE_FROM = 3 / 8


class Setup(NamedTuple):
  """What a compiled run fixes.

  Attributes:
    optimizer: from the learning rate's schedule to the optimizer.
    learning_rate: the usual peak; a situation takes from half to twice as much.
    is_stacked: whether the hidden layers are one leaf, and the table has a column per word.
  """

  optimizer: suite.Optimizer
  learning_rate: float
  is_stacked: bool = False


def _clipped(optimizer: suite.Optimizer) -> suite.Optimizer:
  return lambda x: optax.chain(optax.clip_by_global_norm(1.0), optimizer(x))


SETUPS = {
  'Adam': Setup(optax.adam, 0.002),
  'AdamW, stacked': Setup(
    _clipped(functools.partial(optax.adamw, b2=0.95, weight_decay=0.01)),
    0.002,
    is_stacked=True,
  ),
  'SGD': Setup(_clipped(functools.partial(optax.sgd, momentum=0.9)), 0.03),
  'Muon, stacked': Setup(
    _clipped(
      functools.partial(
        dsgd.transforms.muon_adamw, hidden=[('hidden', (-2, -1))]
      )
    ),
    0.004,
    is_stacked=True,
  ),
}


class Situation(NamedTuple):
  """The troubles of one run. The defaults are none, and times are shares of the run.

  Attributes:
    seed: draws the teacher, the model and the data.
    rate: a factor of the setup's learning rate.
    tail: the exponent of Zipf's law for the words, and half of that for the classes.
    examples: per worker and step.
    skew: from 0 to 1, how much the workers' words and features differ.
    shift: from this time on, other words are frequent.
    scaled: the leaf in which the gradient of a block is multiplied by `scale`.
    block: half of the leaf's 'rows', half of its 'columns', or the 'corner' where they meet.
    scale: the factor.
    outlier: what is added to one feature of one example, once.
    spike: what is added to one entry of one worker's gradient of the head, once.
    when: the time of the outlier and of the spike.
    idle: the leaf whose gradient is 0 from the time `_IDLE_FROM` on.
  """

  seed: int
  rate: float = 1.0
  tail: float = 0.0
  examples: int = _EXAMPLES
  skew: float = 0.0
  shift: float = 1.0
  scaled: str = ''
  block: str = ''
  scale: float = 1.0
  outlier: float = 0.0
  spike: float = 0.0
  when: float = 0.25
  idle: str = ''

  def __str__(self) -> str:
    own = {
      k: x
      for k, x in self._asdict().items()
      if x != self._field_defaults.get(k)
    }
    return ', '.join(
      f'{k}={x:.3g}' if isinstance(x, float) else f'{k}={x}'
      for k, x in own.items()
    )


class Outcome(NamedTuple):
  """The workers' mean model at three times, and its last KL divergence from the teacher."""

  start: Params
  halfway: Params
  end: Params
  loss: float

  def distance(self, leaf: str, part: Any, since: Params) -> float:
    """Returns how far a part of a leaf has moved until the end, relative to its first norm."""
    moved = (self.end[leaf] - since[leaf])[part]
    return float(np.linalg.norm(moved) / np.linalg.norm(self.start[leaf][part]))


def draw(seed: int) -> tuple[str, Situation]:
  """Returns the setup and the situation of a seed. Each trouble meets about a third of them."""
  rng = np.random.default_rng(seed)
  troubles = [
    {'tail': rng.uniform(0.8, 1.4)},
    {'examples': int(rng.choice([2, 4]))},
    {'skew': rng.uniform(0.3, 1)},
    {'shift': rng.uniform(0.2, 0.6)},
    {
      'scaled': str(rng.choice(_LEAVES)),
      'block': str(rng.choice(['rows', 'columns', 'corner'])),
      'scale': 10 ** rng.uniform(-3, -1),
    },
    {'outlier': 10 ** rng.uniform(2, 6), 'when': rng.uniform(0.1, 0.4)},
    {'spike': 10 ** rng.uniform(3, 11)},
    {'idle': str(rng.choice(_LEAVES))},
  ]
  fields: dict[str, Any] = {'rate': 2 ** rng.uniform(-1, 1)}
  for trouble in troubles:
    fields |= trouble if rng.random() < 1 / 3 else {}
  return list(SETUPS)[seed % len(SETUPS)], Situation(seed, **fields)


def train(
  method: training.Method,
  name: str,
  situation: Situation,
  steps: int = STEPS,
  constants: training.Constants | None = None,
) -> Outcome:
  """Runs a method in a situation. A shorter run has the same troubles at the same times."""
  rng = np.random.default_rng([situation.seed, 1])
  start = _init(rng, SETUPS[name].is_stacked)
  times = np.arange(STEPS) / steps
  words, features, chances = _examples(rng, situation, times, _EXAMPLES)
  labels = (np.log(chances) + rng.gumbel(size=chances.shape)).argmax(-1)
  test = _examples(rng, situation, np.ones(1), _TEST_EXAMPLES)

  # The fourth worker meets the outlier and the spike.
  struck = int(situation.when * steps), 3
  features[struck][0, 5] += situation.outlier
  spikes = np.zeros((STEPS, WORKERS), np.float32)
  spikes[struck] = situation.spike
  scales = {
    k: np.where(_block(situation, k, x.shape), situation.scale, 1)
    for k, x in start.items()
  }
  troubles = {
    'weights': (np.arange(_EXAMPLES) < situation.examples) / situation.examples,
    'scales': scales,
    'is_idle': {k: k == situation.idle for k in start},
    'rate': situation.rate,
    'constants': constants,
  }
  batches = words, features, labels, spikes
  halfway, end = jax.device_get(
    _program(method, name)(start, batches, troubles, steps)
  )
  words, features, chances = (x.reshape(-1, *x.shape[3:]) for x in test)
  logits = jax.jit(_logits)(end, words, features)
  loss = optax.kl_divergence(jax.nn.log_softmax(logits), chances).mean()
  return Outcome(start, halfway, end, float(loss))


def faults(
  method: training.Method,
  name: str,
  situation: Situation,
  constants: training.Constants | None = None,
) -> list[str]:
  """Returns one line for each way in which a method falls short of dense training."""
  own = train(method, name, situation, constants=constants)
  dense, shorter = _dense(name, situation)
  found = []
  if not own.loss <= _SLACK * max(dense.loss, shorter.loss):
    found.append(f'the loss is {own.loss:.3f}, against {dense.loss:.3f}')

  for leaf in _LEAVES:
    block = _block(situation, leaf, own.start[leaf].shape)
    for part in filter(np.any, (block, ~block)):
      whole = [x.distance(leaf, part, x.start) for x in (own, dense)]
      late = [x.distance(leaf, part, x.halfway) for x in (own, dense)]
      is_idle = leaf == situation.idle
      if not _is_alike(*whole):
        found.append(f'{leaf} moves by {whole[0]:.0%}, against {whole[1]:.0%}')
      elif not (late[0] <= late[1] + _SMALL if is_idle else _is_alike(*late)):
        found.append(
          f'{leaf} moves late by {late[0]:.0%}, against {late[1]:.0%}'
        )
  return found


def _is_alike(own: float, dense: float) -> bool:
  """Whether two distances are within `_TRAVEL` of each other, or too close to matter."""
  return abs(own - dense) <= _SMALL or dense / _TRAVEL <= own <= dense * _TRAVEL


@functools.cache
def _dense(name: str, situation: Situation) -> tuple[Outcome, Outcome]:
  lengths = STEPS, STEPS // _COST
  whole, shorter = (train(training.dense, name, situation, x) for x in lengths)
  return whole, shorter


def _block(
  situation: Situation, leaf: str, shape: tuple[int, ...]
) -> np.ndarray:
  """Returns the mask of the scaled entries of a leaf."""
  if leaf != situation.scaled:
    return np.zeros(shape, bool)
  *_, row, column = np.indices(shape)
  in_rows = (row % 2 == 1) | (situation.block == 'columns')
  return in_rows & ((column >= shape[-1] // 2) | (situation.block == 'rows'))


def _init(rng: np.random.Generator, is_stacked: bool) -> Params:
  shapes = {
    'table': (_WIDTH, _WORDS) if is_stacked else (_WORDS, _WIDTH),
    'input': (2 * _WIDTH, _HIDDEN),
    'hidden': (2, _HIDDEN, _HIDDEN) if is_stacked else (_HIDDEN, _HIDDEN),
    'head': (_HIDDEN, _CLASSES),
    'bias': (_CLASSES,),
  }
  return {
    k: rng.standard_normal(x, np.float32) / _HIDDEN**0.5
    for k, x in shapes.items()
  }


def _logits(params: Params, words: jax.Array, features: jax.Array) -> jax.Array:
  is_stacked = params['hidden'].ndim == 3
  table = params['table'].T if is_stacked else params['table']
  x = jnp.hstack([table[words], features]) @ params['input']
  for kernel in params['hidden'].reshape(-1, _HIDDEN, _HIDDEN):
    x += jax.nn.relu(x) @ kernel
  return x @ params['head'] + params['bias'][None]


def _examples(
  rng: np.random.Generator, situation: Situation, times: np.ndarray, count: int
) -> tuple[np.ndarray, ...]:
  """Draws words, features and the teacher's class probabilities, [times, workers, count, ...]."""
  teacher = np.random.default_rng([situation.seed, 2])
  shape = len(times), WORKERS, count

  # A skewed worker draws some of its words from its own order of frequency.
  frequencies = (1.0 + np.arange(_WORDS)) ** -situation.tail
  ranks = rng.choice(_WORDS, shape, p=frequencies / frequencies.sum())
  own_start = np.arange(WORKERS)[:, None] * (_WORDS // WORKERS)
  ranks += own_start * (rng.random(shape) < situation.skew)
  words = (ranks + 77 * (times > situation.shift)[:, None, None]) % _WORDS
  centers = situation.skew * teacher.normal(size=(WORKERS, 1, _WIDTH))
  features = centers + rng.normal(size=(*shape, _WIDTH))

  logits = 2 * teacher.normal(size=(_WORDS, _CLASSES))[words]
  logits += features @ teacher.normal(size=(_WIDTH, _CLASSES)) / 2
  logits -= 2 * situation.tail * np.log(1.0 + np.arange(_CLASSES))
  return words, features, scipy.special.softmax(logits, -1)


@functools.cache
def _program(method: training.Method, name: str) -> Callable[..., Any]:
  """Returns the jitted run, whose results are the mean model halfway and at the end."""
  setup = SETUPS[name]
  workers = dsgd.runtime.emulate(WORKERS, axis_name=_AXIS)

  # Thousands of steps repay the optimization that tests go without.
  @jax.jit(compiler_options={'xla_backend_optimization_level': 1})
  def run(start, batches, troubles, steps):
    peak = troubles['rate'] * setup.learning_rate
    optimizer = setup.optimizer(
      lambda step: peak * suite.trapezoid((step + 0.5) / steps)
    )
    varied = training.with_constants(method, troubles['constants'])
    tx = varied(optimizer, axis_name=_AXIS)

    def loss(params, words, features, labels):
      logits = _logits(params, words, features)
      losses = optax.softmax_cross_entropy_with_integer_labels(logits, labels)
      return losses @ troubles['weights']

    def advance(step, carry):
      @workers.spmd
      def update(params, state, batch):
        *examples, spike = batch
        grads = jax.grad(loss)(params, *examples)
        grads['head'] = grads['head'].at[2, 3].add(spike)
        for k, is_idle in troubles['is_idle'].items():
          grads[k] *= troubles['scales'][k] * ~(
            is_idle & (step >= steps * _IDLE_FROM)
          )
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state

      params, state, halfway = carry
      mean = dsgd.runtime.average(params)
      halfway = optax.tree.where(step == steps // 2, mean, halfway)
      return *update(params, state, [x[step] for x in batches]), halfway

    params = workers.replicate(start)
    carry = params, workers.init(tx, params), start
    params, _, halfway = jax.lax.fori_loop(0, steps, advance, carry)
    return halfway, dsgd.runtime.average(params)

  return run


def main() -> None:
  """Prints the situations that each method fails."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('methods', nargs='+')
  parser.add_argument('--seeds', type=int, default=100)
  parser.add_argument('--first', type=int, default=0, help='the first seed')
  args = parser.parse_args()
  for method in args.methods:
    failed = 0
    for seed in range(args.first, args.first + args.seeds):
      name, situation = draw(seed)
      if found := faults(getattr(dsgd, method), name, situation):
        failed += 1
        print(f'{method}, {name}, {situation}: {"; ".join(found)}', flush=True)
    print(f'{method} fails {failed} of {args.seeds} situations', flush=True)


if __name__ == '__main__':
  main()

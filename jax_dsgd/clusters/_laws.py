"""Laws of compute time: how long a worker takes for its work."""

from __future__ import annotations

import bisect
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np
from numpy import typing as npt

from jax_dsgd._internal import checks

Sampler = Callable[[float, float], float]
# Random numbers per call of NumPy, which costs as much as a hundred of them
_BLOCK = 256


class Law(NamedTuple):
  """How long a worker computes.

  Attributes:
    name: the name in errors and reports.
    mean: seconds per nominal batch on average over a long run.
    sampler: makes a machine for one run from its random stream: a function
      (start, work) -> seconds for `work` nominal batches that begin at time
      `start`. State of the machine, such as when it is slow, lives in that
      function.

  >>> law = constant(2.0)
  >>> law.sampler(np.random.default_rng(0))(0.0, 3.0), law.slowed(5).mean
  (6.0, 10.0)
  """

  name: str
  mean: float
  sampler: Callable[[np.random.Generator], Sampler]

  def slowed(self, factor: float) -> Law:
    """Returns the law of a machine that is `factor` times slower, > 0."""
    factor = checks.number(f'{self.name}: factor', factor, above=0)

    def sampler(rng: np.random.Generator) -> Sampler:
      seconds = self.sampler(rng)
      return lambda start, work: factor * seconds(start, work)

    return Law(f'{factor:g} * {self.name}', factor * self.mean, sampler)


def _in_blocks(draw: Callable[[int], np.ndarray]) -> Iterator[float]:
  """Yields numbers without end, drawn in blocks."""
  while True:
    # Python floats, in a quarter of the memory of a list
    yield from draw(_BLOCK).data


def constant(seconds: float, *, overhead: float = 0.0) -> Law:
  """Takes `overhead + work * seconds`, without randomness.

  Args:
    seconds: seconds per nominal batch, > 0.
    overhead: seconds per computation, however large its work is.

  >>> constant(1.0, overhead=0.5).sampler(np.random.default_rng(0))(0.0, 4.0)
  4.5
  """
  seconds = checks.number('constant: seconds', seconds, above=0)
  overhead = checks.number('constant: overhead', overhead, at_least=0)

  def sample(start: float, work: float) -> float:
    return overhead + work * seconds

  return Law(f'constant({seconds:g})', seconds + overhead, lambda rng: sample)


def shifted_exponential(
  least: float, extra: float, *, delay: float = 0.0
) -> Law:
  """Takes `delay * E' + work * (least + extra * E)`, with E and E' exponential of mean 1.

  Args:
    least: the fewest seconds per nominal batch, >= 0.
    extra: mean seconds per nominal batch on top of it, >= 0. `least` and
      `extra` may not both be 0.
    delay: mean seconds per computation, however large its work is, such as a
      response time.

  >>> shifted_exponential(1.0, 0.5).mean
  1.5
  """
  least = checks.number('shifted_exponential: least', least, at_least=0)
  extra = checks.number('shifted_exponential: extra', extra, at_least=0)
  delay = checks.number('shifted_exponential: delay', delay, at_least=0)
  mean = (
    checks.number('shifted_exponential: least + extra', least + extra, above=0)
    + delay
  )

  def sampler(rng: np.random.Generator) -> Sampler:
    times = _in_blocks(rng.standard_exponential)
    delays = _in_blocks(rng.standard_exponential)
    if not delay:
      return lambda start, work: work * (least + extra * next(times))
    return lambda start, work: (
      delay * next(delays) + work * (least + extra * next(times))
    )

  return Law(f'shifted_exponential({least:g}, {extra:g})', mean, sampler)


def log_normal(seconds: float, sigma: float) -> Law:
  """Takes `work * seconds * exp(sigma N - sigma^2 / 2)`, with N standard normal: a heavy tail.

  Args:
    seconds: mean seconds per nominal batch, > 0.
    sigma: the standard deviation of the logarithm, >= 0.

  >>> log_normal(2.0, 0.3).mean
  2.0
  """
  seconds = checks.number('log_normal: seconds', seconds, above=0)
  sigma = checks.number('log_normal: sigma', sigma, at_least=0)

  def sampler(rng: np.random.Generator) -> Sampler:
    def draw(n: int) -> np.ndarray:
      return seconds * np.exp(sigma * rng.standard_normal(n) - sigma**2 / 2)

    times = _in_blocks(draw)
    return lambda start, work: work * next(times)

  return Law(f'log_normal({seconds:g}, {sigma:g})', seconds, sampler)


def markov_slowdown(
  seconds: float, factor: float, *, fast: float, slow: float
) -> Law:
  """A machine that is sometimes `factor` times slower, for example because it is shared.

  It is fast at time 0, and switches after exponential times. These depend only
  on its random stream, so the machine is slow at the same times under every
  policy.

  Args:
    seconds: seconds per nominal batch while fast, > 0.
    factor: how many times slower it becomes, >= 1.
    fast: mean seconds that it stays fast, > 0.
    slow: mean seconds that it stays slow, > 0.

  >>> round(markov_slowdown(1.0, 5.0, fast=30.0, slow=10.0).mean, 3)
  1.25
  """
  seconds = checks.number('markov_slowdown: seconds', seconds, above=0)
  factor = checks.number('markov_slowdown: factor', factor, at_least=1)
  fast = checks.number('markov_slowdown: fast', fast, above=0)
  slow = checks.number('markov_slowdown: slow', slow, above=0)
  # On average, relative to a fast machine
  speed = (fast + slow / factor) / (fast + slow)

  def sampler(rng: np.random.Generator) -> Sampler:
    exponentials = _in_blocks(rng.standard_exponential)
    # It is fast from switch 0 to 1, slow from switch 1 to 2, and so on.
    switches = [0.0]

    def sample(start: float, work: float) -> float:
      now = start
      left = work * seconds  # in seconds of a fast machine
      while True:
        while switches[-1] <= now:
          mean = fast if len(switches) % 2 else slow
          switches.append(switches[-1] + mean * next(exponentials))

        # Compute until the work is done, or until the next switch.
        k = bisect.bisect_right(switches, now)
        slowdown = 1.0 if k % 2 else factor
        if now + left * slowdown <= switches[k]:
          return now + left * slowdown - start
        left -= (switches[k] - now) / slowdown
        now = switches[k]

    return sample

  return Law(
    f'markov_slowdown({seconds:g}, {factor:g})', seconds / speed, sampler
  )


def periodic(
  seconds: float, factor: float, *, period: float, slow: float
) -> Law:
  """A machine that is `factor` times slower in the last `slow` seconds of every period.

  Args:
    seconds: seconds per nominal batch while fast, > 0.
    factor: how many times slower it becomes, >= 1.
    period: seconds, > 0.
    slow: the slow seconds of each period, in (0, period).

  >>> periodic(1.0, 2.0, period=10.0, slow=4.0).sampler(np.random.default_rng(0))(5.0, 2.0)
  3.0
  """
  seconds = checks.number('periodic: seconds', seconds, above=0)
  factor = checks.number('periodic: factor', factor, at_least=1)
  period = checks.number('periodic: period', period, above=0)
  slow = checks.number('periodic: slow', slow, above=0, below=period)
  fast = period - slow
  work_per_period = fast + slow / factor  # in seconds of a fast machine

  def sample(start: float, work: float) -> float:
    # The work that fits between the start of the current period and `start`.
    periods, phase = divmod(start, period)
    skipped = min(phase, fast) + max(phase - fast, 0.0) / factor
    # Count the work from there, in whole periods and a rest.
    more_periods, rest = divmod(skipped + work * seconds, work_per_period)
    end = rest if rest <= fast else fast + (rest - fast) * factor
    return (periods + more_periods) * period + end - start

  mean = seconds * period / work_per_period
  return Law(f'periodic({seconds:g}, {factor:g})', mean, lambda rng: sample)


def recorded(seconds: npt.ArrayLike) -> Law:
  """Repeats measured times: computation j takes `work * seconds[j % len(seconds)]`.

  Args:
    seconds: [m] seconds per nominal batch, each > 0, m >= 1.

  >>> sample = recorded([1.0, 4.0]).sampler(np.random.default_rng(0))
  >>> [sample(0.0, 1.0) for _ in range(3)]
  [1.0, 4.0, 1.0]
  """
  shape = np.shape(seconds)
  if len(shape) != 1 or shape[0] == 0:
    raise ValueError(
      f'recorded: seconds must be of shape [m], m >= 1, got {list(shape)}'
    )
  times = checks.array('recorded: seconds', seconds, shape)

  def sampler(rng: np.random.Generator) -> Sampler:
    repeated = _in_blocks(lambda _: times)
    return lambda start, work: work * next(repeated)

  return Law(f'recorded({times.size} times)', float(times.mean()), sampler)

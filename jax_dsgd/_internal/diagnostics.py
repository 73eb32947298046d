"""Turns the state of a method into metrics and warnings."""

from __future__ import annotations

import warnings
from collections.abc import Iterable
from typing import Any

import jax
import jax.core
import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal import leaves, state_metrics
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.state_metrics import Readings

# The thresholds were chosen on the workloads. On IID data, a momentum of 0.99 alone gives a drift
# of up to 0.33.
_SKEWED = 0.37
# One worker is odd if it has this drift, and twice any other's squared distance from the median.
_ODD = 0.5
# In the root mean square of the mean model. Healthy rounds of 32 steps reach 0.4.
_APART = 0.5
# Where the gradient's noise has few directions, one window can look skewed by chance. So a finding
# must hold in so many, or in all that were seen.
_REPEATS = 3
# A dual variable needs so many windows to grow.
_PATIENCE = 6
_DELAY = "; delay=1 halves SGD's largest stable learning rate"

# By the shapes of a state
_monitors: dict[Any, Monitor] = {}


def diagnostics(opt_state: PyTree, params: PyTree = None) -> dict[str, float]:
  """Returns a method's metrics for your logger, and warns if they show a problem.

  Call it between steps, outside of `jit`, and on every process. It reads the state once on its
  devices, and gathers only small samples. The page "Worse than dense" explains the numbers.

  Args:
    opt_state: the state of all workers, from `wrap_optimizer`, `pmap` or `shard_map`. It may be
      inside a `TrainState` or an `nnx.Optimizer`.
    params: the parameters of all workers. They are needed only for `model_distance`, and only
      if you do not use `wrap_optimizer`.

  Returns:
    A dict with `'bytes_sent'` and `'bytes_on_link'`, per device. The six methods
    add `'client_drift'`, `'client_drift_max'` and `'client_drift_worker'`.
    Depending on the method, it also has `'model_distance'`, `'residual'` and `'gain'`.

  Raises:
    ValueError: if it is called inside `jit`, or finds no method's state. Pass a flat state
      through `tx.unflatten` first.

  Warns:
    UserWarning: if the method cannot correct non-IID data, one worker differs from all others, the
      state is not finite, or the models stay or move apart; under `quantized_all_reduce`, if they
      differ at all. Each warning appears once per run.

  >>> import jax_dsgd as dsgd
  >>> tx = dsgd.sign_momentum(optax.adam(0.1), axis_name='workers')
  >>> x = jnp.array([1.0, 3.0])
  >>> diagnostics(jax.vmap(tx.init)(x), x)['model_distance']
  1.0
  """
  arrays = jax.tree.leaves(opt_state)
  if any(isinstance(x, jax.core.Tracer) for x in arrays):
    raise ValueError(
      'diagnostics: it must be called outside of jit, between steps'
    )
  if not leaves.fields(opt_state, 'bytes_sent'):
    raise ValueError(
      "diagnostics: opt_state must hold a method's state with its types, as from init, got "
      f'a {type(opt_state).__name__} without one; for a flat state, pass tx.unflatten(state)'
    )
  monitor = _monitors.setdefault(tuple(map(np.shape, arrays)), Monitor())
  return monitor(opt_state, params)


class Monitor:
  """Does the work of `diagnostics`, and remembers which causes it has named in this run."""

  CAUSES = ('skew', 'odd', 'apart', 'not_finite')

  def __init__(self, silent: Iterable[str] = ()):
    self._silent = frozenset(silent)
    self._last = 0, b''
    self._named: set[str] = set()
    self._findings: dict[float, Any] = {}  # by each window's mean drift
    # The largest so far, by log2 of the exchanges
    self._distances: dict[int, float] = {}

  @np.errstate(all='ignore')
  def __call__(
    self, state: PyTree, params: PyTree = None, has_rows: bool = True
  ) -> dict[str, float]:
    """Returns the metrics of a state, and warns. That of a site has no rows of workers."""
    line: dict[str, Any] = {
      'bytes_sent': np.mean(ledger.bytes_sent(state)),
      'bytes_on_link': np.mean(ledger.bytes_on_link(state)),
    }
    if found := state_metrics.read(state, params, has_rows):
      self.observe(found)
      line |= {'client_drift': found.drift.mean(), 'residual': found.residual}
      if len(found.drift) > 1:
        line |= {
          'client_drift_max': found.drift.max(),
          'client_drift_worker': _sizes(found).argmax(),
          'model_distance': None
          if found.models is None
          else _spread(found.models) ** 0.5,
          'gain': found.gain,
        }
    return {name: float(x) for name, x in line.items() if x is not None}

  def observe(self, found: Readings) -> None:
    """Warns of what the readings show."""
    now = found.exchanges, found.drift.tobytes()
    if now[0] <= self._last[0] and now != self._last:  # Another run has begun.
      self._named, self._findings, self._distances = set(), {}, {}
    self._last = now
    if found.not_finite:
      self._warn(
        'not_finite',
        f'the state is not finite, as in {found.not_finite!r}; resume from an earlier checkpoint, '
        'with skip_nonfinite if bad batches are rare, or else with more bits or a lower learning '
        'rate' + _DELAY * found.is_delayed,
      )
    # A mean of gradients is right on any split of the data.
    elif found.sends_steps:
      self._observe_distance(found)
      self._observe_drift(found)
    elif found.is_one_exchange and found.models is not None:
      if np.ptp(found.models, axis=0).max() > 0:
        self._warn(
          'apart',
          "the workers' models differ, which quantized_all_reduce never repairs; start them "
          'equal, and give the optimizer the same extra arguments on all workers',
        )

  def _observe_drift(self, found: Readings) -> None:
    # One long step drags all others along, so the largest drift need not be its own.
    offsets, drift = found.offsets, found.drift.mean()
    far, ratio = np.square(offsets - np.median(offsets, 0)).sum(1), 2
    if (sizes := _sizes(found)) is found.duals:
      # All other dual variables together balance that of an odd worker.
      far, ratio = sizes, len(far)
    worker = far.argmax()
    is_alone = len(far) > 2 and far[worker] > ratio * np.sort(far)[-2]
    if is_alone and sizes[worker] > _ODD:
      if self._persists(drift, f'worker {worker}', _REPEATS):
        self._warn(
          'odd',
          f'the gradients of worker {worker} persistently differ from those of all others; check '
          'its data and its device, unless its data are meant to differ',
        )
    elif found.is_vote or found.duals is not None:
      # An offset that all workers share comes from the compression, and not from their data.
      own = min(drift - np.mean(offsets.mean(0) ** 2), _spread(offsets))
      self.observe_skew(drift, own, found.is_vote)

  def observe_skew(self, drift: float, own: float, is_vote: bool) -> None:
    """Warns if the workers' `own` part of the mean drift stays high."""
    windows = _REPEATS if is_vote else _PATIENCE
    if self._persists(drift, bool(own > _SKEWED), windows):
      remedy = 'use error_feedback' if is_vote else 'lower the learning rate'
      self._warn(
        'skew',
        f"client_drift is {drift:.2f}: the workers' steps persistently differ, as they do on "
        f'non-IID data; shuffle the data across workers, or {remedy}',
      )

  def _persists(self, drift: float, finding: str | bool, windows: int) -> bool:
    """Records what a window shows, and returns whether the last ones show it too."""
    if drift:
      self._findings[drift] = finding
    last = [*self._findings.values()][-windows:]
    is_early = windows == _PATIENCE and len(last) < windows
    return bool(finding) and set(last) == {finding} and not is_early

  def _observe_distance(self, found: Readings) -> None:
    if found.models is None or found.weights is None or not found.weights.any():
      return
    distance = np.sqrt(
      _spread(found.models) / np.mean(found.weights.mean(0) ** 2)
    )
    age = found.exchanges.bit_length()
    self._distances[age] = max(distance, self._distances.get(age, 0))
    earlier = max(
      (x for i, x in self._distances.items() if i < age - 1), default=0
    )
    if earlier and found.drift.any() and distance > max(_APART, 1.25 * earlier):
      self._warn(
        'apart',
        f"the workers' models keep moving apart, from {earlier:.0%} to {distance:.0%} of the "
        "weights; add the method's updates unchanged, and use a better connected topology or a "
        'shorter period' + _DELAY * found.is_delayed,
      )
    elif found.drift.any() and min(self._distances.values()) > _APART:
      self._warn(
        'apart',
        f"the workers' models have never met, and differ by {distance:.0%} of the weights; start "
        'all from the same parameters',
      )

  def _warn(self, cause: str, text: str) -> None:
    if cause not in self._named | self._silent:
      self._named.add(cause)
      warnings.warn(f'diagnostics: {text}', stacklevel=2)


def _sizes(found: Readings) -> np.ndarray:
  """Returns each worker's drift, or the large dual variables that have taken its place."""
  duals = found.duals
  return duals if duals is not None and duals.max() > _ODD else found.drift


def _spread(rows: np.ndarray) -> float:
  return float(rows.var(0).mean())

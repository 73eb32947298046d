"""Shows how far a run or a sweep is: one bar on a terminal or in a notebook, else lines."""

from __future__ import annotations

import contextlib
import contextvars
import sys
import warnings
from collections.abc import Iterator
from typing import Any

import jax
import tqdm

with warnings.catch_warnings():
  # In a notebook it asks for widgets, which these text bars do not use.
  warnings.simplefilter('ignore', tqdm.TqdmWarning)
  from tqdm import contrib

# The name of the run comes last, where a narrow terminal cuts the line.
_SWEEP_FORMAT = (
  '{percentage:3.0f}%|{bar:12}| {elapsed}<{remaining} {desc}{postfix}'
)
# In tqdm's own format, 80 columns would cut off the metrics.
_RUN_FORMAT = '{bar}| {n}/{total}, {remaining} left{postfix}, {rate_fmt}'
_sweep: contextvars.ContextVar[Sweep | None] = contextvars.ContextVar(
  'sweep', default=None
)


def _has_bar() -> bool:
  """Returns whether this process writes to something that can redraw a line."""
  in_notebook = type(sys.stderr).__module__.startswith('ipykernel')
  return jax.process_index() == 0 and (in_notebook or sys.stderr.isatty())


def note(text: str) -> None:
  """Prints a remark on a run from the first process, unless a sweep reports the run."""
  if jax.process_index() == 0 and _sweep.get() is None:
    print(text, flush=True)


class _AboveBar(contrib.DummyTqdmFile):
  """A stream whose lines appear above a bar, also if that is on another stream."""

  def __init__(self, stream: Any, bar: tqdm.tqdm[Any]):
    super().__init__(stream)
    self.wrapper_setattr('_bar', bar)

  def write(self, x: Any, nolock: bool = False) -> None:
    self._bar.clear(nolock=nolock)
    super().write(x, nolock)
    self.flush()
    self._bar.refresh(nolock=nolock)


class Sweep:
  """The progress of a sweep: one bar for all its runs, or one line per run.

  Args:
    total: the number of runs.
    done: how many of them finished earlier.
    bar: counts runs, and fractions of the current one.
  """

  def __init__(self, total: int, done: int, bar: tqdm.tqdm[Any] | None):
    self._total = total
    self._done = done
    self._bar = bar
    self._label = ''

  def begin(self, name: str) -> None:
    """Names the next run."""
    number = min(self._done + 1, self._total)  # A baseline's lengths come last.
    self._label = f'[{number}/{self._total}] {name}'
    if self._bar is not None:
      self._bar.set_postfix_str('', refresh=False)
      self._bar.set_description_str(self._label)

  def advance(self, fraction: float, loss: float) -> bool:
    """Moves the bar to a fraction of the current run; returns whether there is one."""
    if self._bar is not None:
      self._bar.set_postfix_str(f'loss {loss:.3g}', refresh=False)
      self._bar.update(min(self._done + fraction, self._total) - self._bar.n)
    return self._bar is not None

  def end(self, outcome: str, *, failed: bool = False) -> None:
    """Counts the current run, and shows its outcome."""
    self._done += 1
    if self._bar is not None:
      self._bar.n = self._done
    self.show(outcome, failed=failed)

  def show(self, outcome: str, *, failed: bool = False) -> None:
    """Prints the outcome of the current run. Beside a bar, only a failure gets a line."""
    if jax.process_index() == 0 and (failed or self._bar is None):
      print(f'{self._label}: {outcome}', flush=True)


@contextlib.contextmanager
def sweep(total: int, done: int) -> Iterator[Sweep]:
  """Shows the runs inside the block as one sweep, of which `done` finished earlier."""
  if done:
    note(f'{done} of {total} runs finished earlier')
  with contextlib.ExitStack() as stack:
    bar = None
    if done < total and _has_bar():
      bar = tqdm.tqdm(
        total=total,
        initial=done,
        bar_format=_SWEEP_FORMAT,
        smoothing=0,  # Runs alternate between compiling and training.
        miniters=0,
        dynamic_ncols=True,
        leave=False,
      )
      stack.enter_context(bar)
      # Warnings and what users print go above the bar.
      stdout: Any = _AboveBar(sys.stdout, bar)
      stderr: Any = _AboveBar(sys.stderr, bar)
      stack.enter_context(contextlib.redirect_stdout(stdout))
      stack.enter_context(contextlib.redirect_stderr(stderr))
    shown = Sweep(total, done, bar)
    stack.callback(_sweep.reset, _sweep.set(shown))
    yield shown


class Run:
  """The progress of one run, on its own bar or on that of the sweep around it.

  Args:
    start: the step from which it resumes.
    steps: its last step.
  """

  def __init__(self, start: int, steps: int):
    self._steps = steps
    self._sweep = _sweep.get()
    self._bar = None
    if self._sweep is None and _has_bar():
      self._bar = tqdm.tqdm(
        initial=start,
        total=steps,
        unit='step',
        bar_format=_RUN_FORMAT,
        leave=False,
      )

  def note(self, text: str) -> None:
    """Prints a remark above the bar."""
    with tqdm.tqdm.external_write_mode():
      note(text)

  def advance(self, step: int, loss: float, others: str = '') -> bool:
    """Moves the bar to a step, with other metrics after the loss; returns whether there is one."""
    if self._sweep is not None:
      return self._sweep.advance(step / self._steps, loss)
    if self._bar is not None:
      self._bar.set_postfix_str(f'loss {loss:.4g}{others}', refresh=False)
      self._bar.update(step - self._bar.n)
    return self._bar is not None

  def close(self) -> None:
    """Removes its bar."""
    if self._bar is not None:
      self._bar.close()

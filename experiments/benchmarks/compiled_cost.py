"""Prices a compiled program as `plan_shardings` prices a plan: FLOP plus ring collectives."""

from __future__ import annotations

import collections
import math
import re
from typing import NamedTuple

import jax
import numpy as np

from jax_dsgd import ledger
from jax_dsgd._internal import costs
from jax_dsgd.trainer.aot import memory, schedule

_SIZES = re.compile(r'\[([\d,]*)\]')
_CALLS = re.compile(r'calls=%?([\w.\-]+)')


class Cost(NamedTuple):
  """What one device does in one call of a program."""

  flops: float  # of matrix products and convolutions
  link_bytes: float
  messages: int  # steps of ring collectives
  memory: float  # bytes

  def seconds(self, *, flops: float, bandwidth: float, latency: float) -> float:
    """Returns the seconds of computation and communication, one after the other."""
    sending = self.link_bytes / bandwidth + self.messages * latency
    return self.flops / flops + sending


def of(lowered: jax.stages.Lowered, devices: int) -> Cost:
  """Compiles a program for a mesh with one axis. Loops count as often as they run."""
  compiled = lowered.compile()
  sizes = memory.of(compiled)
  needed = max(sizes.held + sizes.temporary, sizes.peak)
  return _read(compiled.as_text() or '', devices, needed)


def _read(text: str, devices: int, needed: float) -> Cost:
  program = schedule.read(text)
  runs = _runs(program)
  flops = 0
  for name, instructions in program.computations.items():
    shapes = {x.name: _shape(x.result) for x in instructions}
    for x in instructions:
      if x.kind in ('dot', 'convolution'):
        count = _dot_products if x.kind == 'dot' else _convolution_products
        operands = [shapes[y] for y in x.operands]
        flops += 2 * runs[name] * count(x.line, shapes[x.name], *operands)

  link_bytes = 0.0
  messages = 0
  for x in ledger.collectives(text):
    times = runs[x.computation]
    link_bytes += times * costs.link_bytes(x.kind, x.nbytes, devices)
    messages += times * costs.ring_steps(x.kind, devices)[0]
  return Cost(flops, link_bytes, messages, needed)


def _runs(program: schedule.Schedule) -> dict[str, int]:
  """Returns how often each computation runs, also those inside of fusions."""
  runs = collections.Counter(program.runs)
  for name in reversed(program.computations):
    for x in program.computations[name]:
      if x.kind in ('fusion', 'async-start'):
        runs[_CALLS.findall(x.line)[0]] += runs[name]
  return runs


def _shape(result: str) -> list[int]:
  found = _SIZES.search(result)
  return [int(n) for n in found[1].split(',') if n] if found else []


def _dot_products(
  line: str, result: list[int], left: list[int], right: list[int]
) -> int:
  (summed,) = re.findall(r'lhs_contracting_dims=\{([\d,]*)\}', line)
  return math.prod(result) * math.prod(
    left[int(d)] for d in summed.split(',') if d
  )


def _convolution_products(
  line: str, result: list[int], left: list[int], right: list[int]
) -> int:
  """Counts the products with real inputs. TPU writes batched products as dilated windows."""
  ((inputs, kernel, outputs),) = re.findall(
    r'dim_labels=(\w+)_(\w+)->(\w+)', line
  )
  fields = ''.join(re.findall(r'window=\{(.*?)\}', line)).split()
  window = {k: v.split('x') for k, v in (x.split('=') for x in fields)}

  def setting(name, d, default):
    return int(window[name][d].split('_')[0]) if name in window else default

  count = result[outputs.index('b')] * result[outputs.index('f')]
  count *= right[kernel.index('i')]
  for d in range(len(result) - 2):
    starts = np.arange(result[outputs.index(str(d))]) * setting('stride', d, 1)
    offsets = np.arange(setting('size', d, 1)) * setting('rhs_dilate', d, 1)
    places = starts[:, None] + offsets - setting('pad', d, 0)
    index, gap = np.divmod(places, setting('lhs_dilate', d, 1))
    is_real = (gap == 0) & (index >= 0) & (index < left[inputs.index(str(d))])
    count *= int(is_real.sum())
  return count

"""Lists what a program that was compiled for GPUs launches, and the bytes that this moves.

XLA has no estimate of time for cuBLAS, sorts or copies, so bytes and their order
are what can be read. A sort counts as one pass.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from jax_dsgd._internal import hlo
from jax_dsgd.trainer.aot import schedule
from jax_dsgd.trainer.aot.schedule import Instruction
from jax_dsgd.trainer.aot.traffic import fusion_bytes, hbm_bytes

_NAMES_MEMORY = (
  'add-dependency',
  'after-all',
  'bitcast',
  'constant',
  'get-tuple-element',
  'opt-barrier',
  'parameter',
  'tuple',
)
_MESSAGE = re.compile(r'all-|async-|collective-|reduce-scatter')
_TARGET = re.compile(r'custom_call_target="(.*?)"')


class Launch(NamedTuple):
  """One instruction that does work.

  Attributes:
    kind: 'product' (cuBLAS), 'attention' (cuDNN), 'kernel' (any other), 'message',
      or 'wait', where the host must read a condition from the device.
    runs: how often it runs in one call of the program.
    nbytes: what one run reads and writes; of a message, its operands.
    instruction: the instruction.
  """

  kind: str
  runs: int
  nbytes: int
  instruction: Instruction


def read(hlo_text: str, *, idle: bool = False) -> list[Launch]:
  """Returns the launches of a compiled program in their order.

  A loop of unknown length counts once, and a condition with its costliest branch.
  With `idle`, such a loop does not run, and the cheapest branch does.
  """
  program = schedule.read(hlo_text)
  return list(_launches(program, program.entry, idle))


def count(launches: Sequence[Launch], *kinds: str) -> int:
  """Returns how often launches of some kinds run."""
  return sum(x.runs for x in launches if x.kind in kinds)


def traffic(launches: Sequence[Launch]) -> int:
  """Returns the bytes that kernels read and write."""
  return sum(x.runs * x.nbytes for x in launches if x.kind != 'message')


def _launches(
  program: schedule.Schedule, computation: str, idle: bool
) -> Iterator[Launch]:
  instructions = program.computations[computation]
  types = {x.name: x.result for x in instructions}
  for x in instructions:
    if x.kind in _NAMES_MEMORY or x.kind.endswith('-done'):
      continue
    operands = sum(hbm_bytes(types.get(name, '')) for name in x.operands)
    if x.kind in ('call', 'conditional', 'while'):
      yield from _inside(program, x, idle)
    elif _MESSAGE.match(x.kind):
      yield Launch('message', 1, operands, x)
    elif x.kind == 'fusion':
      body = program.computations[hlo.called(x)[0]]
      inputs = [types[name] for name in x.operands]
      nbytes = fusion_bytes(x.result, inputs, body, on_gpu=True)
      yield Launch('kernel', 1, nbytes, x)
    else:
      target = ''.join(_TARGET.findall(x.line))
      is_product = target.startswith('__cublas')
      # The other result of a product is its workspace.
      result = x.result.partition(' ')[0] if is_product else x.result
      kind = 'attention' if 'fmha' in target else 'kernel'
      kind = 'product' if is_product else kind
      yield Launch(kind, 1, operands + hbm_bytes(result), x)


def _inside(
  program: schedule.Schedule, x: Instruction, idle: bool
) -> Iterator[Launch]:
  """Yields the launches of a call, a condition or a loop."""
  trips = hlo.KNOWN_TRIPS.search(x.line)
  if x.kind != 'call' and not trips:
    yield Launch('wait', 1, 0, x)
    if idle and x.kind == 'while':
      return
  choices = [list(_launches(program, name, idle)) for name in hlo.called(x)]
  for y in (min if idle else max)(choices, key=traffic):
    yield y._replace(runs=y.runs * (int(trips[1]) if trips else 1))

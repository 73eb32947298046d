"""Counts how much memory a program that was compiled for TPUs reads and writes.

XLA's own analysis counts the body of a loop once. Here it counts as often as it
runs. Slices count with their own size, and what stays in the fast memory of the
chip does not count.
"""

from __future__ import annotations

import math
import re

from jax_dsgd.trainer.aot.schedule import Instruction, Schedule

_ARRAY = re.compile(r'\b([a-z]+)(\d*)\w*\[([\d,]*)\](\{[^}]*\})?')
_FUSED = re.compile(r'calls=%?([\w.\-]+)')
# These only name memory, or count where they start.
_FREE = (
  *('parameter', 'constant', 'bitcast', 'tuple', 'get-tuple-element'),
  *(
    'while',
    'conditional',
    'call',
    'after-all',
    'recv',
    'iota',
    'partition-id',
  ),
)


def total(program: Schedule) -> int:
  """Returns the bytes that one call reads from the device's memory and writes to it."""
  nbytes = 0
  for name, runs in program.runs.items():
    if runs:
      nbytes += runs * _of_computation(program, program.computations[name])
  return nbytes


def _of_computation(program: Schedule, instructions: list[Instruction]) -> int:
  results = {x.name: x.result for x in instructions}
  nbytes = 0
  for instruction in instructions:
    if instruction.kind in _FREE or instruction.kind.endswith('-done'):
      continue
    operands = [results.get(x, '') for x in instruction.operands]
    if fused := _FUSED.search(instruction.line):
      body = program.computations[fused[1]]
      nbytes += _written(instruction.result, body)
      nbytes += sum(_read(x, body, i) for i, x in enumerate(operands))
    elif instruction.kind in ('slice', 'dynamic-slice'):
      size = sum(_size(*x[:3]) for x in _ARRAY.findall(instruction.result))
      nbytes += min(size, hbm_bytes(operands[0])) + hbm_bytes(
        instruction.result
      )
    elif instruction.kind.endswith('-start'):
      nbytes += _moved(instruction.result)
    else:
      nbytes += hbm_bytes(instruction.result) + sum(map(hbm_bytes, operands))
  return nbytes


def _moved(arrays: str) -> int:
  """Returns what a copy reads and writes. Its type lists the source and the copy."""
  found = [x for x in _ARRAY.findall(arrays) if x[2]]
  size = min((_size(*x[:3]) for x in found), default=0)
  return size * sum('S(' not in layout for *_, layout in found)


def _read(operand: str, body: list[Instruction], index: int) -> int:
  """Returns what a fusion reads of an operand: all of it, or slices."""
  (name,) = (x.name for x in body if f' parameter({index})' in x.line)
  nbytes = 0
  for user in body:
    if name not in user.operands:
      continue
    if user.kind in ('slice', 'dynamic-slice'):
      nbytes += hbm_bytes(user.result)
    elif user.kind != 'dynamic-update-slice' or user.operands[0] != name:
      return hbm_bytes(operand)
  return min(nbytes, hbm_bytes(operand))


def _written(result: str, body: list[Instruction]) -> int:
  """Returns what a fusion writes: its result, but only the slices that it updates."""
  nbytes = hbm_bytes(result)
  results = {x.name: x.result for x in body}
  for x in body:
    if x.kind == 'dynamic-update-slice':
      nbytes -= hbm_bytes(x.result) - hbm_bytes(results[x.operands[1]])
  return max(nbytes, 0)


def hbm_bytes(arrays: str) -> int:
  """Returns the bytes of the arrays in a type, without those in fast memory."""
  return sum(
    _size(dtype, bits, shape)
    for dtype, bits, shape, layout in _ARRAY.findall(arrays)
    if 'S(' not in layout
  )


def _size(dtype: str, bits: str, shape: str) -> int:
  entries = math.prod(int(n) for n in shape.split(',') if n)
  return entries * (8 if dtype == 'pred' else int(bits or 0)) // 8

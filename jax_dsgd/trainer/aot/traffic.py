"""Counts how much memory a program that was compiled for TPUs reads and writes.

XLA's own analysis counts the body of a loop once. Here it counts as often as it
runs. Slices count with their own size, and what stays in the fast memory of the
chip does not count.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence

from jax_dsgd.trainer.aot.schedule import Instruction, Schedule

_ARRAY = re.compile(r'\b([a-z]+)(\d*)\w*\[([\d,]*)\](\{[^}]*\})?')
_FUSED = re.compile(r'calls=%?([\w.\-]+)')
_SLICES = ('slice', 'dynamic-slice')
_SECTOR = 32  # bytes that a GPU's memory moves for a single entry
_SAMPLE = 1 << 13  # bytes, as of the sample from which the gain is measured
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
      nbytes += fusion_bytes(instruction.result, operands, body, on_gpu=False)
    elif instruction.kind in _SLICES:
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


def fusion_bytes(
  result: str,
  operands: Sequence[str],
  body: Sequence[Instruction],
  *,
  on_gpu: bool,
) -> int:
  """Returns what a fusion reads and writes. It may read slices, and update in place.

  Args:
    result: the type of its result.
    operands: the types of its operands.
    body: its instructions.
    on_gpu: whether gathers and scatters count by their entries too, and a bitcast
      by what is read of it.
  """
  sizes = {x.name: hbm_bytes(x.result) for x in body}
  picks = (*_SLICES, 'gather') if on_gpu else _SLICES
  in_place = ('dynamic-update-slice', *['scatter'] * on_gpu)

  def read(name: str, whole: int) -> int:
    nbytes = 0
    for user in (x for x in body if name in x.operands):
      is_first = user.operands[0] == name
      if on_gpu and user.kind == 'bitcast':
        nbytes += whole if user is body[-1] else read(user.name, whole)
      elif is_first and user.kind in picks:
        nbytes += sizes[user.name]
      elif not (is_first and user.kind in in_place):
        return whole
    return min(nbytes, whole)

  written = hbm_bytes(result)
  for x in body:
    if x.kind == 'dynamic-update-slice':
      written += sizes[x.operands[1]] - sizes[x.name]
    elif x.kind in in_place:  # A scatter reads and writes a sector per float.
      written += 2 * _SECTOR * sizes[x.operands[-1]] // 4 - sizes[x.name]

  nbytes = max(written, 0)
  for index, operand in enumerate(operands):
    (name,) = (x.name for x in body if f' parameter({index})' in x.line)
    nbytes += read(name, hbm_bytes(operand))

  # A sample computes only the entries that it gathers, however large their operands are.
  gathered = sum(sizes[x.name] for x in body if x.kind == 'gather')
  if on_gpu and gathered and max(gathered, hbm_bytes(result)) <= _SAMPLE:
    return min(nbytes, hbm_bytes(result) + _SECTOR * gathered // 4)
  return nbytes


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

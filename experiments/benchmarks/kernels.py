"""Counts the clock cycles of Pallas kernels from the schedule of the TPU compiler.

XLA has no estimate for a kernel, and `cost_analysis` repeats what the kernel
declares. But libtpu can write out the bundles of instructions, of which a TPU
issues at most one per cycle. A kernel takes at least as long as its bundles, and
as its operands and results take through HBM. Stalls are not counted.
"""

from __future__ import annotations

import os
import pathlib
import re

from jax_dsgd.trainer.aot import traffic
from jax_dsgd.trainer.aot.schedule import Instruction, Schedule

BYTES_PER_CYCLE = 819e9 / 1.5e9  # The memory bandwidth and the clock of a v5e

_DELAY = 4  # bundles after a branch that still run
_BUNDLE = re.compile(r'^ *(0|0x[0-9a-f]+) +(\w*):(.*)', re.MULTILINE)
_EXIT_TEST = re.compile(
  r'(%\w+) = scmp\.ge[^;\n]* (%\w+), (\d+) /\* loop exit test'
)
_BRANCH = re.compile(r'sbr\.rel \(!(%\w+)\)')
_CARRIED = re.compile(r'(%\w+) = sphi')
_INCREMENT = re.compile(r'(%\w+) = sadd\.s32 (?:\(\S+\), )?1, (%\w+)')
_STAGE = re.compile(r'iteration index, stage = (\d+)')
_FILE = re.compile(r'\d+-(.+)-\d+-final_bundles\.txt')
_BODY = re.compile(r'"tpu_custom_call".*"body": ?"([^"]*)"')


def dump_to(folder: str) -> None:
  """Makes libtpu write its schedules into a folder. Call it before `pods.devices`."""
  os.environ['LIBTPU_INIT_ARGS'] = (
    f'{os.environ.get("LIBTPU_INIT_ARGS", "")} --xla_jf_dump_to={folder} '
    '--xla_jf_dump_llo_text=true --xla_jf_dump_llo_pass_label_regex=^final_bundles'
  ).strip()


def clear(folder: str) -> None:
  """Removes the schedules of earlier programs, whose kernels may have the same names."""
  for path in pathlib.Path(folder).glob('*final_bundles.txt'):
    path.unlink()


def bundles(text: str) -> int:
  """Returns how many bundles one call of a kernel issues, with all iterations of its loops.

  Conditional code counts as if it always ran. A loop without a constant length
  counts once; the compiler makes those to copy a partial block within VMEM.

  Raises:
    ValueError: the text is not in the format that is known here.
  """
  tests = _EXIT_TEST.findall(text)
  trips = {name: int(count) for name, _, count in tests}
  previous = dict(_INCREMENT.findall(text))
  counters = {previous.get(counter) for _, counter, _ in tests}
  # The loop over the grid has more iterations, which fill and drain its pipeline.
  idle = max(map(int, _STAGE.findall(text)), default=0)
  starts = []
  repeated = 0
  issued = 0
  for address, label, instructions in _BUNDLE.findall(text):
    issued = int(address, 16) + repeated
    if label == 'LB' and (
      _STAGE.search(instructions)
      or counters & set(_CARRIED.findall(instructions))
    ):
      starts.append(issued)
    branch = _BRANCH.search(instructions)
    if branch and branch[1] in trips and starts:
      body = issued + 1 + _DELAY - starts.pop()
      repeated += body * (trips.pop(branch[1]) - 1 - (0 if starts else idle))
  if starts or trips or not issued:
    raise ValueError(
      'a schedule must have bundles, and loops that begin and end'
    )
  return issued + 1


def cycles(program: Schedule, folder: str) -> dict[str, int]:
  """Returns the cycles of each kernel in one call of a program for v5e.

  Args:
    program: a compiled program, whose own `cycles` leave kernels out.
    folder: that of `dump_to`, after `clear` and the compilation.

  Raises:
    ValueError: a kernel has no schedule in the folder.
  """
  files = {
    found[1]: path
    for path in pathlib.Path(folder).iterdir()
    if (found := _FILE.fullmatch(path.name))
  }
  calls = [
    (x, runs, code)
    for computation, runs in program.runs.items()
    for x in program.computations[computation]
    if runs and (code := _code(program, x))
  ]
  own = {
    x.name: bundles(files[x.name].read_text())
    for x, _, _ in calls
    if x.name in files
  }
  types = {x.name: x.result for xs in program.computations.values() for x in xs}
  counts = {}
  for call, runs, code in calls:
    # Equal kernels are compiled once.
    equal = [own[x.name] for x, _, c in calls if c == code and x.name in own]
    if not equal:
      raise ValueError(f'{folder} has no schedule of the kernel {call.name}')
    arrays = ' '.join([call.result, *(types[x] for x in call.operands)])
    memory = round(traffic.hbm_bytes(arrays) / BYTES_PER_CYCLE)
    counts[call.name] = runs * max(own.get(call.name, max(equal)), memory)
  return counts


def _code(program: Schedule, instruction: Instruction) -> str | None:
  """Returns the code of the kernel that an instruction runs, alone or in a fusion."""
  fused = re.search(r'calls=%?([\w.\-]+)', instruction.line)
  for x in program.computations[fused[1]] if fused else [instruction]:
    if body := _BODY.search(x.line):
      return body[1]
  return None

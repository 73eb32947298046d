"""Reads from a program compiled for TPUs what runs while messages are on their way.

XLA lists the instructions of such a program in the order in which they run, with
its estimate of their clock cycles. A message is on its way from the instruction
that starts it to the one that waits for it.
"""

from __future__ import annotations

import dataclasses
import functools
import re
from collections.abc import Collection, Iterable, Iterator

from jax_dsgd import ledger
from jax_dsgd._internal import hlo
from jax_dsgd._internal.hlo import Instruction

_CYCLES = re.compile(r'"estimated_cycles":"(\d+)"')
_FUSED_START = 'async-collective-start'
_FUSED_DONE = 'async-collective-done'
_RENDEZVOUS = re.compile(r'_xla_host_transfer_rendezvous="([^"]+)"')


@dataclasses.dataclass(frozen=True)
class Schedule:
  """The instructions of a compiled program, in the order in which they run.

  Attributes:
    computations: the instructions of each computation, such as the body of a
      loop.
    entry: the computation that runs first.
  """

  computations: dict[str, list[Instruction]]
  entry: str

  @functools.cached_property
  def runs(self) -> dict[str, int]:
    """How often each computation runs in one call of the program.

    A loop whose number of iterations is not in its text counts once.
    """
    runs = dict.fromkeys(self.computations, 0)
    runs[self.entry] = 1
    # The text has each computation before those that call it.
    for computation in reversed(self.computations):
      for instruction in self.computations[computation]:
        for called, trips in self._called(instruction):
          runs[called] += runs[computation] * trips
    return runs

  @functools.cached_property
  def cycles(self) -> int:
    """The clock cycles of all computation in one call of the program."""
    return self._cycles_of(self.computations[self.entry])

  @functools.cached_property
  def kernel_calls(self) -> int:
    """How often Pallas kernels run for which XLA has no estimate of cycles."""
    return sum(
      runs
      for computation, runs in self.runs.items()
      for x in self.computations[computation]
      if '"tpu_custom_call"' in x.line and not _CYCLES.search(x.line)
    )

  def start_of(self, computation: str, name: str) -> tuple[str, int]:
    """Returns the instruction that starts a collective, and how often it runs.

    XLA repeats an overlapped collective in the fusions that start, continue and
    end it. Only the first of them counts.
    """
    if computation not in self._fusions:
      return name, self.runs[computation]
    fusion, runs = self._fusions[computation]
    continues = computation.startswith('async_collective_fusion')
    return fusion, 0 if continues or fusion.startswith(_FUSED_DONE) else runs

  def bytes_of(self, collectives: Iterable[ledger.Collective]) -> int:
    """Returns the bytes of the operands of some collectives, over all their runs."""
    return sum(
      x.nbytes * self.start_of(x.computation, x.name)[1] for x in collectives
    )

  @functools.cached_property
  def _fusions(self) -> dict[str, tuple[str, int]]:
    """For each fused computation, its fusion and how often that runs."""
    return {
      called: (x.name, runs)
      for computation, runs in self.runs.items()
      for x in self.computations[computation]
      if x.kind == 'fusion'
      for called in hlo.called(x)
    }

  def share_during(self, starts: Collection[str]) -> float:
    """Returns which share of all computation runs while messages are on their way.

    Args:
      starts: the names of the instructions that start them.
    """
    cycles = self._cycles_during(self.entry, frozenset(starts))
    return cycles / max(self.cycles, 1)

  def _cycles_during(self, computation: str, starts: frozenset[str]) -> int:
    instructions = self.computations[computation]
    on_their_way: set[int] = set()
    for start, end in _messages(instructions):
      if instructions[start].name in starts:
        on_their_way.update(range(start + 1, end))
    cycles = 0
    for i, instruction in enumerate(instructions):
      if i in on_their_way:
        cycles += self._cycles_of([instruction])
      else:
        # Messages may start and end within the iterations of a loop.
        for called, trips in self._called(instruction):
          cycles += trips * self._cycles_during(called, starts)
    return cycles

  def _cycles_of(self, instructions: list[Instruction]) -> int:
    cycles = 0
    for instruction in instructions:
      if found := _CYCLES.search(instruction.line):
        cycles += int(found[1])
        continue
      for called, trips in self._called(instruction):
        cycles += trips * self._cycles_of(self.computations[called])
    return cycles

  def _called(self, instruction: Instruction) -> Iterator[tuple[str, int]]:
    """Yields the computations that an instruction runs, and how often."""
    if instruction.kind not in ('while', 'conditional', 'call'):
      return
    trips = hlo.trips(instruction, self.computations)
    for called in hlo.called(instruction):
      yield called, 1 if trips is None else trips


def _messages(instructions: list[Instruction]) -> Iterator[tuple[int, int]]:
  """Yields where each message starts, and where the program waits for its end."""
  starts: dict[str, int] = {}
  for i, instruction in enumerate(instructions):
    name = instruction.name
    if instruction.kind.endswith('-start') or name.startswith(_FUSED_START):
      starts[name] = i
    elif name.startswith(_FUSED_DONE):
      yield starts.get(name.replace(_FUSED_DONE, _FUSED_START), i), i
    elif instruction.kind in ('send', 'recv'):
      # To other slices: what is sent, and what arrives, have one name.
      if rendezvous := _RENDEZVOUS.search(instruction.line):
        start = starts.setdefault(rendezvous[1], i)
        if instruction.kind == 'recv':
          starts[instruction.name] = start
    elif (
      instruction.kind.endswith('-done') and instruction.operands[0] in starts
    ):
      yield starts[instruction.operands[0]], i


def read(hlo_text: str) -> Schedule:
  """Reads the schedule of a compiled program.

  Args:
    hlo_text: `jax.jit(f).lower(...).compile().as_text()`.
  """
  return Schedule(*hlo.read(hlo_text))

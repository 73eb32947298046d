"""P2 and the 2D torus: reduction programs on two hosts of two devices, with a slow link.

Every program of up to two instructions and the torus (arXiv 1811.05233) sum 1 MB.
`plan_program` chooses from the link's nominal rate, as in arXiv 2110.10548.
"""

from __future__ import annotations

from experiments.papers import on_hosts, study
from experiments.records import Column
from jax_dsgd import planning

MBIT = 100
NBYTES = 1e6
SIZES = (2, 2)
_LINK = MBIT * 1e6 / 8
HIERARCHY = planning.Hierarchy(
  SIZES, latency=1e-4, bandwidth=(_LINK, 1e9), uplinks=(_LINK, 1e9)
)


def _programs() -> list[planning.Program]:
  short = planning.enumerate_programs(SIZES, 2, native=True)
  chosen = planning.plan_program(NBYTES, HIERARCHY).program
  return list(dict.fromkeys([*short, planning.torus(*SIZES), chosen]))


def seconds() -> list[float]:
  """Returns the time of each program."""
  return [planning.measure_program(x, NBYTES) for x in _programs()]


@study.kept
def timed() -> study.Metrics:
  """Returns the result of `seconds`."""
  return {'seconds': on_hosts.as_mesh(seconds, MBIT)}


def table() -> study.Table:
  """Returns the programs, the fastest first."""
  times = dict(zip(_programs(), timed()['seconds'], strict=True))
  flat = next(iter(times.values()))
  chosen = planning.plan_program(NBYTES, HIERARCHY).program
  rows = []
  for program in sorted(times, key=times.__getitem__):
    names = ['the torus'] * (program == planning.torus(*SIZES))
    names += ["the planner's choice"] * (program == chosen)
    predicted = planning.program_seconds(program, NBYTES, HIERARCHY)
    rows.append(
      {
        'Program': f'`{program}`'
        + (f': {" and ".join(names)}' if names else ''),
        Column('Predicted', 'ms', '.0f', 1e3): predicted,
        Column('Measured', 'ms', '.0f', 1e3): times[program],
        Column('Speedup over one all-reduce', '', '.2f'): flat / times[program],
      }
    )
  note = f'Level 0 is the link of {MBIT} Mbit/s, and level 1 is inside a host.'
  return study.Table(rows, note, kind='measured+computed')

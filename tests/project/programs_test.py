"""Programs in the style of other projects, without and with this library.

`tests/programs` has each of them twice. The documentation shows the difference.
"""

import difflib
import functools
import importlib.util
import pathlib
from typing import NamedTuple

import jax
import numpy as np
import pytest

from jax_dsgd import ledger

FOLDER = pathlib.Path(__file__).parents[1] / 'programs'
# The program, the one with the library, and how many lines that may add.
PROGRAMS = {
  'global_jit': ('global_jit_compressed', 10),
  'flax_nnx': ('flax_nnx_compressed', 10),
  'sharded_transformer': ('sharded_transformer_diloco', 15),
}
every_program = pytest.mark.parametrize('name', PROGRAMS)


class Run(NamedTuple):
  """What a program did."""

  loss: float  # of the last step
  steps: int
  sent: list[ledger.Collective]  # by each device, in the compiled step
  counted: int  # bytes that the first worker has sent in all steps


@functools.cache
def run(name):
  if name.startswith('flax'):
    pytest.importorskip('flax')
  spec = importlib.util.spec_from_file_location(name, FOLDER / f'{name}.py')
  program = importlib.util.module_from_spec(spec)
  spec.loader.exec_module(program)
  try:
    loss, step, arguments = program.main()
    compiled = step.lower(*arguments).compile().as_text()
  finally:
    jax.set_mesh(None)  # which programs set, as is usual
  counted = ledger.bytes_sent(arguments[1])
  return Run(
    loss=loss,
    steps=program.STEPS,
    sent=ledger.collectives(compiled),
    counted=int(np.ravel(counted)[0]),
  )


@every_program
def test_the_library_adds_few_lines(name):
  changed, limit = PROGRAMS[name]
  before = (FOLDER / f'{name}.py').read_text().splitlines()
  after = (FOLDER / f'{changed}.py').read_text().splitlines()
  added = [
    line
    for line in difflib.ndiff(before, after)
    if line.startswith('+ ') and line[2:].strip()
  ]
  assert len(added) <= limit, '\n'.join(added)


@pytest.mark.slow
@every_program
def test_both_programs_learn(name):
  changed, _ = PROGRAMS[name]
  assert run(name).loss < 1.0
  assert run(changed).loss < 1.0


@pytest.mark.slow
@pytest.mark.parametrize(
  ('name', 'others'),
  # The mean of the loss, and of two statistics of 128 features.
  [('global_jit_compressed', 4), ('flax_nnx_compressed', 4 + 2 * 4 * 128)],
)
def test_a_step_sends_what_the_ledger_counts(name, others):
  program = run(name)
  total = sum(collective.nbytes for collective in program.sent)
  assert (total - others) * program.steps == program.counted


@pytest.mark.slow
def test_slices_send_only_the_shards_of_the_model_and_once_per_round():
  program = run('sharded_transformer_diloco')
  # The others are those of the model inside a worker.
  (mean,) = [x for x in program.sent if len(x.operands) == 5]
  devices = 4
  rounds = program.steps // 10
  assert mean.nbytes * devices * rounds == program.counted

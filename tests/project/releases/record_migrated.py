"""Records `migrated.tar.xz`, in a checkout of 60c01fe or 838597a; see `record.py`."""

import pathlib
import sys
import tarfile
import tempfile

import nnx_program
import numpy as np
import program

import jax_dsgd as dsgd
from configs import digits
from experiments import train


def write(folder, release):
  cases = [
    (k, x(), nnx_program.PHASED_STEPS) for k, x in nnx_program.PHASED.items()
  ]
  if release == '60c01fe':
    cases += [
      (x, program.algorithm(x), [program.SAVED]) for x in nnx_program.METHODS
    ]
  outcomes = {}
  for name, tx, steps in cases:
    run = nnx_program.Program(tx)
    with dsgd.checkpoint.Checkpoints(folder / name, keep=len(steps)) as saved:
      for step in steps:
        rows = run.train(run.init, step)
        saved.save(step, rows)
        outcomes[f'{name}_{step}'] = run.outcome(rows)
  np.savez(folder / 'outcomes.npz', **outcomes)

  if release == '60c01fe':  # Its configs cannot hold `fragment`.
    return
  config = digits.get_config()
  for field, value in nnx_program.WORKDIR.items():
    config[field] = value
  train.run(config, str(folder / 'workdir'))


def without_outputs_and_owner(member):
  if member.name.endswith('.png') or 'tfevents' in member.name:
    return None
  return member.replace(uid=0, gid=0, uname='', gname='', deep=False)


if __name__ == '__main__':
  if pathlib.Path(dsgd.__file__).parents[1] != pathlib.Path.cwd():
    sys.exit(f'jax_dsgd must be of this checkout, got {dsgd.__file__}')
  output = pathlib.Path(sys.argv[1])
  with tempfile.TemporaryDirectory() as temporary:
    write(pathlib.Path(temporary), output.name)
    with tarfile.open(output / 'migrated.tar.xz', 'w:xz') as archive:
      archive.add(temporary, '.', filter=without_outputs_and_owner)

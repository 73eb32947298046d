"""The data, the mesh and the checkpoints of the programs in this folder."""

import pathlib

import jax
import numpy as np
import orbax.checkpoint as ocp

VOCABULARY = 128
LENGTH = 8


def tokens(step, shape=(8,)):
  """Returns sequences that count upward, padded with zeros to uneven lengths."""
  rng = np.random.default_rng(step)
  starts = rng.integers(1, VOCABULARY - LENGTH, (*shape, 1))
  is_real = np.arange(LENGTH) < rng.integers(2, LENGTH + 1, (*shape, 1))
  return np.int32((starts + np.arange(LENGTH)) * is_real)


def mesh(axis_type=jax.sharding.AxisType.Auto, **sizes):
  types = (axis_type,) * len(sizes)
  return jax.make_mesh(tuple(sizes.values()), tuple(sizes), types)


def resumed(workdir, state):
  """Returns the step and the state of the checkpoint, if there is one."""
  for path in pathlib.Path(workdir).glob('[0-9]*'):
    return int(path.name), ocp.StandardCheckpointer().restore(path, state)
  return 0, state


def save(workdir, step, state):
  with ocp.StandardCheckpointer() as checkpointer:
    checkpointer.save(pathlib.Path(workdir) / str(step), state)

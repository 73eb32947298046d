"""Theta, the weights of a learned optimizer: new ones, and those that come with the library."""

from __future__ import annotations

import dataclasses
import functools
import math
import os
import pathlib
import re
import warnings
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks, leaves, paths
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.learned import _features

_WIDTH = 32
_FOLDER = pathlib.Path(__file__).parent / 'trained'


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class Scales:
  """The factors of the network's two outputs, by default those of the paper.

  They are a part of theta without leaves, so meta-training does not change them.
  """

  step: float = 1e-3  # lambda_1
  size: float = 1e-3  # lambda_2
  # Ours: a wider leaf takes sqrt(this / its own) of its step.
  fan_in: float = math.inf

  def __post_init__(self) -> None:
    for name in ('step', 'size'):
      checks.number(f'{name}_scale', getattr(self, name), above=0, static=True)


def initial_theta(
  key: jax.Array,
  *,
  displacements: int = 1,
  step_scale: float = Scales.step,
  size_scale: float = Scales.size,
) -> PyTree:
  """Returns the weights of a learned optimizer before meta-training.

  Args:
    key: a random key.
    displacements: how many displacements it reads: 1, their mean, for LOpt-A;
      the number of workers for LAgg-A.
    step_scale: lambda_1 of `learned_outer`. The defaults are the paper's. For a
      few thousand meta-steps, use 0.03 and a `size_scale` of 0.1.
    size_scale: lambda_2.

  Returns:
    Nested dicts of float32 arrays: a network with two hidden layers of 32, and
    the offsets of the seven decays. Scales other than the defaults are under the
    key 'scales', which has no leaves.

  >>> theta = initial_theta(jax.random.key(0))
  >>> sum(x.size for x in jax.tree.leaves(theta))
  2409
  """
  displacements = checks.integer('initial_theta: displacements', displacements)
  inputs = displacements + _features.OTHER_INPUTS
  widths = (inputs, _WIDTH, _WIDTH, 2)
  theta: dict[str, Any] = {
    'decay_offsets': {
      name: jnp.zeros(len(initial))
      for name, initial in _features.DECAYS.items()
    }
  }
  for i, fan_in in enumerate(widths[:-1]):
    shape = (fan_in, widths[i + 1])
    weights = jax.random.truncated_normal(
      jax.random.fold_in(key, i), -2, 2, shape
    )
    theta[f'layer_{i}'] = {
      'kernel': weights / fan_in**0.5,
      'bias': jnp.zeros(shape[1]),
    }
  scales = Scales(step=step_scale, size=size_scale)
  if scales != Scales():
    theta['scales'] = scales
  return theta


def trained_theta(name: str) -> PyTree:
  """Returns weights that were meta-trained.

  Args:
    name: the workdir of a run of yours, or weights that come with the library:
      'lopt_a_wide', the default of `algorithms.lopt_a`, which scale the step by each leaf's
      fan-in; 'lopt_a', without that factor; 'lopt_a_v2', with larger output scales;
      'lopt_a_fashion', for an MLP on small Fashion-MNIST. The same names
      with 'lagg_a' are LAgg-A for 8 workers. Their configs and curves are in
      `trained/`.

  Raises:
    ValueError: another name, or a folder without `theta.npz`.

  >>> trained_theta('lopt_a')['layer_0']['kernel'].shape
  (39, 32)
  """
  names = sorted(file.parent.name for file in _FOLDER.glob('*/theta.npz'))
  path = (_FOLDER / name if name in names else paths.of(name)) / 'theta.npz'
  if not path.exists():
    checks.choice('trained_theta: name', name, [*names, 'the workdir of a run'])
  theta: dict[str, Any] = {}
  with paths.with_data(path).open('rb') as stream, np.load(stream) as file:
    for leaf_path, array in file.items():
      if leaf_path == 'scales':
        theta['scales'] = Scales(*array.tolist())
        continue
      group, leaf = leaf_path.split('/')
      theta.setdefault(group, {})[leaf] = jnp.asarray(array)
  return theta


def save_theta(folder: str, theta: PyTree) -> None:
  """Writes weights to `theta.npz` in a folder, as `trained_theta` reads them."""
  arrays: dict[str, Any] = {
    leaves.leaf_name(path): np.asarray(x)
    for path, x in jax.tree_util.tree_leaves_with_path(theta)
  }
  if 'scales' in theta:
    scales = np.array(dataclasses.astuple(theta['scales']))
    # Without a limit on the fan-in, the file has only the paper's two scales.
    arrays['scales'] = scales[:2] if scales[2] == math.inf else scales
  with paths.replacing(os.path.join(folder, 'theta.npz')) as file:
    np.savez(file, **arrays)


def scales_of(theta: PyTree) -> Scales:
  """Returns the output scales; those of the paper if theta names none."""
  return theta.get('scales', Scales())


def fan_in_of(x: jax.Array) -> int:
  """Returns the inputs per output of a leaf, whose last axis holds the outputs."""
  return max(math.prod(jnp.shape(x)[:-1]), 1)


def warn_of_width(name: str, params: PyTree) -> None:
  """Warns if shipped weights, whose step has an absolute size, meet a far wider model."""
  widest = max(map(fan_in_of, jax.tree.leaves(params)), default=1)
  if re.fullmatch('(lopt|lagg)_a(_v2|_fashion)?', name) and widest > 4 * 64:
    warnings.warn(
      f'learned_outer: {name!r} was meta-trained on layers of at most 64 inputs, and its steps '
      f"can be far too long for one of {widest}; pass theta='{name[:6]}_wide'",
      stacklevel=2,
    )


def displacements_of(theta: PyTree) -> int:
  """Returns how many displacements the network reads.

  Raises:
    ValueError: weights of other features, or of another shape, in one line.
  """
  try:
    inputs = theta['layer_0']['kernel'].shape[0]
  except (KeyError, IndexError, TypeError, AttributeError):
    raise ValueError(
      'learned_outer: theta must be weights as from initial_theta, or the name of trained ones, '
      f'got {type(theta).__name__}'
    ) from None
  displacements = inputs - _features.OTHER_INPUTS
  if displacements < 1:
    raise ValueError(
      f'learned_outer: theta must have {_features.OTHER_INPUTS} inputs and one per displacement, '
      f'got {inputs}'
    )

  make = functools.partial(initial_theta, displacements=displacements)
  expected = _shapes(jax.eval_shape(make, jax.random.key(0)))
  shapes = _shapes(theta)
  for leaf in sorted(expected.keys() | shapes.keys()):
    if shapes.get(leaf) != expected.get(leaf):
      raise ValueError(
        f'learned_outer: leaf {leaf!r} of theta must have shape {expected.get(leaf, "absent")}, '
        f'got {shapes.get(leaf, "absent")}'
      )
  return displacements


def _shapes(theta: PyTree) -> dict[str, tuple[int, ...]]:
  return {
    leaves.leaf_name(path): x.shape
    for path, x in jax.tree_util.tree_leaves_with_path(theta)
  }

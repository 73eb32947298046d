"""Gives the optimizer of `quantized_all_reduce` the loss of all workers, also as a function."""

from __future__ import annotations

import contextlib
import functools
import inspect
import warnings
from collections.abc import Iterator
from typing import Any

import jax

from jax_dsgd import collectives
from jax_dsgd._internal import leaves
from jax_dsgd._internal.optimizers import introspection
from jax_dsgd.transforms._base.control import control_field


def averaged_extra_args(
  extra: dict[str, Any], traced: introspection.TracedOptimizer, axis_name: str
) -> dict[str, Any]:
  """Averages `value`, and also functions and `grad` unless the optimizer communicates itself."""
  active = control_field(extra, 'active')

  def mean(tree, weight=None):
    return collectives.mean(
      collectives.vary(tree, axis_name), axis_name, weight
    )

  # Through this identity, the derivatives of a function are averaged too.
  shared = jax.custom_jvp(lambda params: params)
  shared.defjvp(lambda x, dx: (*x, collectives.vary(mean(*dx), axis_name)))

  def with_mean(name, function):
    @functools.wraps(function)
    def call(*args, **kwargs):
      params = leaves.communicated(args[:1])
      if not jax.tree.leaves(params):  # The first argument is no model.
        return function(*args, **kwargs)
      first = leaves.merge(shared(params), args[:1])
      result = function(*first, *args[1:], **kwargs)
      if not jax.tree.leaves(floats := leaves.communicated(result)):
        return result
      warnings.warn(
        f'quantized_all_reduce: the optimizer calls {name}, whose results are averaged without '
        'compression, outside of the ledger; sam keeps the saving with opaque_mode=False',
        stacklevel=2,
      )
      return leaves.merge(
        collectives.vary(mean(floats, active), axis_name), result
      )

    return call

  # A callable object, such as a model, may have other uses.
  means = {
    name: with_mean(name, x)
    for name, x in extra.items()
    if inspect.isroutine(x)
    or isinstance(x, functools.partial)
    or (callable(x) and name.endswith('_fn'))
  }
  if means and traced.communicates(axis_name):
    means = {}
  if means and 'grad' in extra:
    means['grad'] = mean(extra['grad'], active)
  if leaves.is_array(extra.get('value')):
    means['value'] = mean(jax.numpy.asarray(extra['value']), active)
  return extra | means


@contextlib.contextmanager
def explaining_line_search(extra: dict[str, Any]) -> Iterator[None]:
  """Names the remedy if the loop of a line search fails on values that vary by worker."""
  try:
    yield
  except TypeError as error:
    if 'value_fn' not in extra or 'manual ax' not in str(error):
      raise
    raise ValueError(
      'quantized_all_reduce: a line search must run in pmap, or in a shard_map with check_vma=False'
    ) from error

"""Workers that are separate programs, each with the user's own loop."""

from __future__ import annotations

import dataclasses
import functools
import importlib
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import checks, leaves
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.runtime import _modules
from jax_dsgd.runtime._global_jit import models, optimizer
from jax_dsgd.runtime._global_jit import step as step_lib
from jax_dsgd.runtime._global_jit.call import Call, is_traced
from jax_dsgd.runtime._global_jit.rows import WorkerState
from jax_dsgd.runtime._sites.calls import SiteCall
from jax_dsgd.runtime._workers import Workers


def across_sites(
  address: str, axis_name: str = 'workers', *, site: int, count: int
) -> Workers:
  """Makes this program one of `count` sites, which may leave and return during the run.

  Run the same script on every site, beside one `jax-dsgd head` that keeps the checkpoints. A site
  makes one outgoing TCP connection. Use `wrap_optimizer` and `wrap_step` without an outer `jit`,
  and call the step once in each iteration of `workers.steps(...)`. While all sites are connected,
  the results are those of `emulate(count)`.

  After a join or a resume, a call computes nothing and returns the run's last results, and `steps`
  continues from there. So carry all that changes through the step, or derive it from the index.

  Args:
    address: `HOST:PORT` of the head, or of a tunnel to it.
    axis_name: the name of the workers' axis.
    site: the index of this site, from 0.
    count: the number of sites, at most 32.

  Raises:
    ValueError: a missing token. The step raises it if the sites differ in their code or arguments.
  """
  # Ray Client's server takes 50 connections, among them those of sites that have died.
  count = checks.integer('across_sites: count', count, at_most=32)
  site = checks.integer(
    'across_sites: site', site, at_least=0, at_most=count - 1
  )
  checks.instance('across_sites: axis_name', axis_name, str, 'one name')
  # Quorums, healing and checkpoints are in a higher layer, which knows nothing of this package.
  loops = importlib.import_module('jax_dsgd.actors._loops.loop')
  return _SiteWorkers(count, axis_name, loop=loops.Loop(address, site))


class _SiteOptimizer(optimizer.Optimizer):
  """The optimizer of a site, whose state is its own row."""

  def kind(self, params: PyTree) -> models.Kind:
    """Keeps the anchor in the state, where the driver finds the shared model."""
    return super().kind(params)._replace(repeats_params=False)

  def _first_rows(self, params: PyTree) -> WorkerState:
    """Returns zeros without memory for the large leaves, which the first quorum initializes."""
    init = super()._first_rows
    site = getattr(self.workers, 'loop').site  # noqa: B009

    def row(params):
      return leaves.row_at(init(params), site)

    def small(x):
      return None if leaves.is_bulk(x) else x

    found = jax.jit(lambda x: jax.tree.map(small, row(x)))(params)
    return leaves.merge(found, leaves.blank(jax.eval_shape(row, params)))

  def _mean_model(self, params: PyTree, state: WorkerState) -> PyTree:  # pyright: ignore
    if is_traced(state):
      raise ValueError('mean_model: across sites, call it outside of any jit')
    offsets = getattr(self.workers, 'loop').mean(state.offsets)  # noqa: B009
    return self.own_model(params, offsets)


@dataclasses.dataclass(frozen=True, eq=False)
class _SiteWorkers(Workers):
  loop: Any = None
  _cache: dict[Any, Any] = dataclasses.field(default_factory=dict)
  _own: Any = dataclasses.field(default_factory=weakref.WeakValueDictionary)

  _optimizer = _SiteOptimizer

  @property
  def local(self) -> np.ndarray:
    return np.array([self.loop.site])

  def place_local(self, tree: PyTree) -> PyTree:
    tree = super().place_local(tree)
    self._own.update({id(x): x for x in jax.tree.leaves(tree)})
    return tree

  def steps(self, stop: int) -> Iterable[int]:
    return self.loop.steps(checks.integer('steps: stop', stop, at_least=0))

  def _wrap_step(
    self, options: step_lib.Options, step: Any
  ) -> Callable[..., Any]:
    emulated = Workers(self.count, self.axis_name)

    @functools.wraps(step_lib.wrap_step(emulated, options, step))
    def wrapped(*args, **kwargs):
      if is_traced((args, kwargs)):
        raise ValueError(
          'wrap_step: across sites, the step compiles itself: remove the jit around it, and pass '
          'donate= to wrap_step'
        )
      args, kwargs = _with_arrays((args, kwargs))
      call = Call(step, *args, **kwargs)
      named = zip(call.arguments.names, call.arrays, strict=True)
      batch = (x for name, x in named if name.split('/')[0] in options.batch)
      if len(is_own := {id(x) in self._own for x in batch}) > 1:
        raise ValueError(
          'wrap_step: all arrays of the batch must come from place_local, or none'
        )
      is_global = True not in is_own
      return self.loop.take_step(
        SiteCall(self, options, call, is_global, self._cache)
      )

    # A site has no single program to audit.
    del wrapped.__dict__[step_lib.JITTED]
    return wrapped


def _with_arrays(arguments: PyTree) -> PyTree:
  """Turns numbers into arrays, as `jit` does. Those of modules stay static."""
  kinds = (
    _modules.is_a('equinox', 'Module'),
    _modules.is_a('flax.nnx', 'Pytree'),
  )
  return jax.tree.map(
    lambda x: jnp.asarray(x) if isinstance(x, int | float | np.generic) else x,
    arguments,
    is_leaf=lambda x: any(is_module(x) for is_module in kinds),
  )

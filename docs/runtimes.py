"""The table of algorithms against runtimes.

Each cell comes from tracing the example of the law tests with the check that the
runtime itself makes, or from the list that a law holds true.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import optax

from jax_dsgd import algorithms, runtime, topologies
from jax_dsgd._internal import checks, membership
from tests import conftest  # noqa: F401, the devices and the cache of the tests
from tests.laws import algorithms_test as laws
from tests.laws import membership_test, runtimes_test

_INTRODUCTION = """\
# Methods and runtimes

**Every method runs in your own `pmap` or `shard_map`, on emulated workers, on a mesh,
and across sites.** The table shows where they differ.
[Concepts](../concepts.md#worker) says when to use which runtime.

* **Your step passes** an [extra argument](../extend.md#a-transform) to `update`. The
  trainer does that for you.
* **One copy of the parameters** suffices where all workers get the same update. For other
  methods, [`wrap_optimizer`](../add_to_your_program.md) keeps a model per worker.
* With **`elastic_steps`**, a mesh [survives a lost process](../membership.md#elastic-training).
* **Sites may leave**, and [training goes on](../sites.md#when-members-change). Other methods
  wait for a lost site.
* On **Ray with a policy**, [fast workers need not wait for stragglers](../ray.md). Where
  this says no, remove the policy, to run across sites.

Rows are for the arguments on each algorithm's card, and for AdamW wherever a method takes an
optimizer. With a policy, `adds` also runs on [suitable models](../small_clients.md),
`decoupled_diloco` without fragments, and `transforms.vote_majority` before plain SGD. `prague_sgd`
gets its groups from a policy, and elsewhere from your own `control`. Parameter
servers (`servers`) run in simulated time, and on Ray with a policy.
"""
COLUMNS = (
  'Your step passes',
  'One copy of the parameters',
  '`elastic_steps`',
  'Sites may leave',
  'Ray with a policy',
)
_TWO_AXES = runtime.emulate({laws.AXIS: laws.W // 2, 'chips': 2})
# The examples of these methods bind their second axis.
_UNWRAPPED = {
  'lsgd': functools.partial(algorithms.lsgd, inner_axis_name='chips'),
  'hierarchical_dsgd': functools.partial(
    algorithms.hierarchical_dsgd,
    topology=topologies.ring(laws.W // 2),
    inner_axis_name='chips',
  ),
}


def _error(function: Callable[[], Any]) -> ValueError | None:
  """Traces a function, and returns what it raises."""
  try:
    with warnings.catch_warnings(action='ignore'):
      jax.eval_shape(function)
  except ValueError as error:
    return error
  return None


def row(name: str) -> list[str]:
  """Returns the cells of an algorithm or of 'jax_dsgd.METHOD', in the order of `COLUMNS`."""
  workers = laws.WORKERS
  tx = runtimes_test.example(name)
  if name in _UNWRAPPED:
    workers = _TWO_AXES
    tx = _UNWRAPPED[name](0.05, axis_name=laws.AXIS)
  tx = optax.with_extra_args_support(tx)
  params = jnp.zeros(laws.D)
  rows = jnp.zeros((laws.W, laws.D))

  def step(x):
    return tx.update(x, tx.init(x), x)

  def reduced_step():
    reduced = workers.reduce(tx)
    return reduced.update(rows, reduced.init(params), params)

  extra = {
    type(None): '–',
    checks.NoGradFnError: '`grad_fn`',
    checks.NoControlError: '`control`',
  }[type(_error(lambda: workers.spmd(step)(rows)))]
  state = jax.eval_shape(workers.spmd(tx.init), rows)
  refusal = membership_test.REFUSED.get(name, '')
  has_fixed_count = refusal.startswith('theta must be for')
  runs = (
    _error(reduced_step) is None,
    not refusal,
    not (membership.lost_with_a_worker(state) or has_fixed_count),
    name in runtimes_test.UNDER_A_POLICY,
  )
  return [extra, *('yes' if x else 'no' for x in runs)]


def page(families: Mapping[str, Sequence[str]]) -> str:
  """Returns the page: the main methods, and then the algorithms by family."""
  lines = [_INTRODUCTION, f'| Method | Family | {" | ".join(COLUMNS)} |']
  lines.append('|---|---|' + ':-:|' * len(COLUMNS))
  for family, names in {'Main methods': runtimes_test.FIVE, **families}.items():
    for name in names:
      link = name if name in runtimes_test.FIVE else f'~algorithms.{name}'
      lines.append(f'| `{link}` | {family} | {" | ".join(row(name))} |')
  return '\n'.join([*lines, ''])

"""The checkpoints of sites, and how their leaves get from and to the sites.

A checkpoint holds the history, and either of these:

* The *whole state*: one row per member, as on a mesh.
* The *shared state*: one row of the leaves that a joiner copies. A leaf that equals an earlier
  one, as the anchor equals the parameters between two rounds, is left out.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd import checkpoint
from jax_dsgd._internal import leaves
from jax_dsgd._internal.formats import stored_nodes
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._sites import learner as learner_lib
from jax_dsgd.actors._sites import rows as rows_lib
from jax_dsgd.actors._sites import state_store, transfers
from jax_dsgd.actors._sites.history import History
from jax_dsgd.actors._sites.state_store import Arrays

Offers = Sequence[transfers.Offer]  # of the processes of one site

_HISTORY = 'history'


class State(NamedTuple):
  """State on the driver: all members' `rows`, or else leaves by name that all sites get."""

  rows: PyTree = None
  named: Arrays = {}


class Download:
  """Brings leaves to the driver. Those that it already has are not sent again.

  Attributes:
    nbytes: the bytes that were sent.
  """

  def __init__(self, transfer: transfers.Transfer, like: PyTree):
    self.nbytes = 0
    self._transfer = transfer
    self._like = like
    self._shelf = state_store.StateStore()

  def named(self, offers: Offers) -> Arrays:
    """Returns the whole leaves that a site offers. Equal ones are one object."""
    by_process = []
    for offer in offers:
      sink = transfers.local(self._shelf)
      self.nbytes += self._transfer.copy(offer, sink, '', is_here=True)
      by_process.append(self._shelf.get(''))
    like = leaves.by_name(self._like)
    joined, named = {}, {}
    for name in by_process[0]:
      parts = [x[name] for x in by_process]
      if (key := (like[name].shape, *map(id, parts))) not in joined:
        joined[key] = rows_lib.whole(parts, like[name])
      named[name] = joined[key]
    return named

  def rows(self, by_site: Sequence[Offers]) -> PyTree:
    """Returns the rows of some sites, [sites, ...]."""
    named = [self.named(x) for x in by_site]

    def stack(path, like):
      name = leaves.path_text(path)
      rows = np.stack([x[name] for x in named])
      return leaves.from_words(jnp.asarray(rows), like)

    return jax.tree.map_with_path(stack, self._like)

  def mean(self, by_site: Sequence[Offers]) -> Arrays:
    """Returns the mean of what some sites offer, which is exact where they are equal."""
    first = self.named(by_site[0])
    sums = {}
    for offers in by_site[1:]:
      for name, x in self.named(offers).items():
        if leaves.is_communicated(x) and not np.array_equal(x, first[name]):
          difference = np.subtract(x, first[name], dtype=_wide(x))
          sums[name] = sums.get(name, 0) + difference
      if sums:  # Hold one site's model at a time.
        self._shelf.drop('')
    return {**first} | {
      name: np.asarray(first[name] + x / len(by_site), first[name].dtype)
      for name, x in sums.items()
    }


def one_row(named: Arrays, shapes: PyTree) -> PyTree:
  """Returns a tree of some leaves, each with a leading axis of one worker."""
  return jax.tree.map_with_path(
    lambda path, like: leaves.from_words(
      named[leaves.path_text(path)][None], like
    ),
    shapes,
  )


def is_finite(state: State) -> bool:
  """Whether the parameters are finite."""
  named = state.named or leaves.by_name(state.rows)
  params = (x for name, x in named.items() if name.split('/')[0] == 'params')
  return all(np.isfinite(x).all() for x in params if leaves.is_communicated(x))


def save(
  checkpoints: checkpoint.Checkpoints, step: int, state: State, history: History
) -> None:
  """Starts writing a step. For the shared state, the history has its origin."""
  tree = state.rows
  if history.origin is not None:
    first, repeats, tree = {}, {}, {}
    for name, x in state.named.items():
      # Readers of the model find all of its leaves.
      if id(x) in first and name.startswith('state') and x.size:
        repeats[name] = first[id(x)]
      else:
        first.setdefault(id(x), name)
        tree[name] = jax.device_put(x[None])  # Orbax would copy a NumPy array.
    history = history.copy(origin=history.origin._replace(repeats=repeats))
  checkpoints.save(step, tree | {_HISTORY: history.encoded()})


def history_of(checkpoints: checkpoint.Checkpoints) -> tuple[int, History]:
  """Returns the step and the history of the newest checkpoint."""
  readers = checkpoints.readers()
  if _HISTORY not in readers:
    raise ValueError(
      'the checkpoint is not one of sites: only a run across sites resumes on them'
    )
  return checkpoints.latest_step() or 0, History.decoded(readers[_HISTORY]())


def load(
  checkpoints: checkpoint.Checkpoints, learner: learner_lib.Learner
) -> tuple[int, State, History]:
  """Returns the step, the state and the history of the newest checkpoint."""
  step, history = history_of(checkpoints)
  # The members of the last quorum, some of which may no longer exist
  count = len(history.members)
  like = learner_lib.row_shapes(learner, (0,) * count)
  repeats = {}
  if origin := history.origin:
    # A migration needs the tree. Its leaves have the names under which they were saved.
    like = leaves.only(like, rows_lib.shared(like))
    repeats = _renamed(origin.repeats, like, checkpoints.readers())
    like = leaves.only(like, leaves.by_name(like).keys() - repeats)
    like = jax.tree.map(leaves.words_like, like)
    count = 1
  like = jax.tree.map(
    lambda x: jax.ShapeDtypeStruct((count, *x.shape), x.dtype), like
  )
  size = checkpoints.readers()[_HISTORY]()
  rows = checkpoints.restore(like | {_HISTORY: size})
  del rows[_HISTORY]
  if origin is None:
    return step, State(rows), history
  named = {
    name: np.asarray(x)[0, ...] for name, x in leaves.by_name(rows).items()
  }
  named |= {name: named[x] for name, x in repeats.items()}
  return step, State(named=named), history


def upload(
  state: State,
  sinks: Mapping[int, Sequence[transfers.Endpoint]],
  shards: Sequence[int],
  label: str,
  run: str,
) -> transfers.Transfer:
  """Starts sending each process its parts. Rows are resized, see `checkpoint.resize_workers`."""
  by_site = dict.fromkeys(sinks, state.named)
  if state.rows is not None:
    rows = checkpoint.resize_workers(state.rows, len(sinks))
    # Beside the state of `wrap_optimizer`, that call takes nothing else for rows.
    others = {name: x for name, x in rows.items() if name != 'state'}
    rows = rows_lib.on_host(
      rows | checkpoint.resize_workers(others, len(sinks))
    )
    for rank, site in enumerate(sinks):
      by_site[site] = {name: x[rank, ...] for name, x in rows.items()}

  source = state_store.StateStore()
  offered: dict[int, list[transfers.Offer]] = {}
  for site, named in by_site.items():
    if id(named) in offered:
      continue
    hosts = len(sinks[site])
    parts = {
      k: rows_lib.parts(x, shards[site], hosts) for k, x in named.items()
    }
    labels = [(site, process) for process in range(hosts)]
    for process, name in enumerate(labels):
      source.put(name, {k: x[process] for k, x in parts.items()})
    endpoint = transfers.local(source)
    offered[id(named)] = [transfers.Offer(endpoint, x) for x in labels]
  offers = {site: offered[id(named)] for site, named in by_site.items()}
  return transfers.send(offers, sinks, label, run)


def _renamed(
  repeats: Mapping[str, str], like: PyTree, saved: Collection[str]
) -> dict[str, str]:
  """Returns `Origin.repeats` with today's names, since a state may have gained nodes."""
  stored, places = stored_nodes.nearest_tree(like, {*saved, *repeats})
  names = [*leaves.by_name(like)]
  pairs = zip(leaves.by_name(stored), places, strict=True)
  new = {name: names[i] for name, i in pairs if i is not None}
  return {new.get(name, name): new.get(x, x) for name, x in repeats.items()}


def _wide(x: np.ndarray) -> Any:
  return jnp.promote_types(x.dtype, np.float32)

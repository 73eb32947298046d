"""A site's messages to and from the other members of one quorum."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np

from jax_dsgd.actors._sites import inbox, rows
from jax_dsgd.actors._sites.state_store import Arrays

Deliver = Callable[..., object]  # `Inbox.deliver` of a process, from anywhere
Parcels = Mapping[int, dict[int, np.ndarray]]  # by rank, and then by collective

_PIECE = 1 << 21  # entries of a model that a site receives in one swap


class Quorum(NamedTuple):
  """The sites that train together from a step on.

  Attributes:
    id: grows with every change of members.
    step: the first step.
    peers: by site, the address of each of its processes.
    is_format_4: whether it replays a quorum of release 0.3.0. There, all references restarted
      at zero, and a joiner's new moments kept their count.
    takes_over: whether the members compute the batches of absent sites, if the method lets them.
  """

  id: int
  step: int
  peers: Mapping[int, list[Deliver]]
  is_format_4: bool = False
  takes_over: bool = False


class Links:
  """Swaps parcels with the same process of the other members.

  Attributes:
    traffic: the bytes sent and received, and the seconds waited.
  """

  def __init__(
    self,
    quorum: Quorum,
    site: int,
    process: int,
    received: inbox.Inbox,
    allows_nan: Callable[[], bool],
  ):
    self.traffic = np.zeros(3)
    self._quorum_id = quorum.id
    self._members = tuple(quorum.peers)
    self._peers = [x[process] for x in quorum.peers.values()]
    self._site = site
    self._inbox = received
    self._allows_nan = allows_nan
    # All members swap in the same order, so a counter matches their messages.
    self._tags = itertools.count()

  def swap(self, parcels: Parcels, senders: Collection[int]) -> Parcels:
    """Sends and receives by rank. Raises `FloatingPointError` rather than send a NaN."""
    arrays = {id(x): x for parcel in parcels.values() for x in parcel.values()}
    if not self._allows_nan() and any(map(_has_nan, arrays.values())):
      raise FloatingPointError('the update is not finite')
    tag = next(self._tags)
    for rank, parcel in parcels.items():
      self._peers[rank](self._quorum_id, tag, self._site, parcel)
      self.traffic[0] += rows.nbytes(parcel.values())
    start = time.perf_counter()
    try:
      sites = [self._members[x] for x in senders]
      taken = self._inbox.take(self._quorum_id, tag, sites)
    finally:
      self.traffic[2] += time.perf_counter() - start
    self.traffic[1] += sum(rows.nbytes(x.values()) for x in taken.values())
    return {self._members.index(site): x for site, x in taken.items()}

  def common(self, arrays: Arrays, donor: int | None = None) -> Arrays:
    """Returns the same leaves on all members: a donor's, or in float32 a share of each member's."""
    flat = [np.ravel(x) for x in arrays.values()]
    dtype = np.float32 if donor is None else None
    buffer = np.concatenate(flat, dtype=dtype, casting='unsafe')
    cuts = count = len(self._members)
    if donor is not None:
      cuts = [0 if x < donor else _PIECE for x in self._members[:-1]]
    rank = self._members.index(self._site)
    others = [x for x in range(count) if x != rank]
    # Each swap counts as progress, so a large model meets no timeout.
    for start in range(0, buffer.size if others else 0, _PIECE):
      shares = np.array_split(buffer[start : start + _PIECE], cuts)
      parcels = dict.fromkeys(others, {0: shares[rank]})
      for sender, parcel in self.swap(parcels, others).items():
        shares[sender][:] = parcel[0]
    parts = np.split(buffer, np.cumsum([x.size for x in flat]))
    return {
      name: parts[i].reshape(x.shape)
      for i, (name, x) in enumerate(arrays.items())
    }


def _has_nan(x: np.ndarray) -> bool:
  return jnp.issubdtype(x.dtype, jnp.floating) and bool(np.isnan(x).any())

"""Sorts machines into kinds, whose members can replace each other in a plan."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from jax_dsgd import clusters
from jax_dsgd._internal import checks
from jax_dsgd.planning._pipelines.rows import Units, Work

Kinds = list[list[int]]

# Machines are told apart by their links only up to so many kinds.
_MOST_KINDS = 6


def members_of(
  cluster: clusters.Cluster, machines: Sequence[int] | None
) -> list[int]:
  """Returns the machines to use, in order."""
  if machines is None:
    return list(range(cluster.size))
  members = [
    checks.integer(
      'plan_pipelines: machines', i, at_least=0, at_most=cluster.size - 1
    )
    for i in machines
  ]
  if not members or len(set(members)) < len(members):
    raise ValueError(
      f'plan_pipelines: machines must be different machines, got {members}'
    )
  return sorted(members)


def groupings(
  cluster: clusters.Cluster, members: list[int], work: Work
) -> list[Kinds]:
  """Returns the kinds by speed and memory, the fastest first; then also by links, if few."""
  by_machine: dict[tuple[float, float], list[int]] = {}
  for i in members:
    kind = cluster.laws[i].mean, -float(cluster.memory[i])
    by_machine.setdefault(kind, []).append(i)
  coarse = [by_machine[kind] for kind in sorted(by_machine)]
  links = np.stack(_links(cluster, work))

  def can_swap(i, j):
    swapped = [{i: j, j: i}.get(k, k) for k in members]
    before = links[:, members][:, :, members]
    return np.array_equal(links[:, swapped][:, :, swapped], before)

  fine = []
  for kind in coarse:
    rest = kind
    while rest and len(fine) <= _MOST_KINDS:
      fine.append([j for j in rest if can_swap(rest[0], j)])
      rest = [j for j in rest if j not in fine[-1]]
  return [coarse, fine] if len(coarse) < len(fine) <= _MOST_KINDS else [coarse]


def units_of(
  cluster: clusters.Cluster,
  kinds: Kinds,
  work: Work,
  degree: int,
  efficiency: float,
) -> Units:
  """Returns the units of `degree` machines by kind, with the slowest link between two kinds."""
  first = [kind[0] for kind in kinds]
  speed_up = degree * efficiency

  def slowest(seconds):
    return np.array(
      [[seconds[np.ix_(a, b)].max() for b in kinds] for a in kinds]
    )

  messages, shared = _links(cluster, work)
  return Units(
    seconds=np.array([cluster.laws[i].mean for i in first]) / speed_up,
    memory=cluster.memory[first] * degree,
    counts=np.array([len(kind) // degree for kind in kinds]),
    messages=slowest(messages),
    shared=slowest(shared),
  )


def _links(
  cluster: clusters.Cluster, work: Work
) -> tuple[np.ndarray, np.ndarray]:
  """Returns the seconds [machines, machines] of an activation, and of the shared gradients."""
  apart = ~np.eye(cluster.size, dtype=bool)

  def seconds(nbytes):
    return apart * (cluster.latency + nbytes / cluster.bandwidth)

  # The shared gradients go to the first stage, and their sum comes back.
  shared_bytes = work.model.gradient_fraction * work.model.shared_bytes
  shared = seconds(shared_bytes) * (shared_bytes > 0)
  return seconds(work.model.boundary_bytes), shared + shared.T

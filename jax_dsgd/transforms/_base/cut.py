"""The extra argument `cut`: runs a transform up to where it would communicate."""

from __future__ import annotations

from typing import Any


class Cut:
  """The extra argument `cut` of `update`, for workers that are separate programs.

  `local_steps`, `mix_groups` and `mix_without_waiting` then take only their local
  step, and record here what they would exchange. `actors` does that exchange.

  Attributes:
    parts: by the name of each such transform, what it recorded.
    subnet: for `sample_subnets` in place of its own draw: by layer the mask of the
      units and their noise, and the threshold.
  """

  def __init__(self, subnet: tuple[Any, ...] | None = None):
    self.subnet = subnet
    self.parts: dict[str, dict[str, Any]] = {}

  def record(self, name: str, **parts: Any) -> None:
    """Notes the parts of a transform, among them the `updates` that it returns."""
    if name in self.parts:
      raise ValueError(
        f'under a policy, a method must contain {name} only once; remove the policy, to run '
        'across sites'
      )
    self.parts[name] = parts

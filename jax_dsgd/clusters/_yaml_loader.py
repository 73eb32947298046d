"""Loads YAML within limits, without the surprises of YAML 1.1."""

from __future__ import annotations

import re
from typing import Any

import yaml

MAX_BYTES = 16 * 2**20
MAX_DEPTH = 20
MAX_VALUES = 5_000_000  # with aliases expanded


def load(content: bytes) -> tuple[Any, list[str]]:
  """Returns the content of a file, and the line and column of each item of `workers`."""
  if len(content) > MAX_BYTES:
    raise ValueError(f'the file must have at most {MAX_BYTES >> 20} MiB')
  try:
    loader = _Loader(content)
    root = loader.get_single_node()
    fields = None if root is None else loader.construct_document(root)
  except yaml.MarkedYAMLError as error:
    problem = ', '.join(filter(None, [error.context, error.problem]))
    raise ValueError(
      f'{_place(error.problem_mark)} must be YAML: {problem}'
    ) from None
  except yaml.YAMLError:
    raise ValueError('the file must be YAML: save it as UTF-8') from None
  places = []
  for key, node in root.value if isinstance(root, yaml.MappingNode) else ():
    if key.value == 'workers' and isinstance(node, yaml.SequenceNode):
      places = [_place(item.start_mark) for item in node.value]
  return fields, places


def _place(mark: Any) -> str:
  return f'line {mark.line + 1}, column {mark.column + 1}'


class _Loader(yaml.SafeLoader):
  """Checks each node before any value is built from it."""

  depth = 0

  def compose_node(self, parent: Any, index: Any) -> Any:
    place = _place(self.peek_event().start_mark)
    too_deep = f'{place}: nesting must be at most {MAX_DEPTH} levels deep'
    if self.depth == MAX_DEPTH:
      raise ValueError(too_deep)
    is_alias = self.check_event(yaml.AliasEvent)
    self.depth += 1
    node: Any = super().compose_node(parent, index)
    self.depth -= 1
    if is_alias:
      # A node that contains itself has no height yet.
      if self.depth + getattr(node, 'height', MAX_DEPTH) > MAX_DEPTH:
        raise ValueError(too_deep)
      return node

    children = node.value if node.id == 'sequence' else []
    if node.id == 'mapping':
      _require_unique([key for key, _ in node.value])
      children = [child for pair in node.value for child in pair]
    node.height = 1 + max((child.height for child in children), default=0)
    node.size = 1 + sum(child.size for child in children)
    if node.size > MAX_VALUES:
      raise ValueError(
        f'{place}: aliases must expand to at most {MAX_VALUES:,} values'
      )
    return node

  def construct_integer(self, node: Any) -> int:
    """Reads 010 as ten, which is octal in YAML 1.1."""
    is_decimal = node.value.lstrip('+-').isdigit()
    return int(node.value) if is_decimal else self.construct_yaml_int(node)


def _require_unique(keys: list[Any]) -> None:
  """Refuses a repeated key, of which PyYAML would keep only the last value."""
  seen = {}
  for key in keys:
    if key.id == 'scalar' and key.value != '<<':
      if key.value in seen:
        raise ValueError(
          f'{_place(key.start_mark)}: the key {key.value!r} is already in line '
          f'{seen[key.value]}: merge the two, or remove one'
        )
      seen[key.value] = key.start_mark.line + 1


_Loader.add_constructor('tag:yaml.org,2002:int', _Loader.construct_integer)
# YAML 1.1 requires a point and a sign: 1.0e+9.
_Loader.add_implicit_resolver(
  'tag:yaml.org,2002:float',
  re.compile(r'[-+]?([0-9]+\.?[0-9]*|\.[0-9]+)[eE][-+]?[0-9]+$'),
  list('-+.0123456789'),
)

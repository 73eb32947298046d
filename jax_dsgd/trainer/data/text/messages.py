"""The one normal form of a chat, whichever tool has written its record.

A message has a `role` and a `content` of text, and may have `reasoning` and `tool_calls`.
No field is null or empty, except for the content. The arguments of a call are an object.
"""

from __future__ import annotations

import ast
import itertools
import json
import math
import re
import unicodedata
import warnings
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import versions

Message = dict[str, Any]

ROLES = ('system', 'developer', 'user', 'assistant', 'tool')
_ALIASES = {'human': 'user', 'gpt': 'assistant', 'model': 'assistant'}
_SHAREGPT_ROLES = _ALIASES | {
  'function_call': 'assistant',
  'observation': 'tool',
}
_REASONING = ('reasoning_content', 'reasoning', 'thinking')
_TEXT_PARTS = ('text', 'input_text', 'output_text')
# Messages as JSON or as Python prints them, perhaps under the name of their column
_AS_TEXT = re.compile(
  r"""\s*(\{\s*["']\w+["']\s*:\s*)?\[\s*\{\s*["']\w+["']\s*:"""
)
# A string, or the gap between two objects that NumPy prints without a comma
_NO_COMMA = re.compile(r"""('(?:\\.|[^'\\])*+'|"(?:\\.|[^"\\])*+")|\}\s+\{""")
_ROLE_FIELD = re.compile(r"""["'](role|from)["']\s*:""")


class Chat(NamedTuple):
  """The messages of a record, the first that may be a target, and the tools.

  Attributes:
    oldest_reader: the first version of the reader that gives the record this form.
  """

  messages: list[Message]
  first_target: int = 0
  tools: Any = None
  oldest_reader: int = versions.Text.FIRST


def is_empty(value: Any) -> bool:
  """Whether a field holds nothing. pandas writes NaN for that."""
  is_nan = isinstance(value, float) and math.isnan(value)
  return is_nan or value is None or value in ('', [], {})


def looks_like_chat(text: str) -> bool:
  """Whether a text, which may be cut short, begins like a list of messages."""
  return bool(_AS_TEXT.match(text) and _ROLE_FIELD.search(text))


def is_chat(value: Any) -> bool:
  """Whether a value is a list of messages, or the text of one."""
  if isinstance(value, str):
    value = _listed(value) if looks_like_chat(value) else None
  first = value[0] if isinstance(value, list) and value else None
  return isinstance(first, dict) and bool(first.keys() & {'role', 'from'})


def is_answer(value: Any) -> bool:
  """Whether a value is a chat that the assistant begins, as a completion does."""
  return is_chat(value) and _listed(value)[0].get('role') == 'assistant'


def of_columns(values: Sequence[Any], tools: Any, system: Any = None) -> Chat:
  """Returns the chat of a list of messages, or of a prompt and its completion.

  Beside a list of messages, a prompt or a completion may be the text of one message.
  """
  if not (values[1:] or tools or system) and isinstance(values[0], list):
    if all(map(_is_normal, values[0])):
      return Chat(values[0])
  roles = ('user', 'assistant') if len(values) == 2 else (None,)
  written = [_turns(x, role) for x, role in zip(values, roles, strict=True)]
  if any(map(_is_padded, itertools.chain(*written))):
    written = _without_nulls(written)
  *prompt, completion = ([*map(_message, x)] for x in written)
  before = prompt[0] if prompt else []
  found = before + completion
  is_plain = found == [_without_nulls(x) for turns in written for x in turns]
  is_plain &= all(x.keys() <= {'role', 'content', 'weight'} for x in found)
  if not is_empty(system):
    first = _message({'role': 'system', 'content': system})
    if found[:1] != [first]:
      before, is_plain = [first, *before], False
  tools = None if is_empty(tools) else [*map(_tool, _list_of(tools))] or None
  oldest = (
    versions.Text.FIRST if is_plain and not tools else versions.Text.CHATS
  )
  if any(map(_is_alias, itertools.chain(*written))):
    oldest = versions.Text.ALIASES
  return Chat(before + completion, len(before), tools, oldest)


def _bare(role: Any) -> str:
  return unicodedata.normalize('NFKC', str(role)).lower().strip(' .:')


def _is_alias(message: Message) -> bool:
  role = message.get('role') or message['from']
  is_sharegpt = not message.get('role') and role in _ALIASES
  return _bare(role) in _ALIASES and not is_sharegpt


def _turns(value: Any, role: str | None) -> list[Any]:
  if role and isinstance(value, str) and not looks_like_chat(value):
    return [{'role': role, 'content': value}]
  # Parquet may hold each message as JSON text.
  return [_parsed(x) if isinstance(x, str) else x for x in _list_of(value)]


def _parsed(text: str) -> Any:
  """Returns the value of a cell: JSON, or a list as pandas writes it. Else the text itself."""
  try:
    return json.loads(text)
  except (ValueError, RecursionError):
    pass
  try:
    with warnings.catch_warnings(action='ignore'):
      with_commas = _NO_COMMA.sub(lambda x: x[1] or '}, {', text.strip())
      return ast.literal_eval(with_commas)
  except (ValueError, TypeError, SyntaxError, RecursionError, MemoryError):
    return text


def _listed(value: Any) -> Any:
  """Returns the list that a text or an object with one field holds."""
  value = _parsed(value) if isinstance(value, str) else value
  if isinstance(value, dict) and len(value) == 1:
    (inner,) = value.values()
    return inner if isinstance(inner, list) else value
  return value


def _list_of(value: Any) -> list[Any]:
  listed = _listed(value)
  if not isinstance(listed, list | dict):
    raise ValueError(
      f'messages and tools must be lists, or lists in JSON, got {checks.brief(value)}'
    )
  return listed if isinstance(listed, list) else [listed]


def _without_nulls(value: Any) -> Any:
  """Removes the fields with which Parquet pads an object to those of all others."""
  if isinstance(value, dict):
    return {k: _without_nulls(x) for k, x in value.items() if x is not None}
  return [*map(_without_nulls, value)] if isinstance(value, list) else value


def _is_padded(value: Any) -> bool:
  """Whether Arrow has written a message. Elsewhere, a null argument is data."""
  if not isinstance(value, dict) or value.get('role') == 'assistant':
    return False
  return any(value.get(x, '') is None for x in ('tool_calls', 'function_call'))


def _message(value: Any) -> Message:
  fields = value if isinstance(value, dict) else {}
  if _is_normal(fields):
    return fields
  message = {k: x for k, x in fields.items() if not is_empty(x)}
  content = fields.get('content')
  if 'role' not in message and isinstance(message.get('from'), str):
    role = message.pop('from')
    message.pop('value', None)
    message['role'] = _SHAREGPT_ROLES.get(role, role)
    content = fields.get('value')
    if role == 'function_call':
      message['tool_calls'], content = content, ''
  role = message.get('role')
  if not isinstance(role, str):
    raise _malformed(value)
  bare = _bare(role)
  message['role'] = bare if bare in ROLES else _ALIASES.get(bare, role)

  thoughts = [message.pop(x) for x in _REASONING if x in message][:1]
  message['content'] = _content(content, message['role'], thoughts, value)
  if thoughts:
    if not all(isinstance(x, str) for x in thoughts):
      raise _malformed(value)
    message['reasoning'] = '\n'.join(thoughts)
  calls = message.pop('function_call', None)
  if calls := message.pop('tool_calls', calls):
    message['tool_calls'] = [*map(_call, _list_of(calls))]
  if not message.get('tool_calls'):
    message.pop('tool_calls', None)
    if is_empty(content) and content != '' and not thoughts:
      message['is_missing'] = True
  if message.get('weight', 1) not in (0, 1):
    raise ValueError(f'a weight must be 0 or 1, got {message["weight"]!r}')
  return message


def _is_normal(value: Any) -> bool:
  """Whether a message has only a usual role and a text, as most have."""
  if not isinstance(value, dict) or len(value) != 2:
    return False
  return isinstance(value.get('content'), str) and value.get('role') in ROLES


def _content(content: Any, role: str, thoughts: list[Any], value: Any) -> str:
  """Returns the text of a content. It adds the parts that are reasoning to `thoughts`."""
  if isinstance(content, str) or is_empty(content):
    return content if isinstance(content, str) else ''
  texts = []
  for part in content if isinstance(content, list) else [content]:
    kind = part.get('type', 'text') if isinstance(part, dict) else None
    if kind in _REASONING:
      thoughts.append(part.get(kind) or part.get('text'))
    else:
      texts.append(part.get('text') if kind in _TEXT_PARTS else part)
  if all(isinstance(x, str) for x in texts):
    return ''.join(texts)
  if role != 'tool':
    raise _malformed(value)
  # The result of a tool may be any data.
  return json.dumps(_without_nulls(content), ensure_ascii=False, default=str)


def _call(call: Any) -> Any:
  """Returns a call as OpenAI nests it, with an object of arguments."""
  call = _parsed(call) if isinstance(call, str) else call
  if not isinstance(call, dict):
    return call
  call = {k: x for k, x in call.items() if x is not None}
  if 'function' not in call and 'name' in call:
    function = {k: call.pop(k) for k in ('name', 'arguments') if k in call}
    call['function'] = function
  if isinstance(function := call.get('function'), dict):
    arguments = _object(function.get('arguments') or {})
    call['function'] = function | {'arguments': arguments}
  return {'type': 'function'} | call


def _tool(tool: Any) -> Any:
  tool = _without_nulls(_parsed(tool) if isinstance(tool, str) else tool)
  function = tool.get('function', tool) if isinstance(tool, dict) else None
  if isinstance(function, dict) and 'parameters' in function:
    function['parameters'] = _object(function['parameters'])
  return tool


def _object(value: Any) -> Any:
  """Returns the object that a text holds, even if quoted twice; else the value itself."""
  parsed = value
  for _ in range(2):
    parsed = _parsed(parsed) if isinstance(parsed, str) else parsed
  return parsed if isinstance(parsed, dict) else value


def _malformed(value: Any) -> ValueError:
  return ValueError(
    f'a message must have a role and a content of text, got {checks.brief(value)}'
  )

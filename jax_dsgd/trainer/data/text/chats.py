"""Encodes a chat through its tokenizer's template, with the assistant's turns as targets."""

from __future__ import annotations

import datetime
import functools
import json
import os
import re
import unicodedata
from collections.abc import Callable
from typing import Any, NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.data.text import tokenization

Message = dict[str, Any]

ROLES = ('system', 'developer', 'user', 'assistant', 'tool')
_SHAREGPT_ROLES = {'human': 'user', 'gpt': 'assistant'}
_STAND_IN = {'role': 'assistant', 'content': '\U0010fffd'}  # Private use
# With today's date, a run would have other tokens when it resumes.
_DATE = datetime.datetime(2025, 1, 1)


class Chat(NamedTuple):
  """The messages of a record, the first that may be a target, and the tools."""

  messages: list[Message]
  first_target: int = 0
  tools: Any = None


def of_columns(values: list[Any], tools: Any) -> Chat:
  """Returns the chat of a list of messages, or of those of prompt and completion."""
  *prompt, completion = ([*map(_message, _from_json(x))] for x in values)
  before = prompt[0] if prompt else []
  return Chat(before + completion, len(before), _from_json(tools or []) or None)


def encode(
  chat: Chat, tokenizer: tokenization.Tokenizer
) -> tuple[list[int], set[int | None]]:
  """Returns the ids of transformers' `apply_chat_template`, with `~id` for no target.

  A turn is the text that changes with its message, and the special token after it.
  So a template needs no `generation` blocks, and may render the last turn specially.

  Returns:
    The ids, and those that end turns; None stands for a turn without such a token.
  """
  render = _renderer(tokenizer, chat.tools)
  text = render(chat.messages)
  (ids,) = tokenizer.encode_batch([text])
  masked = [~x for x in ids]
  ends = set()
  for i, message in enumerate(chat.messages):
    is_target = message['role'] == 'assistant' and message.get('weight', 1)
    if i < chat.first_target or not is_target:
      continue
    other = render([*chat.messages[:i], _STAND_IN, *chat.messages[i + 1 :]])
    if other == text:
      continue
    start = len(os.path.commonprefix([text, other]))
    after = os.path.commonprefix([text[start:][::-1], other[start:][::-1]])
    stop = len(text) - len(after)
    before, content = tokenizer.encode_batch([text[:start], text[:stop]])
    # A token that spans the turn's start is a target, as with a prompt.
    first = tokenization.common_length(before, ids)
    last, end = _end_of_turn(ids, content, tokenizer)
    masked[first:last] = ids[first:last]
    ends.add(end)
  return masked, ends


def _end_of_turn(
  ids: list[int], content: list[int], tokenizer: tokenization.Tokenizer
) -> tuple[int, int | None]:
  """Returns the number of ids up to the end of a turn, and its end token."""
  shared = tokenization.common_length(content, ids)
  for i in range(shared, len(ids)):
    if ids[i] in tokenizer.special:
      return i + 1, ids[i]
    if i >= len(content) and tokenizer.decode(ids[i : i + 1]).strip():
      return i, None
  return len(ids), None


def _from_json(value: Any) -> list[Any]:
  """Returns a list, which a table holds as the text of JSON."""
  try:
    parsed = json.loads(value) if isinstance(value, str) else value
  except (ValueError, RecursionError):
    parsed = None
  if not isinstance(parsed, list):
    raise ValueError(
      f'messages and tools must be lists, or lists in JSON, got {checks.brief(value)}'
    )
  return parsed


def _message(value: Any) -> Message:
  """Returns a message with `role` and `content`, without the nulls that Parquet adds."""
  fields = value if isinstance(value, dict) else {}
  message = {key: x for key, x in fields.items() if x is not None}
  if 'role' not in message and isinstance(message.get('from'), str):
    role = message.pop('from')
    message['role'] = _SHAREGPT_ROLES.get(role, role)
    message['content'] = message.pop('value', None)
  content = message.get('content', '' if message.get('tool_calls') else None)
  role = message.get('role')
  if not (isinstance(role, str) and isinstance(content, str)):
    raise ValueError(
      f'a message must have a role and a content of text, got {checks.brief(value)}'
    )
  if message.get('weight', 1) not in (0, 1):
    raise ValueError(f'a weight must be 0 or 1, got {message["weight"]!r}')
  bare = unicodedata.normalize('NFKC', role).lower().strip(' .:')
  return message | {'role': bare} if bare in ROLES else message


def _renderer(
  tokenizer: tokenization.Tokenizer, tools: Any
) -> Callable[[list[Message]], str]:
  source = tokenizer.settings.get('chat_template')
  if isinstance(source, list):
    named = {x['name']: x['template'] for x in source}
    source = (tools and named.get('tool_use')) or named.get('default')
  if not source:
    raise ValueError(
      'messages need a tokenizer with a chat template: take an instruct model, or set '
      '`tokenizer` to one, or to a folder with a chat_template.jinja'
    )
  extras.require_module('jinja2', 'lm')
  extras.require_version('jinja2', '3.1.6')  # Earlier sandboxes have holes.
  tokens = {
    key: x
    for key, x in tokenizer.settings.items()
    if key.endswith('_token') and x
  }

  def render(messages: list[Message]) -> str:
    try:
      return _compiled(source).render(
        messages=messages,
        tools=tools,
        documents=None,
        add_generation_prompt=False,
        **tokens,
      )
    except Exception as error:  # A template can raise anything.
      raise ValueError(
        f'the chat template fails ({type(error).__name__}: {error})'
      ) from None

  return render


@functools.lru_cache(4)
def _compiled(source: str) -> Any:
  """Compiles someone else's template in Jinja's sandbox, with what transformers offers it."""
  from jinja2 import exceptions, sandbox, utils

  def namespace(*args: Any, **values: Any) -> Any:
    return Namespace(public(dict(*args, **values)))

  def public(values: dict[Any, Any]) -> dict[Any, Any]:
    # With a name such as `__html__`, a namespace could pose as another object.
    if any(str(name).startswith('_') for name in values):
      raise exceptions.SecurityError('a name in a namespace begins with _')
    return values

  class Namespace(utils.Namespace):
    def __setitem__(self, name: str, value: Any) -> None:
      public({name: value})
      super().__setitem__(name, value)

  def refuse(message: str) -> None:
    raise ValueError(message)

  environment = sandbox.ImmutableSandboxedEnvironment(
    trim_blocks=True, lstrip_blocks=True, extensions=['jinja2.ext.loopcontrols']
  )
  environment.filters['tojson'] = functools.partial(
    json.dumps, ensure_ascii=False
  )
  environment.globals.update(
    dict=lambda *args, **values: dict(*args, **values),  # Not the class itself
    namespace=namespace,
    raise_exception=refuse,
    strftime_now=lambda form: _DATE.strftime(form),
  )
  # A `generation` block renders its body in a scope of its own.
  source = re.sub(
    r'(\{%[-+]?\s*(?:end)?)generation(?=\s*[-+]?%\})', r'\1with', source
  )
  return environment.from_string(source)

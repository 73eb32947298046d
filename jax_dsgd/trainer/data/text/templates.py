"""Renders chats with someone else's template, and finds their turns and what it has lost.

`chats` runs this file as a process of its own, since Jinja's sandbox limits neither time nor
memory. So it imports nothing of the package. Its input and output are lines of JSON: the
tokenizer's settings, and then batches of chats, each of which gets one line.
"""

from __future__ import annotations

import contextlib
import datetime
import functools
import itertools
import json
import os
import re
import resource
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

Message = dict[str, Any]
Span = tuple[int, int]
Lost = set[
  tuple[int, str]
]  # the number of a message or -1, and what it has lost
Render = Callable[[Sequence[Message]], str]

SECONDS = 10  # of CPU time per rendering, and as many again per MB of the chat
_MEMORY = 2**30  # bytes, and 200 per byte of a batch
_CHARACTERS = 2**20  # of a text, and 20 per byte of its chat
_ENDING = (
  64  # characters by which the end of a chat may differ from the end of a turn
)
_STAND_IN = {'role': 'assistant', 'content': '\U0010fffd'}  # Private use
# With today's date, a run would have other tokens when it resumes.
_DATE = datetime.datetime(2025, 1, 1)
# Whether a template gets arguments as JSON text, and the content of a message with only calls
_FORMS = ((False, ''), (True, ''), (False, None), (True, None))
_THINK = re.compile(r'<think>(.*?)</think>', re.DOTALL)


class Renderer:
  """Renders the chats of one tokenizer."""

  def __init__(self, settings: dict[str, Any]):
    self._source = settings.pop('chat_template')
    self._tokens = settings
    self._probes: dict[str, tuple[Any, Lost]] = {}
    self._size = 0

  def rendered(
    self, messages: list[Message], first_target: int, tools: Any, size: int
  ) -> tuple[str, list[Span], list[str]]:
    """Returns the text of a chat in normal form, its targets, and the kinds of what is lost."""
    self._size = size
    form, lost = self._probe(messages, tools)
    render = functools.partial(self._render, tools=tools)
    written = [_written(x, *form) for x in messages]
    text = render(written)
    lost = lost | set(_missing(messages, text))
    # What is left of a turn without its call or its answer would teach an empty one.
    targets = [
      i
      for i, x in enumerate(messages[first_target:], first_target)
      if x['role'] == 'assistant'
      and x.get('weight', 1)
      and 'is_missing' not in x
      if (i, 'tool calls') not in lost
    ]
    spans = _spans(render, written, targets, text)
    return text, spans, sorted({kind for _, kind in lost})

  def _probe(self, messages: list[Message], tools: Any) -> tuple[Any, Lost]:
    """Returns the form in which a template renders most of a chat, and the fields that it drops.

    It renders a mark in place of each field, so chats of one shape share the result.
    """
    shape = [
      (x['role'], bool(x['content']), sorted(x), len(x.get('tool_calls', ())))
      for x in messages
    ]
    key = repr((shape, bool(tools)))
    if key not in self._probes:
      marked, marked_tools, marks = _marked(messages, tools)
      has_calls = any('tool_calls' in x for x in messages)
      found = []
      for form in _FORMS if has_calls else _FORMS[:1]:
        # If all fail, the chat itself shows why.
        with contextlib.suppress(ValueError):
          text = self._render(
            [_written(x, *form) for x in marked], marked_tools
          )
          lost = {what for mark, what in marks.items() if mark not in text}
          # Arguments that are printed by Python, or quoted twice, are no JSON.
          is_garbled = "{'zq" in text or '{\\"zq' in text
          found.append((len(lost), is_garbled, len(found), form, lost))
      if len(self._probes) > 4096:
        self._probes.clear()
      self._probes[key] = min(found)[3:] if found else (_FORMS[0], set())
    return self._probes[key]

  def _render(self, messages: Sequence[Message], tools: Any) -> str:
    source = self._source
    if isinstance(source, list):
      named = {x['name']: x['template'] for x in source}
      source = (tools and named.get('tool_use')) or named.get('default')
    # The signal ends this process, also inside one long operation.
    signal.setitimer(signal.ITIMER_PROF, SECONDS * (1 + self._size / 1e6))
    try:
      text = _compiled(source).render(
        messages=messages,
        tools=tools,
        documents=None,
        add_generation_prompt=False,
        **self._tokens,
      )
    except MemoryError:
      raise ValueError('the chat template takes too much memory') from None
    except Exception as error:  # A template can raise anything.
      cause = ' '.join(f'{type(error).__name__}: {error}'[:500].split())
      raise ValueError(f'the chat template fails ({cause})') from None
    finally:
      signal.setitimer(signal.ITIMER_PROF, 0)
    if len(text) > _CHARACTERS + 20 * self._size:
      raise ValueError(
        f'the chat template writes {len(text):,} characters for a chat of {self._size:,} bytes'
      )
    return text


def _written(
  message: Message, as_text: bool, no_content: str | None
) -> Message:
  """Returns a message as templates read it, which have three names for its reasoning."""
  if len(message) == 2:
    return message
  message = dict(message)
  if reasoning := message.get('reasoning'):
    message |= {'reasoning_content': reasoning, 'thinking': reasoning}
  if 'tool_calls' in message:
    message['content'] = message['content'] or no_content

    def arguments(value):
      is_object = as_text and not isinstance(value, str)
      return json.dumps(value, ensure_ascii=False) if is_object else value

    message['tool_calls'] = [
      _with_function(x, arguments=arguments) for x in message['tool_calls']
    ]
  return message


def _with_function(item: Any, **changes: Callable[[Any], Any]) -> Any:
  """Returns a call or a tool in which some fields of its function are changed."""
  if not isinstance(item, dict):
    return item
  if isinstance(item.get('function'), dict):
    return item | {'function': _with_function(item['function'], **changes)}
  return item | {
    k: change(item[k]) for k, change in changes.items() if k in item
  }


def _marked(
  messages: list[Message], tools: Any
) -> tuple[list[Message], Any, dict[str, tuple[int, str]]]:
  """Returns a chat with a mark in place of each field, and what each mark stands for."""
  marks = {}

  def mark(number, kind):
    text = f'zq{len(marks)}qz'
    marks[text] = number, kind
    return text

  def of_message(i, message):
    marked = dict(message)
    if message['content']:
      marked['content'] = mark(i, f'{message["role"]} messages')
    if 'reasoning' in message:
      marked['reasoning'] = mark(i, 'reasoning')
    if 'tool_calls' in message:
      changes = {
        'name': lambda _: mark(i, 'tool calls'),
        'arguments': lambda _: {'zq': mark(i, 'tool calls')},
      }
      calls = message['tool_calls']
      marked['tool_calls'] = [_with_function(x, **changes) for x in calls]
    return marked

  marked = list(itertools.starmap(of_message, enumerate(messages)))
  if tools:
    tools = [
      _with_function(tools[0], name=lambda _: mark(-1, 'tools')),
      *tools[1:],
    ]
  return marked, tools, marks


def _missing(messages: list[Message], text: str) -> Iterator[tuple[int, str]]:
  """Yields the messages of which a text lacks a part, apart from spaces and JSON's escapes."""
  position = 0
  squeezed = functools.cache(lambda: ''.join(text.split()))

  def is_there(part):
    forms = (json.dumps(part, ensure_ascii=x)[1:-1] for x in (False, True))
    forms = itertools.chain([part], forms)
    return any(''.join(x.split()) in squeezed() for x in forms)

  for i, message in enumerate(messages):
    for field in ('reasoning', 'content'):
      content = message.get(field, '').strip()
      if (found := text.find(content, position)) >= 0:
        position = found + len(content)
        continue
      # Parts with an odd number are reasoning.
      for j, part in enumerate(_THINK.split(content), field == 'reasoning'):
        if not is_there(part.strip()):
          yield i, 'reasoning' if j % 2 else f'{message["role"]} messages'


def _spans(
  render: Render, messages: list[Message], targets: list[int], text: str
) -> list[Span]:
  """Returns the turn of each target: the text that changes with its message.

  So a template needs no `generation` blocks, and may render the last turn specially. One
  rendering finds all turns around which nothing else changes. Each other turn takes its own.
  """

  def with_stand_ins(numbers):
    chosen = set(numbers)
    return render(
      [_STAND_IN if i in chosen else x for i, x in enumerate(messages)]
    )

  plain = [i for i in targets if _is_plain(messages[i])]
  spans: dict[int, Any] = {}
  for numbers in dict.fromkeys(map(tuple, (targets, targets[:-1], plain))):
    with contextlib.suppress(ValueError):
      frames = (
        with_stand_ins(numbers).split(_STAND_IN['content']) if numbers else []
      )
      if found := _aligned(text, frames, [messages[i] for i in numbers]):
        spans = dict(zip(numbers, found, strict=True))
        break
  for i in targets:
    results = _results(messages, i)
    # Some templates render the result of a call only with that call.
    if i not in spans or any(x in text[slice(*spans[i])] for x in results if x):
      spans[i] = _changed(render, messages, i, text)
  return [span for i in targets if (span := spans[i])]


def _results(messages: list[Message], number: int) -> list[str]:
  """Returns the contents of the messages that answer the calls of a turn."""
  if 'tool_calls' not in messages[number]:
    return []
  later = (messages[i] for i in range(number + 1, len(messages)))
  results = itertools.takewhile(lambda x: x['role'] == 'tool', later)
  return [x['content'].strip() for x in results]


def _changed(
  render: Render, messages: list[Message], number: int, text: str
) -> Span | None:
  """Returns the text that changes with one message, without the results of its calls."""
  before, after = messages[:number], messages[number + 1 :]
  results = _results(messages, number)
  try:
    other = render([*before, _STAND_IN, *after])
  except ValueError:  # It may refuse results without a call.
    other = render([*before, _STAND_IN, *after[len(results) :]])
  if other == text:
    return None
  start = len(os.path.commonprefix([text, other]))
  shared = os.path.commonprefix([text[start:][::-1], other[start:][::-1]])
  stops = [len(text) - len(shared)]
  if results:
    with contextlib.suppress(ValueError):
      last = render([*before, messages[number]]).rstrip()
      end = len(os.path.commonprefix([text, last]))
      if end > max(start, len(last) - _ENDING):
        # One less is inside the token that ends the turn.
        return start, end - 1 if end < stops[0] else stops[0]
    stops += [
      x for y in results if y and (x := text.rfind(y, start, stops[0])) >= 0
    ]
  return start, min(stops)


def _is_plain(message: Message) -> bool:
  has_more = 'tool_calls' in message or 'reasoning' in message
  return not has_more and '</think>' not in message['content']


def _aligned(
  text: str, frames: list[str], turns: list[Message]
) -> list[Span] | None:
  """Returns what a text has between the frames; None unless that is sure to be the turns."""
  if len(frames) != len(turns) + 1 or not text.startswith(frames[0]):
    return None
  spans = []
  start = len(frames[0])
  for i, (turn, frame) in enumerate(zip(turns, frames[1:], strict=True), 1):
    content = turn['content'] or ''
    if i == len(turns):
      stop = len(text) - len(frame)
    else:
      # The frame may also occur inside the turn, so look behind its content.
      end = _THINK.split(content)[-1].strip()
      found = text.find(end, start)
      stop = text.find(frame, found + len(end)) if found >= 0 and frame else -1
      if _is_plain(turn) and text.startswith(content + frame, start):
        stop = start + len(content)
    if stop < start or not text.startswith(frame, stop):
      return None
    spans.append((start, stop))
    start = stop + len(frame)
  return spans


@functools.cache
def _compiled(source: str) -> Any:
  """Compiles a template in Jinja's sandbox, with what transformers offers it."""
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


def _serve() -> None:
  """Answers each chat with the result of `rendered`, or with the text of its error."""
  signal.signal(signal.SIGINT, signal.SIG_IGN)  # It ends with its input.
  renderer = Renderer(json.loads(sys.stdin.readline()))
  _, most = resource.getrlimit(resource.RLIMIT_AS)
  for line in sys.stdin:
    with contextlib.suppress(ValueError, OSError):  # Above `most`, or on macOS
      resource.setrlimit(resource.RLIMIT_AS, (_MEMORY + 200 * len(line), most))
    for chat in json.loads(line):
      try:
        answer = renderer.rendered(*json.loads(chat), size=len(chat))
      except ValueError as error:
        answer = str(error)
      sys.stdout.write(json.dumps(answer) + '\n')
      sys.stdout.flush()


if __name__ == '__main__':
  _serve()

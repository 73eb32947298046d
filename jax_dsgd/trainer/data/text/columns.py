"""Chooses the columns of a record by their names and their content, and says what it left."""

from __future__ import annotations

import functools
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

from jax_dsgd._internal import checks
from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.data.text import messages

Column = str | Sequence[str]
Record = Mapping[str, Any]

TOOLS, SYSTEM = 'tools', 'system'
CHATS = ('messages', 'conversations')
_PAIR = ('prompt', 'completion')
# `text` is first: beside `messages`, it is what a template has rendered.
_SINGLE = ('text', *CHATS)
# Alpaca's and Dolly's columns, in the order of the prompt; and their answers
_INSTRUCTION = (SYSTEM, 'instruction', 'input', 'context')
_ANSWERS = ('output', 'response')
USUAL = (*_PAIR, *_SINGLE)
KNOWN = (*USUAL, *_INSTRUCTION, *_ANSWERS, TOOLS)
# The columns that say whether an answer is accepted, and what they hold if it may not be
VERDICT = re.compile(
  r'(?i)(is_)?(labels?|kto_tag|accepted|chosen|correct|desirable|good|liked?|preferred|thumbs_up)'
)
_DOUBTS = {
  *'0 0.0 -1 -1.0 bad dislike disliked down no rejected undesirable'.split()
}
REJECTED = re.compile(r'(?i)(\w+_)?(rejected|dispreferred)(_\w+)?')


class Choice(NamedTuple):
  """The columns of a text or a chat, or those of a prompt and then of its completion.

  Attributes:
    names: the columns.
    is_instruction: whether each part of the prompt is a paragraph, and may be empty.
  """

  names: Sequence[str]
  is_instruction: bool = False


@functools.lru_cache(64)
def by_name(*present: str) -> list[Choice]:
  """Returns the usual choices among some columns, the default first."""
  found = [Choice(_PAIR)] if set(_PAIR) <= set(present) else []
  found += [Choice([x]) for x in _SINGLE if x in present]
  answers = [x for x in _ANSWERS if x in present]
  if 'instruction' in present and answers:
    prompt = [x for x in _INSTRUCTION if x in present]
    found.append(Choice([*prompt, answers[0]], is_instruction=True))
  return found


def choose(record: Record, column: Column, where: str) -> Choice:
  """Returns the columns that were asked for, or else the usual ones, or the one with a chat.

  Raises:
    ValueError: there are none, or several with a chat.
  """
  if column:
    names = [column] if isinstance(column, str) else list(column)
    return Choice(required(names, record, where), len(names) > 2)
  if versions.current() > 3 and (other := _rejected_column(*record)):
    raise ValueError(
      f'{where} has preferences in the column {other!r}: set `column` to the prompt and the '
      "accepted answer, as in ('prompt', 'chosen'), or to the column of accepted chats"
    )
  found = by_name(*record)
  if len(found) == 1:
    return found[0]
  # A table of several kinds of records leaves the columns of the others empty.
  filled = [x for x in found if not messages.is_empty(record[x.names[-1]])]
  if found:
    return (filled or found)[0]
  with_chats = [name for name, x in record.items() if messages.is_chat(x)]
  with_chats = with_chats or [  # Each message may be JSON text.
    name
    for name, x in record.items()
    if isinstance(x, list) and x and messages.is_chat(f'[{x[0]}]')
  ]
  if len(with_chats) > 1:
    raise ValueError(
      f'{where} has chats in the columns {checks.brief(with_chats)}: set `column`'
    )
  usual = _PAIR if set(_PAIR) & set(record) else ['text']
  return Choice(with_chats or required(usual, record, where))


@functools.lru_cache(64)
def _rejected_column(*names: str) -> str:
  return next(filter(REJECTED.fullmatch, names), '')


@functools.lru_cache(64)
def _verdicts(*names: str) -> list[str]:
  return list(filter(VERDICT.fullmatch, names))


def is_rejected(record: Record, choice: Choice, where: str) -> bool:
  """Whether a column marks the answer of a record as false.

  Raises:
    ValueError: it may do so, or hold a class.
  """
  for name in _verdicts(*record) if versions.current() > 3 else ():
    value = record[name]
    if name in choice.names or isinstance(value, list | dict):
      continue
    if (word := str(value).strip().lower()) in _DOUBTS:
      raise ValueError(
        f'{where}: {name!r} is {value!r}, which may reject the answer: write true or false '
        'there, or remove the column'
      )
    if word == 'false':
      return True
  return False


def required(
  names: Sequence[str], present: Collection[str], where: str
) -> Sequence[str]:
  """Returns some names, and raises `ValueError` if one is not present."""
  for name in names:
    if name not in present:
      raise ValueError(
        f'{where} must have the column {name!r}, got {checks.brief(list(present))}: set `column`'
      )
  return names


def remark(record: Record, choice: Choice, *, is_chat: bool) -> str:
  """Says which columns were taken without being asked for, if others could be meant; else ''."""
  used = {*choice.names, *((TOOLS, SYSTEM) if is_chat else ())}
  others = [
    name
    for name, x in record.items()
    if name not in used and not messages.is_empty(x)
    if name in (*KNOWN, 'history') or messages.is_chat(x)
  ]
  if not others and set(choice.names) <= set(USUAL):
    return ''
  *prompt, last = map(repr, choice.names)
  taken = f'{last} is read'
  if prompt:
    taken = f'the prompt is {" and ".join(prompt)}, and the completion {last}'
  left = f', and not {", ".join(map(repr, others))}' * bool(others)
  return f'{taken}{left}; `column` chooses others'

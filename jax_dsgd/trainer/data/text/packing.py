"""Cuts records with masked prompts, so that every window has targets and their context."""

from __future__ import annotations

import collections
import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

# Of the first record: the characters at each end of a prompt or a target, and how many of these
_SHOWN = 150
_PARTS = 12


class Notes(NamedTuple):
  """What encoding a source has found.

  Attributes:
    records: the number of records with prompts or messages.
    skipped: those without a target.
    cut: those that are longer than a window.
    longest: the tokens of the longest one.
    unended: the chats with a turn that no special token ends.
    other_roles: the chats with a role that is not a usual one.
    missing: the chats with a message whose content is null.
    rejected: the further records whose answers are marked as bad.
    lost: how many chats the template has left something out of, by its kind.
    ends: the ids that end documents, or turns of the assistant.
    oldest_reader: the first version of the reader that gives these tokens.
    columns: a remark on the columns that were taken.
    first: the beginning of the first record, with its targets marked.
  """

  records: int = 0
  skipped: int = 0
  cut: int = 0
  longest: int = 0
  unended: int = 0
  other_roles: int = 0
  missing: int = 0
  rejected: int = 0
  lost: tuple[tuple[str, int], ...] = ()
  ends: tuple[int, ...] = ()
  oldest_reader: int = 1
  columns: str = ''
  first: str = ''


def needed(ids: Sequence[int]) -> int:
  """Returns the tokens up to the last target; 0 without one. Nothing predicts the first."""
  return next((i + 1 for i in range(len(ids) - 1, 0, -1) if ids[i] >= 0), 0)


def parts(
  ids: Sequence[int], length: int, prefix: Sequence[int]
) -> Iterator[Sequence[int]]:
  """Yields parts of at most `length` tokens, which hold each target of a record once.

  A target has at least half a window of context, if the record has as much.

  Args:
    ids: those of a record, with `~id` for no target.
    length: the tokens of a window.
    prefix: the start tokens, which begin every part if they begin the record.

  >>> list(parts([~1, ~2, ~3, ~4, ~5, 6, 7, 8], 4, [1]))
  [[-2, -6, 6, 7], [-2, -7, -8, 8]]
  """
  if len(ids) <= length:
    yield ids
    return
  tokens = np.asarray(ids, np.int32)
  is_target = tokens >= 0
  is_target[0] = False
  start_tokens = [~x for x in prefix]
  has_prefix = tokens[: len(prefix)].tolist() == start_tokens
  stop = 0
  last = needed(ids)
  while stop < last:
    first = stop + int(np.argmax(is_target[stop:]))
    reach = max(first - length // 2, 0) + length
    stop = first + int(np.flatnonzero(is_target[first:reach])[-1]) + 1
    start = max(stop - length, 0)
    part = tokens[start:stop].copy()
    context = part[: first - start]
    context[:] = np.minimum(context, ~context)
    if has_prefix and len(prefix) < len(context):
      context[: len(prefix)] = start_tokens
    yield part.tolist()


def marked(ids: Sequence[int], decode: Callable[[Iterable[int]], str]) -> str:
  r"""Returns the text of some ids in one line, with targets in brackets and long parts shortened.

  >>> marked([~97, 98, 10], lambda ids: bytes(ids).decode())
  'a⟦b\\n⟧'
  """
  parts = []
  for is_target, group in itertools.groupby(ids, lambda x: x >= 0):
    text = decode(max(x, ~x) for x in group)
    if len(text) > 2 * _SHOWN:
      text = f'{text[:_SHOWN]} … {text[-_SHOWN:]}'
    text = ''.join(x if x.isprintable() else repr(x)[1:-1] for x in text)
    parts.append(f'⟦{text}⟧' if is_target else text)
  return ''.join(parts[:_PARTS]) + ' …' * (len(parts) > _PARTS)


def remarks(found: Sequence[Notes], length: int) -> Iterator[str]:
  """Yields what a user must know about the records of some sources."""
  records, skipped, cut, _, unended, other_roles = map(
    sum, [*zip(*found, strict=True)][:6]
  )
  if cut:
    yield (
      f'{cut:,} of {records:,} records do not fit into sequence_length={length}, so their '
      f'targets see only part of the prompt; the longest has {max(x.longest for x in found):,} '
      'tokens'
    )
  if skipped:
    yield f'{skipped:,} of {records:,} records have no target, and are skipped'
  if rejected := sum(x.rejected for x in found):
    yield f'{rejected:,} of {records + rejected:,} answers are marked false, and are skipped'
  yield from [x.columns for x in found if x.columns][:1]
  lost = sum(
    (collections.Counter(dict(x.lost)) for x in found), collections.Counter()
  )
  for kind, count in lost.items():
    effect = '; turns with a call are no targets' * (kind == 'tool calls')
    yield f'the chat template drops {kind} in {count:,} of {records:,} records{effect}'
  if missing := sum(x.missing for x in found):
    yield f'{missing:,} chats have a message whose content is null; it is no target'
  if other_roles:
    yield (
      f'{other_roles:,} chats have a role other than system, user, assistant or tool; its turns '
      'are no targets'
    )
  if unended:
    yield (
      f'in {unended:,} chats the template ends a turn without a special token, so the model '
      'learns no token to stop at'
    )

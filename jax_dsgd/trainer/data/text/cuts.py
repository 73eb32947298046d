"""Cuts a long text so that it is encoded in bounded memory, with the ids of the whole.

A piece repeats the end of the one before, since tokenizers treat the start of a
text specially. Most cuts are at the end of a word. Where there is none, two
overlapping encodings are joined at a token that they share. For BPE that is exact:
a sequence is the encoding of its text if each pair of neighbors is that of theirs.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from jax_dsgd._internal import checks

Encode = Callable[[list[str]], list[list[int]]]

WORD_END = re.compile(r'(?<=\S)\s|(?<=\w)\W')
LONG = 2**17  # Characters from which a text is also cut within a word
_CONTEXT = 512  # Characters on each side of a cut between words
_OVERLAP = 4096  # Characters that both sides of a cut within a word encode
_SHIFTS = 256  # The longest token, in characters, of a text that repeats itself
_LEAST_BYTES = 20  # What encoding takes per character


class Piece(NamedTuple):
  """Stands for the ids `ready + encode(text)[skip:]`."""

  text: str
  skip: int
  ready: list[int]


class JoinError(Exception):
  """Later text has changed ids that were already yielded. Start again without `in_words`."""


def pieces(
  encode: Encode,
  blocks: Iterable[str],
  boundary: re.Pattern[str] | None,
  *,
  in_words: bool,
) -> Iterator[Piece]:
  """Yields pieces whose ids, one after another, are those of the whole text.

  Args:
    encode: returns the ids of several texts.
    blocks: the text.
    boundary: matches where a word may end; None for no such cuts.
    in_words: whether to cut within a long word. Otherwise no ids are `ready`.

  Raises:
    JoinError: see there.
    ValueError: a stretch without a cut does not fit in memory.
  """
  text = ''
  skip = 0
  shared: list[int] = []  # After a cut within a word, how `text` must begin
  limit = LONG

  def finished(text: str) -> Piece:
    if not shared:
      return Piece(text, skip, [])
    return Piece('', 0, _continued(encode, text, shared)[skip:])

  for block in blocks:
    start = len(text)
    text += block
    if boundary and (found := _word_end(encode, text, start, boundary)):
      cut, count = found
      yield finished(text[:cut])
      text = text[cut - _CONTEXT :]
      skip = count
      shared = []
      limit = LONG
    elif len(text) > limit:
      checks.fits_in_memory(
        f'encoding {len(text):,} characters without a word boundary',
        _LEAST_BYTES * len(text),
      )
      if not in_words:
        continue
      ids = _continued(encode, text, shared)
      if overlap := _overlap(encode, text, ids):
        # Join in the middle of the overlap, far from both of its ends.
        cut, tail = overlap
        middle = len(tail) // 2
        yield Piece('', 0, ids[skip : middle - len(tail)])
        text = text[cut:]
        skip = middle
        shared = tail[: len(tail) * 3 // 4]
      limit = max(LONG, 2 * len(text))
  if text:
    yield finished(text)


def _word_end(
  encode: Encode, text: str, start: int, boundary: re.Pattern[str]
) -> tuple[int, int] | None:
  """Returns a cut after `start`, and the number of ids in the context before it."""
  if start < _CONTEXT:
    return None
  # Cut at the end of a word, if what follows changes no token before it.
  matches = boundary.finditer(text, start, len(text) - _CONTEXT)
  for match in itertools.islice(matches, 64):
    cut = match.start()
    around = text[cut - _CONTEXT : cut + _CONTEXT]
    before, both = encode([around[:_CONTEXT], around])
    if both[: len(before)] == before:
      return cut, len(before)
  return None


def _continued(encode: Encode, text: str, shared: list[int]) -> list[int]:
  """Returns the ids of a text, which must still begin with the shared ones."""
  ids = encode([text])[0]
  if ids[: len(shared)] != shared:
    raise JoinError
  return ids


def _overlap(
  encode: Encode, text: str, ids: list[int]
) -> tuple[int, list[int]] | None:
  """Returns a start near the end, and its ids, of which three quarters end `ids`."""
  # In a text that repeats itself, only some starts are in step with `ids`.
  for shift in range(_SHIFTS):
    cut = len(text) - _OVERLAP - shift
    tail = encode([text[cut:]])[0]
    count = len(tail) * 3 // 4
    if count < 8:  # Such as one unknown token
      return None
    if tail[-count:] == ids[-count:]:
      break
  else:
    return None

  # Some patterns look ahead without limit, such as to the last line end of a
  # blank stretch. Then one more character would change tokens far before it.
  longer = ids
  with contextlib.suppress(ValueError):  # The tokenizer may not know it.
    longer = encode([text + ('\n' if text[-1].isspace() else 'a')])[0]
  settled = len(ids) - len(tail) // 4
  return (cut, tail) if longer[:settled] == ids[:settled] else None

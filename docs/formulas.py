"""Translates the plain-text recurrences of docstrings to LaTeX.

    end of a round    c_w = C(p_w);   x <- x - lr mean_w c_w    a remark

Statements end with a semicolon, and get a line each. Three or more spaces set a
label or a remark apart. Single letters are symbols, and longer words stay upright.
"""

from __future__ import annotations

import re
import textwrap

_RELATION = re.compile(r' (?:=|<-|>=|~) ')
_COLUMNS = re.compile(r'(?<![,;\s])\s{3,}(?![\s=]|<-)')
_STATEMENTS = re.compile(r';\s{2,}|(?<=,)\s{3,}')
_SCRIPT = r'\{[^}]*\}|\([^)]*\)|-?\w+(?:[,+-]\w)?(?!\w)'
_TOKEN = re.compile(
  r"`[^`]*`|grad_fn|top_k|[A-Za-z]{2,}(?:[_.-][a-z]{3,})*|[A-Za-z]\d?|'s\b"
  rf'|[_^](?:{_SCRIPT})|<-|<=|>=|\.\.\.|\d+(?:\.\d+)?|\S'
)
_SYMBOLS = {
  '<-': r'\leftarrow',
  '<=': r'\le',
  '>=': r'\ge',
  '~': r'\sim',
  '*': r'\cdot',
  '.': r'\cdot',
  '...': r'\ldots',
  **{x: f'\\{x}' for x in 'alpha eta lambda mu nu phi pi tau theta'.split()},
}
_OPERATORS = {
  'sum': r'\sum\nolimits',
  **{x: rf'\operatorname{{{x}}}' for x in ('mean', 'max', 'min', 'argmin')},
}


def is_formula(block: str) -> bool:
  """Returns whether an indented paragraph is a formula, and no table or program."""
  lines = block.splitlines()
  has_relation = [bool(_RELATION.search(x)) for x in lines]
  has_header = not has_relation[0] and len(_COLUMNS.split(lines[0].strip())) > 2
  return 2 * sum(has_relation) >= len(lines) and not has_header


def to_latex(block: str) -> str:
  r"""Returns a formula as an array, with a column of labels if it has any."""
  rows = []
  lines = textwrap.dedent(block).splitlines()
  has_labels = any(_split(line)[0] for line in lines)
  for line in lines:
    label, formula, remark = _split(line)
    if has_labels and not label and not line.startswith(' '):
      label = 'always'  # It would seem to continue the case above it.
    for statement in _STATEMENTS.split(formula):
      rows.append(f'{_math(label)} & ' * has_labels + _math(statement))
      label = ''
    if remark:
      rows[-1] += rf' \qquad {_math(remark)}'
  body = ' \\\\[3pt]\n'.join(rows)
  columns = 'll' if has_labels else 'l'
  return f'\\begin{{array}}{{{columns}}}\n{body}\n\\end{{array}}'


def _split(line: str) -> tuple[str, str, str]:
  """Returns the label, the formula and the remark of a line."""
  parts = _COLUMNS.split(line.strip())
  has_label = len(parts) > 1 and not _RELATION.search(parts[0])
  label = parts.pop(0) if has_label else ''
  return label, parts[0], ', '.join(parts[1:])


def _math(text: str) -> str:
  """Returns a statement as LaTeX."""
  text = re.sub(r'<(\w+, \w+)>', r'⟨\1⟩', text)
  pieces = []
  roots = []  # for each open parenthesis, whether it is that of a root
  last = ''
  for match in _TOKEN.finditer(text):
    token = match[0]
    before, after = text[: match.start()], text[match.end() :]
    if (
      before.endswith(' ')
      and _is_operand(last, ")]|',:")
      and _is_operand(token, '([|⟨')
    ):
      pieces.append(r'\ ' if _is_word(last) or _is_word(token) else r'\,')
    if token == '(':
      roots.append(last == 'sqrt')
      pieces.append('{' if roots[-1] else '(')
    elif token == ')':
      pieces.append('}' if roots and roots.pop() else ')')
    else:
      pieces.append(_token(token, before, after))
    last = token
  return ' '.join(pieces)


def _is_word(token: str) -> bool:
  return bool(re.match(r"[A-Za-z'][A-Za-z]", token)) and token != 'lr'


def _is_operand(token: str, brackets: str) -> bool:
  return bool(re.match(r"[\w^`]|'s", token)) or token in tuple(brackets)


def _token(token: str, before: str, after: str) -> str:
  """Returns a token as LaTeX; the text around it tells the article from the symbol a."""
  if token[0] in '_^':
    script = token[2:-1] if token[1] in '{(' else token[1:]
    are_indices = len(script) == 2 and script.isalpha()
    return f'{token[0]}{{{script if are_indices else _math(script)}}}'
  if token == 'sqrt':
    return r'\sqrt'
  if token in _OPERATORS and after.startswith('_'):
    return _OPERATORS[token]
  if token in '*+-' and before[-1:].isalpha() and not after[:1].isalnum():
    return f'^{token}'
  if token == '-' and before[-1:].isalpha() and _is_word(after):
    return r'\text{-}'
  if token == '|':  # The spaces around a bar depend on its side.
    return r'\rvert' if before.count('|') % 2 else r'\lvert'
  if token in '⟨⟩':
    return r'\langle' if token == '⟨' else r'\rangle'
  if token in _SYMBOLS:
    return _SYMBOLS[token]
  if re.fullmatch(r'[A-Za-z]\d', token):
    return f'{token[0]}_{token[1]}'
  text = token.strip('`').replace('_', r'\_')
  if token[0] == '`':
    return f'\\texttt{{{text}}}'
  is_article = token == 'a' and re.match(r' [a-z]{4,}(?![\w(])', after)
  if is_article or token == "'s" or (token[0].isalpha() and len(token) > 1):
    return f'\\text{{{text}}}'
  return token

"""The reference pages say what the code does."""

import ast
import importlib
import pathlib
import re

import pytest

import jax_dsgd
from docs import formulas, runtimes, trainer_reference


def test_the_reference_of_the_trainer_is_current():
  stored = trainer_reference.PAGE.read_text(encoding='utf-8')
  assert stored == trainer_reference.page(), (
    'run: python -m docs.trainer_reference'
  )


@pytest.fixture
def cards(monkeypatch):
  pytest.importorskip('sphinx')
  monkeypatch.syspath_prepend(trainer_reference.PAGE.parent)
  return importlib.import_module('cards')


@pytest.mark.parametrize(
  ('name', 'copies'), [('distributed_sign_momentum', 2), ('diloco', 2)]
)
def test_cards_count_the_moments_of_the_inner_optimizer(cards, name, copies):
  assert cards.measure(name).kept == pytest.approx(4 * (copies + 2), rel=0.01)


@pytest.mark.usefixtures('cards')
def test_the_front_door_is_described_once_and_keeps_its_anchors():
  reference = importlib.import_module('reference')
  pages = dict(reference.module_pages())
  first = pages.pop('reference/methods.rst')
  described = re.findall(r'auto\w+:: jax_dsgd\.(\S+)', first)
  names = [x.rpartition('.')[2] for x in described]
  functions = {x for x in jax_dsgd.__all__ if callable(getattr(jax_dsgd, x))}
  assert functions | {'wrap_optimizer', 'wrap_step'} <= set(names)
  assert all(f'.{x}`' in pages['reference/index.rst'] for x in names)
  for name in described:
    if '.' in name:
      page = pages[f'reference/{name.split(".")[0]}.rst']
      assert f'id="jax_dsgd.{name}"' in page
      assert f':: jax_dsgd.{name}\n' not in page


def test_cards_count_link_bytes(cards):
  """Signs are the smaller message, but every worker receives those of the 7 others."""
  dense, signs, low_rank = (
    cards.measure(name).sent
    for name in ('allreduce_sgd', 'signum', 'power_sgd')
  )
  assert dense == pytest.approx(4 * 2 * 7 / 8, rel=0.01)
  assert signs == pytest.approx(7 / 8, rel=0.02)
  assert low_rank < signs


@pytest.mark.parametrize(
  ('block', 'latex'),
  [
    (
      'end of a round   c_w = C(p_w);   x <- x - lr m / sqrt(v + b1)',
      r'{ll} \text{end} \ \text{of} \ \text{a} \ \text{round} & c _{w} = C ( p _{w} ) \\[3pt] '
      r'& x \leftarrow x - \text{lr} \, m / \sqrt { v + b_1 }',
    ),
    (
      'x_k+1 = a mean_w |u|^2',
      r'{l} x _{k + 1} = a \ \operatorname{mean} _{w} \, \lvert u \rvert ^{2}',
    ),
  ],
)
def test_a_recurrence_is_typeset_with_a_line_per_statement(block, latex):
  assert formulas.is_formula(block)
  text = ' '.join(formulas.to_latex(block).split())
  assert text == rf'\begin{{array}}{latex} \end{{array}}'


def test_typesetting_keeps_every_symbol_and_bracket_of_every_recurrence():
  docstrings = [
    ast.get_docstring(node) or ''
    for file in pathlib.Path(jax_dsgd.__file__).parent.rglob('*.py')
    for node in ast.walk(ast.parse(file.read_text()))
    if isinstance(node, ast.FunctionDef)
  ]
  blocks = re.findall(r'(?<=\n\n)(?: {4}.*\n)+', '\n\n'.join(docstrings))
  blocks = [x for x in blocks if formulas.is_formula(x)]
  assert len(blocks) > 100
  for block in blocks:
    latex = formulas.to_latex(block)
    assert set(re.findall(r'[A-Za-z\d]', block)) <= set(latex), block
    assert latex.count('{') == latex.count('}'), block
    assert latex.count('(') == latex.count(')') or '[0, 1)' in block, block
    assert latex.count('lvert') == latex.count('rvert'), block
    assert not re.search(r'\\text(tt)?\{[^}]*(?<!\\)_', latex), block


def test_a_table_with_a_formula_in_it_keeps_its_columns():
  assert not formulas.is_formula(
    "memory   own    state\nresidual   C(x)   e' = x"
  )


def test_the_table_of_runtimes_tells_the_families_apart():
  assert runtimes.row('signum') == ['–', 'yes', 'yes', 'yes', 'no']
  assert runtimes.row('diloco')[-1] == 'yes'
  assert runtimes.row('jax_dsgd.gossip') == ['–', 'no', 'yes', 'yes', 'no']
  assert runtimes.row('saef_sgd') == [
    '`grad_fn`',
    'no',
    'yes',
    'yes',
    'no',
  ]
  assert runtimes.row('distributed_muon') == ['–', 'yes', 'no', 'no', 'no']

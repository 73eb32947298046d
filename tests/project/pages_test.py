"""The code in README and on the pages of the documentation runs, and prints what they say."""

import contextlib
import doctest
import io
import pathlib
import re

import jax
import pytest

ROOT = pathlib.Path(__file__).parents[2]
# A block of code, and the block of text after it that shows what it prints.
BLOCKS = re.compile(
  r'^```python\n(.*?)^```\n(?:\n```text\n(.*?)^```\n)?',
  re.MULTILINE | re.DOTALL,
)
PAGES = [
  page
  for pattern in ('*.md', 'docs/*.md', 'experiments/**/*.md')
  for page in sorted(ROOT.glob(pattern))
  if BLOCKS.search(page.read_text())
]
LOSS = re.compile(r'(?<=loss )\d+\.\d+')


def name_of(page):
  return page.relative_to(ROOT).as_posix().removeprefix('docs/')


def code_of(page):
  return [code for code, _ in BLOCKS.findall(page.read_text())]


def with_expected_losses(printed, expected):
  """Signs flip with a machine's rounding, so a loss may be off by 0.01, and by a tenth at most."""
  shown = iter(LOSS.findall(expected))

  def replace(match):
    loss = next(shown, match[0])
    bound = min(0.0101, float(loss) / 10)
    return loss if abs(float(loss) - float(match[0])) < bound else match[0]

  return LOSS.sub(replace, printed)


def test_only_a_close_loss_counts_as_the_expected_one():
  printed = with_expected_losses(
    'loss 0.125, loss 0.33', 'loss 0.121, loss 0.30'
  )
  assert printed == 'loss 0.121, loss 0.33'
  assert with_expected_losses('loss 0.005', 'loss 0.000') == 'loss 0.005'


def test_pages_with_code_are_found():
  assert len(PAGES) > 1


@pytest.mark.sampled
@pytest.mark.parametrize('page', PAGES, ids=name_of)
def test_the_blocks_of_a_page_run_in_order(page):
  text = page.read_text()
  names = {}
  for code, expected in BLOCKS.findall(text):
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
      exec(compile(code, page.name, 'exec'), names)
    options = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    same = doctest.OutputChecker().check_output(
      expected, with_expected_losses(printed.getvalue(), expected), options
    )
    assert same, f'{code}\nprints\n{printed.getvalue()}\ninstead of\n{expected}'


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['README.md', 'docs/add_to_your_program.md'])
def test_the_first_program_compiles_its_step_once(name):
  steps = []

  def listener(event, seconds, fun_name='', **_):
    if event.endswith('jaxpr_to_mlir_module_duration') and 'step' in fun_name:
      steps.append(fun_name)

  code = code_of(ROOT / name)[0].replace('range(400)', 'range(3)')
  jax.monitoring.register_event_duration_secs_listener(listener)
  try:
    exec(code, {})
  finally:
    jax.monitoring.unregister_event_duration_listener(listener)
  assert len(steps) == 1

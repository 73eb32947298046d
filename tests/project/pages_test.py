"""The code in README and on the pages of the documentation runs, and prints what they say."""

import collections
import contextlib
import doctest
import io
import pathlib
import re
import traceback

import jax
import pytest

from jax_dsgd._internal import tags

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


@pytest.fixture
def lowered_steps():
  """Counts how often each line of a page lowers a step, which it then compiles."""
  counts = collections.Counter()

  def listener(event, seconds, fun_name='', **_):
    is_step = re.search(r'\((train_)?step', fun_name)
    # `audit` compiles the dense step too, which is another program.
    is_step = is_step and not tags.is_dense_trace.value
    if event.endswith('jaxpr_to_mlir_module_duration') and is_step:
      frames = [x for x in traceback.extract_stack() if '.md' in x.filename]
      counts[fun_name, *((x.filename, x.lineno) for x in frames)] += 1

  jax.monitoring.register_event_duration_secs_listener(listener)
  yield counts
  jax.monitoring.unregister_event_duration_listener(listener)


@pytest.mark.sampled
@pytest.mark.parametrize('page', PAGES, ids=name_of)
def test_the_blocks_of_a_page_run_in_order(page, lowered_steps):
  text = page.read_text()
  names = {}
  for i, (code, expected) in enumerate(BLOCKS.findall(text)):
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed):
      exec(compile(code, f'{page.name}, block {i}', 'exec'), names)
    options = doctest.ELLIPSIS | doctest.NORMALIZE_WHITESPACE
    same = doctest.OutputChecker().check_output(
      expected, with_expected_losses(printed.getvalue(), expected), options
    )
    assert same, f'{code}\nprints\n{printed.getvalue()}\ninstead of\n{expected}'
  assert lowered_steps or name_of(page) != 'README.md'
  assert not {line: n for line, n in lowered_steps.items() if n > 1}

"""With any published template, a record has transformers' text, and what it loses is named."""

import json
import pathlib
import subprocess

import pytest
from pyarrow import parquet

from jax_dsgd.trainer.data.text import documents, templates
from tests.trainer.data.text import samples

HERE = pathlib.Path(__file__).parent
TORCH = HERE.parents[3] / '.venv-torch' / 'bin' / 'python'


def turn(role, content, **fields):
  return {'role': role, 'content': content, **fields}


def call(name, number, **arguments):
  function = {'name': name, 'arguments': arguments}
  return {'type': 'function', 'id': f'call0000{number}', 'function': function}


def tool(name, **properties):
  parameters = {'type': 'object', 'properties': properties}
  function = {'name': name, 'description': 'Looks', 'parameters': parameters}
  return {'type': 'function', 'function': function}


def answered(number, name, result, **arguments):
  made = call(name, number, **arguments)
  return [
    turn('assistant', '', tool_calls=[made]),
    turn('tool', result, tool_call_id=made['id']),
  ]


PLAIN = [
  turn('system', 'Serve ferries.'),
  turn('user', 'Which pier?'),
  turn('assistant', 'The "north" one.\nHurry'),
  turn('user', 'And when?'),
  turn('assistant', 'At nine.'),
]
THOUGHTS = {2: 'Piers differ.', 4: 'Timetables vary.'}
TOOLS = [
  tool('tide', port={'type': 'string', 'description': 'Where'}),
  tool('fare', adults={'type': 'integer', 'description': 'Who'}),
]
CALLS = [
  PLAIN[1],
  *answered(1, 'tide', 'at 14:05', port='Oban'),
  *answered(2, 'fare', '18 pounds', adults=4711),
  PLAIN[4],
]


def thinking(write):
  return [
    x | write(x, THOUGHTS[i]) if i in THOUGHTS else x
    for i, x in enumerate(PLAIN)
  ]


def with_text_arguments(messages):
  def quoted(x):
    function = x['function'] | {
      'arguments': json.dumps(x['function']['arguments'])
    }
    return x | {'function': function}

  return [
    x | {'tool_calls': [*map(quoted, x['tool_calls'])], 'content': None}
    if 'tool_calls' in x
    else x
    for x in messages
  ]


NAMES = ('reasoning_content', 'reasoning', 'thinking')
# What transformers gets, by the name of the record
NORMAL = {
  'plain': (PLAIN, None),
  'tags': (
    thinking(lambda x, y: {'content': f'<think>{y}</think>{x["content"]}'}),
    None,
  ),
  'reasoning': (thinking(lambda x, y: dict.fromkeys(NAMES, y)), None),
  'calls': (CALLS, TOOLS),
}
ROLES = {'user': 'human', 'assistant': 'gpt'}
EMPTY = {
  'tool_calls': [],
  'name': None,
  'reasoning_content': '',
  'refusal': None,
}
# The same records as other tools write them
FORMS = {
  'plain': [
    {'messages': [x | EMPTY for x in PLAIN], 'tools': [], 'system': None},
    {
      'messages': [
        x | {'content': [{'type': 'text', 'text': x['content']}]} for x in PLAIN
      ]
    },
    {
      'system': PLAIN[0]['content'],
      'conversations': [
        {'from': ROLES[x['role']], 'value': x['content']} for x in PLAIN[1:]
      ],
    },
  ],
  'reasoning': [
    *({'messages': thinking(lambda x, y, k=k: {k: y})} for k in NAMES),
    {
      'messages': thinking(
        lambda x, y: {
          'content': [{'type': 'thinking', 'thinking': y}, x['content']]
        }
      )
    },
  ],
  'calls': [
    {'messages': with_text_arguments(CALLS), 'tools': json.dumps(TOOLS)},
    {'messages': json.dumps(CALLS), 'tools': [*map(json.dumps, TOOLS)]},
  ],
}


def chat_of(record, name='a.jsonl'):
  content = samples.table([record]) if 'parquet' in name else json.dumps(record)
  (document,) = documents.read([pathlib.Path(samples.write(name, content))], '')
  return document.prompt[:3]


def normal(name):
  messages, tools = NORMAL[name]
  return {'messages': messages, 'tools': tools}


@pytest.mark.parametrize('name', FORMS)
def test_every_tool_s_record_has_the_same_normal_form(name):
  messages, _, tools = chat_of(normal(name))
  found = [chat_of(x) for x in FORMS[name]] + [
    chat_of(normal(name), 'a.parquet')
  ]
  assert [(x, y) for x, _, y in found] == [(messages, tools)] * len(found)
  if name == 'calls':
    padded = parquet.read_table('a.parquet').to_pylist()[0]['messages'][1]
    assert padded['tool_calls'][0]['function']['arguments']['adults'] is None


def test_a_null_argument_that_is_no_padding_stays():
  messages = [PLAIN[1], *answered(1, 'tide', 'at 14:05', port=None)]
  assert chat_of({'messages': messages})[0] == messages


@pytest.mark.slow
@pytest.mark.skipif(
  not TORCH.exists(), reason='`make test-slow` installs transformers'
)
def test_published_templates_give_the_text_of_transformers_or_name_their_loss():
  quoted = with_text_arguments(CALLS)
  without_content = [x | {'content': x['content'] or None} for x in CALLS]
  with_content = [x | {'content': x['content'] or ''} for x in quoted]
  # Templates differ in the type of arguments and of an empty content that they expect.
  others = {
    f'calls{i}': (x, TOOLS)
    for i, x in enumerate([quoted, without_content, with_content])
  }
  done = subprocess.run(
    [TORCH, '-I', HERE / 'referee.py'],
    input=json.dumps(NORMAL | others),
    stdout=subprocess.PIPE,
    text=True,
    check=True,
  )
  published = json.loads(done.stdout)
  chats = {name: chat_of(normal(name)) for name in NORMAL}
  faults, rendered = [], 0
  for template, results in published.items():
    tokens = {'bos_token': '<s>', 'eos_token': '</s>'}
    renderer = templates.Renderer(
      {'chat_template': results['source'], **tokens}
    )
    for name, chat in chats.items():
      right = [x for key, x in results.items() if key.startswith(name) and x]
      try:
        found = renderer.rendered(*chat, 0)
      except ValueError as error:
        faults += [(template, name, error)] * bool(right)
        continue
      rendered += 1
      faults += [
        (template, name, x) for x in violations(renderer, chat, right, *found)
      ]
  assert not faults
  assert len(published) > 200 and rendered > 3 * len(published)


def _covered(spans):
  return {i for span in spans for i in range(*span)}


def violations(renderer, chat, right, text, spans, lost):
  """Yields what is wrong with a rendering, by the texts and generation blocks of transformers."""
  messages, _, tools = chat
  if text not in [x for x, _ in right]:
    yield 'another text'
    return
  targets = ''.join(text[start:stop] for start, stop in spans)
  shown = json.dumps(messages)
  words = {
    'system messages': ['ferries'],
    'user messages': ['pier?', 'when?'],
    'tool messages': ['14:05', 'pounds'],
    'assistant messages': ['Hurry', 'nine'],
    'reasoning': ['Piers', 'Timetables'],
    'tool calls': ['Oban', '4711'],
  }
  for kind, parts in words.items():
    parts = [x for x in parts if x in shown]
    if (kind in lost) != any(x not in text for x in parts):
      yield f'{kind}: the remark is {kind in lost}'
    is_target = kind in ('assistant messages', 'reasoning', 'tool calls')
    if any((x in targets) != is_target for x in parts if x in text):
      yield f'{kind}: wrong targets'
  if tools and ('tools' in lost) == ('Looks' in text):
    yield 'tools: wrong remark'
  if 'tool calls' in lost and '' in (text[x:y] for x, y in spans):
    yield 'an empty answer'
  # Templates disagree on whether the tag before reasoning is a target.
  blocks = 'Piers' not in shown and next(y for x, y in right if x == text)
  if blocks and not _covered(spans) <= _covered(blocks):
    yield 'outside the generation blocks'
  # One turn at a time, as a template that cannot be aligned has it
  aligned, templates._aligned = templates._aligned, lambda *_: None
  try:
    if renderer.rendered(*chat, 0)[1] != spans:
      yield 'other turns in one pass'
  finally:
    templates._aligned = aligned

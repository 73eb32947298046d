"""A chat has the ids of its template, and the assistant's turns as targets."""

import io
import itertools
import json

import pandas
import pytest

from jax_dsgd.trainer.data.text import chats, corpora, templates, tokenization
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import chat, write

RECORD = chat('a', 'B', 'B', 'C')
MESSAGES = RECORD['messages']
RENDERED = (
  '<s>user:a<end>\nassistant:[B<end>]\nuser:B<end>\nassistant:[C<end>]\n'
)
LAST = RENDERED.replace('[B<end>]', 'B<end>')


def marked(inputs, targets, tokenizer):
  """The text of a window, with its targets in brackets."""
  pairs = [
    (x, y >= 0) for x, y in zip(inputs, [-1, *targets], strict=False) if x
  ]
  return ''.join(
    ('[{}]' if is_target else '{}').format(
      tokenizer.decode(x for x, _ in group)
    )
    for is_target, group in itertools.groupby(pairs, lambda x: x[1])
  )


def read(name, content, template=samples.TEMPLATE, **options):
  corpus = corpora.text(
    path=write(name, content),
    test_path=write('test.txt', 'abc'),
    tokenizer=samples.chat_tokenizer('tokenizer', template),
    **options,
  )
  return marked(
    corpus.inputs[0], corpus.targets[0], corpus.tokenizer
  ), corpus.ends


SHAREGPT = [
  {
    'from': {'user': 'human', 'assistant': 'gpt'}[x['role']],
    'value': x['content'],
  }
  for x in MESSAGES
]
PAIR = {'prompt': MESSAGES[:3], 'completion': MESSAGES[3:]}
QUESTION = {'prompt': 'a', 'completion': json.dumps(MESSAGES[1:])}
FRAME = pandas.DataFrame({'id': [1], 'dialog': [MESSAGES]})
UNWEIGHTED = [MESSAGES[0], MESSAGES[1] | {'weight': 0}, *MESSAGES[2:]]


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name, content, expected',
  [
    ('a.jsonl', json.dumps(RECORD), RENDERED),
    ('upper.jsonl', json.dumps(RECORD).replace('assistant', 'Assistant', 1), RENDERED),
    ('prompt.jsonl', json.dumps(RECORD | {'prompt': 'a'}), RENDERED),
    ('a.json', json.dumps([{'conversations': SHAREGPT}]), RENDERED),
    ('a.csv', samples.csv_text([{'id': 1, 'messages': json.dumps(MESSAGES)}]), RENDERED),
    ('a.parquet', samples.table([{'messages': UNWEIGHTED}]), LAST),
    ('other.csv', samples.csv_text([{'id': 1, 'dialog': json.dumps(MESSAGES)}]), RENDERED),
    ('pandas.csv', FRAME.to_csv(), RENDERED),
    ('numpy.csv', pandas.read_parquet(io.BytesIO(FRAME.to_parquet())).to_csv(), RENDERED),
    ('other.parquet', FRAME.to_parquet(), RENDERED),
    ('text.jsonl', json.dumps({'text': json.dumps(RECORD)}), RENDERED),
    ('mixed.parquet', samples.table([{'text': None} | RECORD]), RENDERED),
    ('bare.json', json.dumps([MESSAGES]), RENDERED),
    ('null.jsonl', json.dumps(chat('a', None, 'B', 'C')), LAST.replace(':B', ':', 1)),
    ('pair.csv', samples.csv_text([{k: json.dumps(x) for k, x in PAIR.items()}]), LAST),
    ('question.csv', samples.csv_text([QUESTION]), RENDERED),
    ('answer.jsonl', json.dumps(PAIR | {'completion': 'C'}), LAST),
    ('pair.jsonl', json.dumps(PAIR), LAST),
  ],
  ids=lambda x: x[:12] if isinstance(x, str) else '',
)  # fmt: skip
def test_forms_of_chats(name, content, expected):
  assert read(name, content) == (expected, (257, 258))


@pytest.mark.parametrize(
  'body, expected',
  [
    (  # A space before the end token, and no end after the user
      "{% if m.role == 'user' %}<s>{{ m.content }}:{% else %} {{ m.content }} </s>{% endif %}",
      '<s>a: [B </s>]<s>B: [C </s>]',
    ),
    (  # Only the last turn has a header, so no chat is the beginning of a longer one.
      "{{ '#' if loop.last }}{{ m.content }}<end>{{ eos_token if loop.last }}",
      'a<end>[B<end>]B<end>#[C<end>]</s>',
    ),
    (
      '>{%- generation -%} {{ m.content }}<end> {%- endgeneration %}{% continue %}x',
      '>a<end>>[B<end>]>B<end>>[C<end>]',
    ),
    ("{{ m.role[0] }}={{ m.content + '\\n' }}", 'u=a\na=[B\n]u=B\na=[C\n]'),
  ],
)
def test_kinds_of_templates(body, expected, capsys):
  template = '{% for m in messages %}' + body + '{% endfor %}'
  assert read('a.jsonl', json.dumps(RECORD), template)[0] == expected
  assert ('no token to stop at' in capsys.readouterr().err) == (
    '<' not in expected
  )


def test_tools_are_a_prompt_and_their_calls_are_targets():
  template = (
    '{{ tools | tojson }}{% for m in messages %}|'
    '{{ m.tool_calls | tojson if m.tool_calls else m.content }}<end>{% endfor %}'
  )
  call = {'role': 'assistant', 'content': None, 'tool_calls': ['é<']}
  record = {
    'messages': [call, {'role': 'tool', 'content': 'c'}],
    'tools': ['f'],
  }
  assert (
    read('a.jsonl', json.dumps(record), template)[0]
    == '["f"]|[["é<"]<end>]|c<end>'
  )


@pytest.mark.parametrize(
  'template, messages, message',
  [
    (None, MESSAGES, 'line 1: messages need a tokenizer with a chat template'),
    ('{{ raise_exception("Roles must alternate") }}', MESSAGES, 'line 1: .*must alternate'),
    ('{% for', MESSAGES, 'TemplateSyntaxError'),
    ("{{ ''.__class__.__mro__ }}", MESSAGES, 'SecurityError'),
    ('{{ raise_exception.__globals__.json }}', MESSAGES, 'SecurityError'),
    ('{{ messages.pop() }}', MESSAGES, 'SecurityError'),
    ('{% set x = namespace() %}{% set x.__html__ = 1 %}', MESSAGES, 'SecurityError'),
    ("{% include 'a.jsonl' %}", MESSAGES, 'no loader'),
    ('{{ messages[0].content * 300000000 }}', MESSAGES, 'writes 300,000,000 characters'),
    ("{{ messages[0].content.ljust(2 ** 36) }}", MESSAGES, 'line 1: .* too much memory'),
    ('{% macro f() %}{{ f() }}{% endmacro %}{{ f() }}', MESSAGES, 'RecursionError'),
    (samples.TEMPLATE, MESSAGES[:1], "must have a target: .* role 'assistant'"),
    (samples.TEMPLATE, ['a'], "line 1: a message must have a role .*got 'a'"),
    (samples.TEMPLATE, [{'role': 'user', 'content': [{'type': 'image'}]}], 'content of text'),
  ],
)  # fmt: skip
def test_a_bad_chat_or_template_gets_one_line(template, messages, message):
  with pytest.raises(ValueError, match=message) as error:
    read('a.jsonl', json.dumps({'messages': messages}), template)
  assert '\n' not in str(error.value)


@pytest.mark.slow
@pytest.mark.parametrize(
  'template',
  [
    '{% for a in range(99999) %}{% for b in range(99999) %}{% endfor %}{% endfor %}',
    '{{ 9 ** (9 ** 8 + messages | length) > 0 }}',  # One operation
  ],
)
def test_a_template_that_does_not_end_is_stopped(template):
  with pytest.raises(ValueError, match='line 1: .* does not end within 10 s$'):
    read('a.jsonl', json.dumps(RECORD), template)


def test_what_a_template_drops_is_counted_and_a_dropped_call_is_no_target(
  capsys,
):
  call = {'role': 'assistant', 'tool_calls': [{'name': 'f', 'arguments': '{}'}]}
  thinking = MESSAGES[3] | {'reasoning_content': 'Hmm.'}
  record = {
    'messages': [MESSAGES[0], call, MESSAGES[2], thinking],
    'tools': [{'name': 'f'}],
  }
  text, _ = read(
    'a.jsonl', samples.json_lines([record, RECORD]), sequence_length=50
  )
  assert text == LAST.replace(':B', ':', 1)
  printed = capsys.readouterr().err
  for kind in ('tool calls', 'tools', 'reasoning'):
    assert f'the chat template drops {kind} in 1 of 2 records' in printed
  shown = text.replace('[', '⟦').replace(']', '⟧').replace('\n', '\\n')
  assert f'the first record, with its ⟦targets⟧: {shown}\n' in printed


@pytest.mark.parametrize('turns', [4, 400])
def test_the_renderings_of_a_chat_do_not_grow_with_its_turns(turns):
  renderer = templates.Renderer({'chat_template': samples.TEMPLATE})
  render, calls = renderer._render, []
  renderer._render = lambda *args, **options: (
    calls.append(1) or render(*args, **options)
  )
  text, spans, _ = renderer.rendered(
    chat(*map(str, range(turns)))['messages'], 0, None, 0
  )
  assert [int(text[slice(*x)]) for x in spans] == list(range(1, turns, 2))
  assert len(calls) == 3


def test_damaged_messages_are_not_trained_as_text_without_a_word(capsys):
  damaged = {'prompt': json.dumps(MESSAGES)[:-2], 'completion': 'C'}
  read('a.jsonl', json.dumps(damaged), sequence_length=256)
  assert 'line 1 looks like messages, but is read as' in capsys.readouterr().err
  with pytest.raises(
    ValueError, match='line 2: messages and tools must be lists'
  ):
    read('a.jsonl', samples.json_lines([QUESTION, damaged]))


def test_a_misspelled_role_is_reported(capsys):
  read('a.jsonl', json.dumps(RECORD).replace('assistant', 'asistant', 1))
  assert '1 chats have a role other than' in capsys.readouterr().err


def test_a_changed_template_is_encoded_again():
  read('a.jsonl', json.dumps(RECORD))
  assert (
    read('a.jsonl', json.dumps(RECORD), '#' + samples.TEMPLATE)[0]
    == '#' + RENDERED
  )


def test_named_templates_and_the_legacy_map_of_tokens_are_saved():
  named = [
    {'name': 'other', 'template': ''},
    {'name': 'default', 'template': samples.TEMPLATE},
  ]
  samples.chat_tokenizer('first', None, chat_template=named, bos_token=None)
  write('first/special_tokens_map.json', '{"bos_token": {"content": "<s>"}}')
  tokenization.load('first').save('second')
  tokenizer = tokenization.load('second')
  with chats.Encoder(tokenizer) as encoder:
    ((ids, _, _),) = encoder.encode([(chats.Chat(MESSAGES), 'the chat')])
  assert marked([max(x, ~x) for x in ids], ids[1:], tokenizer) == RENDERED

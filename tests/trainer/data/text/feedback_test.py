"""An answer that a file rejects is never a target."""

import pytest

from jax_dsgd.trainer.data.text import corpora
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import shown, write

FORMATS = {
  'a.jsonl': samples.json_lines,
  'a.csv': samples.csv_text,
  'a.parquet': samples.table,
}


def targets(name, records, **options):
  path = write(name, FORMATS[name](records))
  corpus = corpora.text(path=path, test_path=write('b.txt', 'abc'), **options)
  return ''.join(shown(corpus.targets))


def labeled(bad, good, key='label'):
  answers = [('X', bad), ('Y', good), ('Z', bad)]
  return [{'prompt': 'ab', 'completion': x, key: y} for x, y in answers]


@pytest.mark.parametrize('name', FORMATS)
@pytest.mark.parametrize('key', ['label', 'Label', 'kto_tag', 'is_correct'])
def test_answers_that_are_marked_false_are_skipped(name, key, capsys):
  records = labeled(False, True, key)
  assert {*'XYZ'} <= {*targets(name, records, version=3)}
  assert {*'XYZ'} & {*targets(name, records)} == {'Y'}


def test_the_summary_counts_them(capsys):
  targets('a.jsonl', labeled(False, True) * 7)
  assert '14 of 21 answers are marked false' in capsys.readouterr().err


@pytest.mark.parametrize('name', FORMATS)
@pytest.mark.parametrize('labels', [(0, 1), ('bad', 'good')])
def test_a_doubtful_label_is_refused(name, labels):
  with pytest.raises(ValueError, match='may reject the answer: write true or'):
    targets(name, labeled(*labels))


def test_the_label_of_a_text_and_a_topic_are_no_verdicts():
  assert 'X' in targets('a.jsonl', [{'text': 'aXb', 'label': False}])
  assert {*'XYZ'} <= {*targets('a.jsonl', labeled('math', 'code'))}


@pytest.mark.parametrize('name', FORMATS)
@pytest.mark.parametrize('prompt', ['prompt', 'text', 'question'])
def test_pairs_are_refused_until_the_accepted_column_is_named(name, prompt):
  records = [{prompt: 'ab', 'chosen': 'Y', 'rejected': 'X'}] * 2
  with pytest.raises(ValueError, match="preferences in the column 'rejected'"):
    targets(name, records)
  found = targets(name, records, column=(prompt, 'chosen'))
  assert {*'XY'} & {*found} == {'Y'}

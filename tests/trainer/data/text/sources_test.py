"""The test and validation files of a folder or pattern are not trained on."""

import pathlib

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.data import versions
from jax_dsgd.trainer.data.text import corpora, sources
from jax_dsgd.trainer.results import workdirs
from tests.trainer.data.text import samples
from tests.trainer.data.text.samples import write


def names(entries):
  files = (x for entry in entries for x in entry.files)
  return {str(x.relative_to(pathlib.Path.cwd() / 'd')) for x in files}


@pytest.mark.parametrize(
  'train, test, unread',
  [
    ('train.txt', 'test.txt', 'validation.txt'),
    ('train.txt notes.txt', 'Dev.txt', ''),
    ('00.jsonl.gz', 'test.jsonl.gz', 'val-00000-of-00002.jsonl.gz'),
    ('wiki_01.txt', 'wiki_test.txt', ''),
    ('wiki.train.raw more.raw', 'wiki.test.raw', 'wiki.valid.raw'),
    ('en/train-0-ab.parquet', 'en/test-0-cd.parquet en/test-1-ef.parquet', ''),
    ('train/blood.txt', 'test/train_ride.txt', 'val/a.txt'),
    ('squad_train.csv', 'mmlu_test.csv', ''),
    ('train.en', 'test.en', 'dev.en'),
    ('train.bin', 'test.bin', 'val.bin'),
    ('model.py train.py test.py eval.py test_x.py tests/a.py test/b.py', '', ''),
    ('train_test.py model_test.py', '', ''),
    ('index.md training.md testing.md dev/a.md', '', ''),
    ('a.txt latest.txt contest.txt value.txt', '', ''),
    ('training.txt', 'testing.txt', ''),
    ('test-0.txt test-1.txt', '', ''),
  ],
)  # fmt: skip
def test_splits_are_found_by_name(train, test, unread):
  for name in f'{train} {test} {unread}'.split():
    write(f'd/{name}', 'abc')
  found = sources.find('d/**/*.*', '')
  assert [names(x) for x in found[:2]] == [{*train.split()}, {*test.split()}]
  assert len(found[2]) == len(unread.split())


@pytest.mark.parametrize(
  'train, doubtful',
  [
    ('data.jsonl', 'test_data.jsonl'),
    ('part-0.jsonl part-1.jsonl', 'test/part-0.jsonl'),
    ('chat/a.jsonl math_training/train.jsonl', 'math_training/test.jsonl'),
    ('train/a.txt b.txt', 'train/blood_test.txt'),
    ('a.csv', 'myTestSet.csv'),
    ('a.txt', 'held-out.txt.gz'),
    ('a.parquet', 'evaluation/0.parquet'),
  ],
)
def test_the_user_decides_on_a_doubtful_file(train, doubtful):
  for name in *train.split(), doubtful:
    write(f'd/{name}', 'abc')
  path, own = 'd/**/*.*', f'd/{doubtful}'
  with pytest.raises(ValueError, match=f'{doubtful} in .* may be test data'):
    sources.find(path, '')
  held_out = sources.find(path, own)
  assert [names(x) for x in held_out[:2]] == [{*train.split()}, {doubtful}]
  trained = sources.find([path, own], '')[0]
  assert [names([x]) for x in trained] == [{*train.split()}, {doubtful}]
  with versions.reading(3):
    assert doubtful in names(sources.find(path, '')[0])


@pytest.fixture
def splits():
  for name in ('train', 'validation', 'test'):
    write(f'd/{name}.txt', name * 20)


@pytest.mark.usefixtures('splits')
def test_a_folder_is_tested_on_its_test_file_or_on_test_path():
  train, test, validation = (
    samples.ids_of(x * 20) for x in ('train', 'test', 'validation')
  )
  assert samples.parts(corpora.text(path='d')) == [train, test]
  tuned = corpora.text(path='d', test_path='d/validation.txt')
  assert samples.parts(tuned) == [train, validation]


@pytest.mark.usefixtures('splits')
def test_every_source_is_tested_beside_one_that_has_test_files():
  write('other.txt', 'abcdefghij' * 200)
  alone = [corpora.text(path=x, sequence_length=8) for x in ('other.txt', 'd')]
  both = corpora.text(path=['other.txt', 'd'], sequence_length=8)
  for part in ('inputs', 'test_inputs'):
    windows = [list(map(bytes, getattr(x, part)[:])) for x in (*alone, both)]
    assert windows[2] == windows[0] + windows[1]


@pytest.mark.slow
@pytest.mark.usefixtures('splits')
@pytest.mark.parametrize('version', [2, 3])
def test_a_stored_run_and_its_further_seeds_keep_their_text(version):
  write('d/holdout.txt', 'doubtful' * 20)
  config = trainer.load_config('methods:dense')
  config.update(workers=1, batch_size=2, sample_tokens=0)
  config.algorithm = {'name': 'allreduce_sgd', 'learning_rate': 0.1}
  config.model = {'name': 'gpt2', 'width': 8, 'depth': 1, 'heads': 1}
  data = {'path': 'd', 'tokenizer': 'characters', 'sequence_length': 8}
  config.dataset = {'name': 'text', **data}

  def fingerprint(workdir, steps):
    config.steps = steps
    assert trainer.run(config, workdir)['steps'] == steps
    return workdirs.corpus(workdir).fingerprint

  with pytest.MonkeyPatch.context() as patch:
    patch.setitem(corpora.text.__kwdefaults__, 'version', version)
    old = fingerprint('old/seed=0', 1)
  if version == 2:
    samples.as_saved_by(5, 'old/seed=0/corpus')
  for seed, steps in (0, 1), (0, 2), (0, 2), (1, 1), (1, 1):
    assert fingerprint(f'old/seed={seed}', steps) == old
  trainer.export('old/seed=0', 'out')
  pathlib.Path('d/holdout.txt').unlink()
  new = corpora.text(**data).fingerprint
  assert fingerprint('new', 1) == fingerprint('new', 1) == new != old

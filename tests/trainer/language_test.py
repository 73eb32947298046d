"""From a text file to a model folder, and from that folder to the next run."""

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.results import metrics, trackers

LINE = 'the quick brown fox jumps over a lazy dog.\n'
CALLS = []


class Recorder(trackers.Tracker):
  def start(self, workdir, config, step):
    CALLS.append((step, config['steps']))

  def log(self, step, metrics):
    CALLS.append((step, metrics['loss']))

  def close(self):
    CALLS.append('closed')


def config_of(path, **fields):
  defaults = {
    'dataset.path': str(path),
    'algorithm.mean': None,
    'algorithm.inner.learning_rate': 0.01,
    'model.width': 32,
    'batch_size': 8,
  }
  return trainer.load_config('finetune:smoke', defaults | fields)


@pytest.fixture
def text(tmp_path):
  (tmp_path / 'my.txt').write_text(LINE * 50)
  return tmp_path / 'my.txt'


@pytest.fixture(scope='module')
def run(tmp_path_factory):
  """A finished run whose text is gone."""
  folder = tmp_path_factory.mktemp('language')
  (folder / 'my.txt').write_text(LINE * 50)
  tracker = {'name': f'{__name__}:Recorder'}
  config = config_of(
    folder / 'my.txt',
    steps=150,
    log_every=75,
    peak_flops=1e9,
    profile=(3, 5),
    tracker=tracker,
  )
  trainer.run(config, folder / 'run')
  (folder / 'my.txt').unlink()
  return folder / 'run'


@pytest.mark.slow
def test_the_sample_recites_the_text(run):
  sample = (run / 'sample.txt').read_text()
  assert len(sample) == 40 and sample in LINE * 2


def test_metrics_reach_the_log_and_the_tracker(run):
  lines = metrics.read(str(run))
  assert CALLS == [(0, 150), *((x['step'], x['loss']) for x in lines), 'closed']
  last = lines[-1]
  assert 1 < last['perplexity'] < 1.3
  assert 0 < last['gradient_norm'] < 5
  # Six operations per token and weight, and those of causal attention.
  per_token = 6 * (2 * 12 * 32**2 + 257 * 32 + 2 * 32 * 16)
  assert last['mfu'] == pytest.approx(
    last['tokens_per_second'] * per_token / 1e9
  )
  assert len(list(run.glob('profile/**/*.xplane.pb'))) == 1


@pytest.mark.slow
def test_an_export_is_fine_tuned_with_lora_on_shards_and_exported_again(
  run, text, tmp_path
):
  before = metrics.read(str(run))[-1]['test_loss']
  sharded = {'runtime': 'mesh', 'shards': 2, 'model.lora_rank': 2}
  for i, fields in enumerate([sharded, {'sample_tokens': 0}]):
    trainer.export(run, tmp_path / f'model{i}')
    model = {'name': 'pretrained', 'source': str(tmp_path / f'model{i}')}
    config = config_of(text, model=model, **fields)
    run = tmp_path / f'run{i}'
    summary = trainer.run(config, run)
    assert summary['initial_test_loss'] == pytest.approx(before, rel=1e-4)
    assert summary['test_loss'] != pytest.approx(before, rel=1e-3)
    before = summary['test_loss']


@pytest.mark.slow
def test_resuming_with_fewer_workers_sees_the_same_data_and_no_other(
  text, tmp_path
):
  fields = {'sample_tokens': 0, 'workers': 4}
  whole = trainer.run(config_of(text, steps=8, **fields), tmp_path / 'whole')
  trainer.run(config_of(text, **fields), tmp_path / 'cut')
  fields['workers'] = 2
  cut = trainer.run(config_of(text, steps=8, **fields), tmp_path / 'cut')
  for name in ('loss', 'test_loss'):
    assert cut[name] == pytest.approx(whole[name], rel=1e-5)

  text.write_text(LINE.upper() * 50)
  with pytest.raises(
    trainer.ConfigError, match='must have the text and the tokenizer'
  ):
    trainer.run(config_of(text, steps=12, **fields), tmp_path / 'cut')
  assert metrics.read_config(str(tmp_path / 'cut'))['steps'] == 8


def test_each_worker_may_have_its_own_source(tmp_path):
  for letter in 'ab':
    (tmp_path / f'{letter}.txt').write_text(letter * 500)
  sources = [str(tmp_path / f'{letter}.txt') for letter in 'ab']
  built = build.experiment(
    config_of('', **{'dataset.path': sources, 'split.name': 'by_client'})
  )
  inputs, _ = built.stream.read(0, 3, built.workers.local).batch
  decode = built.task.data.tokenizer.decode
  assert [set(decode(x[..., 0].ravel().tolist())) for x in inputs] == [
    {'a'},
    {'b'},
  ]


def test_a_corpus_shorter_than_a_batch_writes_nothing(text, tmp_path):
  with pytest.raises(
    trainer.ConfigError, match='config.dataset: .*must fill a batch'
  ):
    trainer.run(config_of(text, batch_size=1000), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()

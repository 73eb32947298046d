"""A run on chats is the model that transformers and peft load, and its workdir defines it."""

import json
import pathlib
import shutil
from unittest import mock

import jax
import numpy as np
import pytest
from safetensors import numpy as safetensors

from experiments.benchmarks import chat
from jax_dsgd import trainer
from jax_dsgd._internal import paths
from jax_dsgd.trainer import models, training
from jax_dsgd.trainer.assembly import pins, tasks
from jax_dsgd.trainer.config import base
from jax_dsgd.trainer.data import hub, readers
from jax_dsgd.trainer.data.text import corpora
from jax_dsgd.trainer.results import inputs, workdirs
from tests.trainer import chat_runs
from tests.trainer.data.text import samples

TORCH = pathlib.Path(__file__).parents[2] / '.venv-torch' / 'bin' / 'python'
needs_torch = pytest.mark.skipif(
  not TORCH.exists(), reason='`make test-slow` installs peft'
)


def read_json(file):
  return json.loads(file.read_text())


@pytest.fixture(scope='module')
def run(tmp_path_factory):
  """A folder with a source and its finished run, and the run's config and summary."""
  folder = tmp_path_factory.mktemp('chat')
  source = chat_runs.source(folder / 'source', rope_theta=50.0)
  config = chat_runs.config(folder, source, **{'model.lora_alpha': 6})
  return folder, config, trainer.run(config, folder / 'run')


@pytest.mark.slow
def test_an_export_is_whole(run, bucket):
  folder, _, _ = run
  trainer.export(folder / 'run', folder / 'out')
  out = folder / 'out'
  assert (out / 'chat_template.jinja').read_text() == samples.TEMPLATE
  assert read_json(out / 'tokenizer_config.json')['model_max_length'] == 128
  assert read_json(out / 'generation_config.json') == {
    'eos_token_id': [258, 257],
    'max_length': 99,
  }
  adapter = read_json(out / 'adapter' / 'adapter_config.json')
  assert adapter['trainable_token_indices'] == {'model.embed_tokens': [258]}
  trainer.export(folder / 'run', f'{bucket}/out')
  assert len(paths.entries(f'{bucket}/out/adapter')) == 2


@needs_torch
@pytest.mark.slow
@pytest.mark.parametrize(
  ('family', 'tied'), [('llama', True), ('llama', False), ('gpt2', True)]
)
def test_transformers_and_peft_have_the_loss_of_the_run(family, tied, tmp_path):
  source = chat_runs.source(tmp_path / 'source', family, tied=tied)
  fields = {
    'steps': 150,
    'log_every': 150,
    'model.lora_alpha': 3,
    'sample_tokens': 9,
  }
  config = chat_runs.config(tmp_path, source, **fields)
  summary = trainer.run(config, tmp_path / 'run')
  trainer.export(tmp_path / 'run', tmp_path / 'out')
  judged = chat.judge(TORCH, tmp_path / 'out', tmp_path / 'test.jsonl')
  assert judged['loss'] == pytest.approx(summary['test_loss'], abs=1e-4)
  assert judged['adapter_loss'] == pytest.approx(summary['test_loss'], abs=1e-4)
  assert judged['answers'] == ['ok<end>'] * 4
  assert judged['model_max_length'] == 128
  ids = tasks.construct(config.to_dict(), 'dataset').test_inputs[:].ravel()
  assert np.maximum(ids, ~ids)[ids != 0].tolist() == [
    x for y in judged['ids'] for x in y
  ]


@pytest.mark.slow
@pytest.mark.parametrize('make', [models.gpt2, models.llama])
def test_with_a_document_mask_each_document_is_computed_alone(make, tmp_path):
  texts = ['one', 'the second', 'no. 3']
  lines = samples.json_lines({'text': x} for x in texts)
  options = {
    'path': samples.write(tmp_path / 'a.jsonl', lines * 9),
    'sequence_length': 21,
  }
  corpus = corpora.text(**options, document_mask=True)
  masked, plain = (
    make(x, width=8, heads=2) for x in (corpus, corpora.text(**options))
  )
  rng = np.random.default_rng(0)
  shapes = jax.eval_shape(plain.init, jax.random.key(0))
  params = jax.tree.map(lambda x: rng.normal(size=x.shape).astype('f4'), shapes)
  ids = [samples.ids_of(x) for x in texts]
  alone = np.array([x + [0] * (21 - len(x)) for x in ids])
  for name in ('apply', 'max_attention_logits'):
    rows = jax.jit(getattr(plain, name))(params, alone)
    expected = np.concatenate(
      [np.asarray(x)[: len(y)] for x, y in zip(rows, ids, strict=True)]
    )
    found = jax.jit(getattr(masked, name))(params, corpus.inputs[:1])[0]
    np.testing.assert_allclose(found, expected, atol=2e-4)
  assert samples.shown(corpus.targets[:1]) == ['ne$-he second$-o. 3$-']


@pytest.mark.slow
@pytest.mark.parametrize(
  'fields',
  [
    {'runtime': 'mesh', 'shards': 2, 'batch_size': 4, 'model.remat': True},
    {
      'pipelines': {
        'machines': ((0, 1),),
        'layers': ((1, 1),),
        'micro_batches': (2,),
      }
    },
  ],
  ids=['shards', 'pipelines'],
)
def test_other_layouts_train_the_same_model(run, fields, tmp_path):
  source = str(run[0] / 'source')
  common = {'batch_size': 4, 'log_attention_logit': True}
  expected, found = (
    trainer.run(
      chat_runs.config(tmp_path, source, **common | x), tmp_path / str(i)
    )
    for i, x in enumerate([{}, fields])
  )
  for name in ('loss', 'test_loss', 'max_attention_logit'):
    assert found[name] == pytest.approx(expected[name], rel=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize('method', base.CALLS)
def test_each_method_trains_the_adapters_as_dense_training_does(
  tmp_path, method
):
  source = chat_runs.source(tmp_path / 'source')
  start, dense, own = (
    trainer.run(
      chat_runs.config(tmp_path, source, variant, steps=steps, log_every=8),
      tmp_path / f'{variant}_{steps}',
    )['test_loss']
    for variant, steps in [('chat', 1), ('chat', 16), (f'chat_{method}', 16)]
  )
  assert start - own > (start - dense) / 2 > 0


@pytest.mark.slow
def test_a_run_does_not_depend_on_its_source_again(tmp_path, caplog):
  source = chat_runs.source(tmp_path / 'source', rope_theta=50.0)
  config = chat_runs.config(tmp_path, source, steps=6)
  whole = trainer.run(config, tmp_path / 'whole')
  for config.steps in (2, 4):
    trainer.run(config, tmp_path / 'cut')
    chat_runs.source(source, rope_theta=5000.0)
  assert f'the config of {source} has changed' in caplog.text
  shutil.rmtree(source)
  config.steps = 6
  assert (
    trainer.run(config, tmp_path / 'cut')['test_loss'] == whole['test_loss']
  )
  trainer.export(tmp_path / 'cut', tmp_path / 'out')
  assert read_json(tmp_path / 'out' / 'config.json')['rope_theta'] == 50


@pytest.mark.slow
def test_a_workdir_of_an_earlier_release_resumes_as_it_began(tmp_path, caplog):
  """It has no record of inputs, no trained rows, and tokens that are now corrected."""
  source = chat_runs.source(tmp_path / 'source')
  lines = samples.json_lines([{'text': '<s>a rendered text<end>'}] * 40)
  tokenizer = samples.chat_tokenizer(tmp_path / 'tokenizer', eos_token='<end>')
  fields = {
    'dataset.path': samples.write(f'{tmp_path}/a.jsonl', lines),
    'dataset.tokenizer': tokenizer,
  }
  run = tmp_path / 'run'
  trainer.run(
    chat_runs.config(tmp_path, source, **fields, **{'model.lora_tokens': ()}),
    run,
  )
  (run / inputs.FILE).unlink()
  samples.as_saved_by(1, run / 'corpus')
  stored, corpus = (
    read_json(run / 'config.json'),
    read_json(run / 'corpus/corpus.json'),
  )
  del stored['model']['lora_tokens']
  (run / 'config.json').write_text(json.dumps(stored))
  (run / 'corpus/corpus.json').write_text(
    json.dumps(corpus | {'fingerprint': 'old'})
  )
  for steps in (3, 4):
    trainer.export(run, tmp_path / f'out{steps}')
    trainer.run(chat_runs.config(tmp_path, source, steps=steps, **fields), run)
  assert 'made wrong tokens' in caplog.text
  assert 'lora_rows' not in trainer.load_params(run)['embed']


def test_a_workdir_of_0_3_0_resumes_on_corrected_chats_and_a_newer_one_does_not(
  tmp_path, caplog
):
  def corpus(**record):
    path = samples.write(
      f'{tmp_path}/a.jsonl', samples.json_lines([record] * 9)
    )
    tokenizer = samples.chat_tokenizer(tmp_path / 'tokenizer')
    return corpora.text(path=path, tokenizer=tokenizer, sequence_length=32)

  # That release left out the column `system`.
  workdir = workdirs.Workdir(tmp_path / 'run', {})
  corpus(**chat_runs.CHATS[0]).save(tmp_path / 'run/corpus')
  corrected = corpus(**chat_runs.CHATS[0], system='!')
  with pytest.raises(trainer.ConfigError, match='must have the text'):
    workdir.require_same_text(corrected)
  samples.as_saved_by(2, tmp_path / 'run/corpus')
  workdir.require_same_text(corrected)
  assert 'made wrong tokens' in caplog.text
  with pytest.raises(trainer.ConfigError, match='must have the text'):
    workdir.require_same_text(corpus(**chat_runs.CHATS[2]))


@pytest.mark.parametrize('row', ['trained', 'twin', 'mean', 'zero'])
def test_lora_trains_the_row_of_the_source_s_own_end_if_it_is_untrained(
  row, tmp_path
):
  source = pathlib.Path(chat_runs.source(tmp_path / 'source'))
  (source / 'generation_config.json').write_text('{"eos_token_id": [257, 258]}')
  stored = safetensors.load_file(source / 'model.safetensors')
  table = stored['model.embed_tokens.weight']
  rows = {'twin': table[5] + 1e-3, 'mean': table.mean(0), 'zero': 0}
  table[258] = rows.get(row, table[258])
  safetensors.save_file(stored, source / 'model.safetensors')
  settings = chat_runs.config(tmp_path, str(source)).to_dict()
  settings = pins.pinned(settings, workdirs.Workdir(tmp_path / 'run', settings))
  definition = tasks.task(settings, clients=2).model.definition
  assert definition.get('lora_tokens') == (None if row == 'trained' else [258])


@pytest.mark.slow
def test_a_run_from_the_hub_resumes_offline_in_another_folder(
  tmp_path, monkeypatch
):
  source = pathlib.Path(chat_runs.source(tmp_path / ('a' * 40)))

  def served(name, file, revision=''):
    return source / file if (source / file).exists() else None

  monkeypatch.setattr(hub, 'file', served)
  config = chat_runs.config(tmp_path, 'somebody/model', steps=4)
  whole = trainer.run(config, tmp_path / 'whole')
  config.steps = 2
  trainer.run(config, tmp_path / 'cut')
  monkeypatch.setattr(hub, 'file', mock.Mock(side_effect=ConnectionError))
  config.steps = 4
  moved = (tmp_path / 'cut').rename(tmp_path / 'moved')
  assert trainer.run(config, moved)['test_loss'] == whole['test_loss']


def test_a_dry_run_shows_the_first_record_and_writes_no_workdir(
  run, tmp_path, capsys
):
  config = chat_runs.config(tmp_path, str(run[0] / 'source'))
  for show in (training.dry_run, training.show_text):
    readers.print_once.cache_clear()
    show(config, str(tmp_path / 'run'))
    assert 'user:0?<end>\\nassistant:⟦ok<end>⟧' in capsys.readouterr().err
  assert not (tmp_path / 'run').exists()


def task_from(weights, folder, **fields):
  """Builds the task of a new run from initial weights, and checks them."""
  config = chat_runs.config(folder, '', initial_weights=str(weights), **fields)
  workdir = workdirs.Workdir(folder / 'new', config.to_dict())
  settings = pins.pinned(config.to_dict(), workdir)
  task = tasks.task(settings, clients=2)
  task.weights()
  return task, workdir.inputs


@pytest.mark.slow
def test_initial_weights_bring_their_function_and_their_tokenizer(
  run, tmp_path, caplog
):
  folder, config, _ = run
  scratch = {'name': 'llama', 'width': 16, 'lora_rank': 2}
  task, record = task_from(folder / 'run', tmp_path, model=scratch)
  trained = tasks.task(config.to_dict(), clients=2)
  assert task.model.definition == trained.model.definition
  assert task.data.fingerprint == trained.data.fingerprint
  assert 'adapts_source' not in record
  assert task_from(folder / 'run', tmp_path, model=config.to_dict()['model'])[
    1
  ]['adapts_source']

  other = {
    'dataset': {'name': 'text', 'tokenizer': 'characters', 'vocabulary': 259}
  }
  for fields, message in [
    ({'model': scratch | {'rope_theta': 7.0}}, 'trained with rope_theta=50.0'),
    ({'model': scratch | {'lora_alpha': 2}}, 'trained with lora_alpha=6'),
    (
      {'model': scratch | {'lora_tokens': 'a'}},
      'trained with lora_tokens=[258]',
    ),
    ({'model': scratch, **other}, 'another tokenizer, in which the id 0'),
  ]:
    assert message not in caplog.text
    task_from(folder / 'run', tmp_path, **fields)
    assert message in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
  'model', [{'name': 'transformer'}, {'name': 'llama', 'qk_norm': True}]
)
def test_a_plain_export_brings_its_heads(model, tmp_path, caplog):
  model = {**model, 'width': 8, 'depth': 1}
  dataset = {'name': 'text', 'sequence_length': 8}
  config = chat_runs.config(
    tmp_path, '', model=model | {'heads': 1}, dataset=dataset, no_decay=None
  )
  summary = trainer.run(config, tmp_path / 'run')
  trainer.export(tmp_path / 'run', tmp_path / 'out')
  config.initial_weights = str(tmp_path / 'out')
  config.model = model
  again = trainer.run(config, tmp_path / 'again')
  assert again['initial_test_loss'] == pytest.approx(summary['test_loss'])
  config.model = model | {'heads': 2}
  assert 'trained with heads=1' not in caplog.text
  if model.get('qk_norm'):  # The scales of its norms have the width of a head.
    with pytest.raises(trainer.ConfigError, match='must be stored with shape'):
      trainer.run(config, tmp_path / 'other')
  else:
    other = trainer.run(config, tmp_path / 'other')
    assert other['initial_test_loss'] != again['initial_test_loss']
  assert 'trained with heads=1' in caplog.text


def test_a_tokenizer_that_does_not_fit_the_source_is_reported(run, caplog):
  settings = run[1].to_dict()
  for tokenizer, fits in (('bytes', True), ('characters', False)):
    tasks.task(
      settings
      | {
        'dataset': {
          'name': 'text',
          'tokenizer': tokenizer,
          'sequence_length': 8,
        }
      },
      clients=2,
    )
    assert ('does not fit' in caplog.text) != fits


def test_a_finished_run_notices_another_text(run, tmp_path, caplog):
  folder, config, summary = run
  file = folder / 'train.jsonl'
  assert trainer.run(config, folder / 'run') == summary
  file.rename(tmp_path / 'kept')
  try:
    assert trainer.run(config, folder / 'run') == summary
    assert 'cannot compare the text' in caplog.text
    file.write_text(samples.json_lines(chat_runs.CHATS[1:]))
    with pytest.raises(trainer.ConfigError, match='must have the text'):
      trainer.run(config, folder / 'run')
  finally:
    (tmp_path / 'kept').replace(file)


def test_every_start_notices_another_table(tmp_path):
  table = tmp_path / 'a.csv'
  rows = ''.join(f'{i / 7},{i % 2}\n' for i in range(40))
  table.write_text(rows)
  dataset = {'name': 'arrays', 'path': str(table)}
  fields = {
    'dataset': dataset,
    'model': {'name': 'linear'},
    'workers': 1,
    'batch_size': 4,
  }
  config = trainer.load_config(
    'digits:allreduce', {**fields, 'split': {'name': 'iid'}, 'steps': 2}
  )
  config.algorithm = {'name': 'allreduce_sgd', 'learning_rate': 0.1}
  trainer.run(config, tmp_path / 'run')
  table.write_text(rows + '9.5,1\n')
  for config.steps in (2, 4):
    with pytest.raises(
      trainer.ConfigError, match='dataset.path must have the content'
    ):
      trainer.run(config, tmp_path / 'run')


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'model.revision': 'v1'}, 'has no revision'),
    ({'model.lora_tokens': '<none>'}, 'lora_tokens must be tokens of the tokenizer'),
    ({'model.lora_rank': 0, 'model.lora_tokens': 5}, 'with lora_tokens, lora_rank'),
    ({'dataset.tokenizer': 'bytes'}, 'need a tokenizer with a chat template'),
    ({'model': {'name': 'transformer'}, 'dataset.tokenizer': 'SOURCE'}, 'document_mask must'),
  ],
)  # fmt: skip
def test_bad_input_writes_nothing(run, fields, message, tmp_path):
  source = str(run[0] / 'source')
  fields = {key: source if x == 'SOURCE' else x for key, x in fields.items()}
  with pytest.raises(trainer.ConfigError, match=message):
    trainer.run(chat_runs.config(tmp_path, source, **fields), tmp_path / 'run')
  assert not (tmp_path / 'run').exists()

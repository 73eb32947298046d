"""`--record` writes the tables of the docs, and nothing else overwrites them."""

import contextlib
import sys
import types

import jax
import numpy as np
import pytest
from absl import flags

from experiments import records
from experiments.benchmarks import (
  corpus,
  figures,
  offload,
  parity,
  predictions,
  pretraining,
  quality,
  reporting,
  stragglers,
)
from jax_dsgd import actors, trainer


@pytest.fixture
def set_flags(monkeypatch):
  def replace(module, **values):
    parsed = types.SimpleNamespace(FLAGS=types.SimpleNamespace(**values))
    monkeypatch.setattr(module, 'flags', parsed)

  return replace


@pytest.fixture
def run(monkeypatch, tmp_path):
  """Runs the command line of a benchmark with the flags `size` and `figure`."""
  values = flags.FlagValues()
  monkeypatch.setattr(records, 'FOLDER', tmp_path)
  monkeypatch.setattr(flags, 'FLAGS', values)
  for name in ('size', 'figure'):
    flags.DEFINE_string(name, '1', '', values, module_name=sys.argv[0])
  row = {'Run': 'a', reporting.Detail('Time', 'ms'): 2}
  table = reporting.Table('toy', 'toy', [row])
  main = reporting.recordable(lambda _: table.show(), free=['figure'])
  return lambda *words: main(values(['toy', *words]))


def test_details_are_printed_and_stored_beside_the_table(run, capsys):
  run('--record', '--figure=2')
  assert capsys.readouterr().out.split()[-2:] == ['a', '2']
  record = records.read('toy', records.FOLDER)
  assert (record.rows, record.data) == ([['a']], {'Time ms': [2]})


def test_other_runs_write_nothing(run, tmp_path):
  run()
  with pytest.raises(SystemExit, match='--record needs the default of --size$'):
    run('--record', '--size=2')
  assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_one_command_draws_the_figure(tmp_path):
  figures.main([f'--folder={tmp_path}'])
  assert {x.stem for x in tmp_path.iterdir()} == {'stragglers'}


def test_predictions(recorded, set_flags, monkeypatch):
  def on_hosts(rate):
    times = {'rate': rate, 'predicted': 0.01, 'measured': 0.02}
    return [times | {'nbytes': x} for x in predictions.SIZES]

  monkeypatch.setattr(predictions, 'measure_on_hosts', on_hosts)
  set_flags(predictions, process=None, figure=records.FOLDER / 'a.svg')
  predictions.main([''])
  assert recorded('predictions').rows[0] == [100, 100, 10, 20, '2.00']


def test_quality(recorded, monkeypatch):
  trees = {'gradient': 1, 'pseudo-gradient': 2}
  monkeypatch.setattr(quality, 'samples', lambda: trees)
  monkeypatch.setattr(quality, 'squared_error', lambda x, _, tile: x + tile)
  quality.main([''])
  assert recorded('quality').rows[0][1:] == [1, 257, 2, 258]


@pytest.mark.slow
def test_corpus(recorded, set_flags, monkeypatch):
  def in_process(*_):
    return corpus.futures.ThreadPoolExecutor(1)

  monkeypatch.setenv('JAX_DSGD_CACHE', '')  # Restored after the test
  monkeypatch.setattr(corpus.futures, 'ProcessPoolExecutor', in_process)
  monkeypatch.setattr(corpus, 'STEPS', 10)
  load = corpus.tokenization.load
  monkeypatch.setattr(corpus.tokenization, 'load', lambda *_: load('bytes'))
  set_flags(corpus, megabytes=[1], tokenizer='openai-community/gpt2')
  corpus.main([''])
  assert [x[:2] for x in recorded('corpus').rows] == [[1, 'cold'], [1, 'warm']]


@pytest.mark.slow
def test_parity_records_a_missed_goal(recorded, monkeypatch):
  monkeypatch.setattr(parity, 'SOURCES', ())
  monkeypatch.setattr(
    parity, 'trained', lambda model, *_: parity.initial(model)
  )
  monkeypatch.setattr(parity, 'reference', lambda *_: (np.array(100.0), 0.0))
  monkeypatch.setattr(parity.jax.config, 'update', lambda *_: None)
  with pytest.raises(SystemExit, match='A goal is missed'):
    parity.main([''])
  assert all(row[2] > 99 for row in recorded('parity').rows)


@pytest.mark.slow
def test_offload(recorded, monkeypatch):
  model = {'name': 'gpt2', 'width': 8, 'depth': 1, 'heads': 1}
  fields = {'model': model, 'dataset.sequence_length': 8}
  monkeypatch.setattr(offload, 'FIELDS', fields)
  monkeypatch.setattr(offload.pods, 'devices', lambda *_: jax.devices()[:2])
  offload.main([''])
  adamw, diloco, _ = (row[1] for row in recorded('offload').rows)
  assert diloco == pytest.approx(5 / 3 * adamw, rel=0.1)


@pytest.mark.slow
def test_pretraining(recorded, monkeypatch):
  fields = {'runtime': 'mesh', 'workers': 2}
  config = trainer.load_config('finetune:smoke', fields)
  monkeypatch.setattr(pretraining, 'VARIANTS', ['smoke'])
  monkeypatch.setattr(pretraining.trainer, 'load_config', lambda _: config)
  monkeypatch.setattr(pretraining.pods, 'devices', lambda *_: jax.devices()[:2])
  pretraining.main([''])
  ((_, held, _, _, share, _),) = recorded('pretraining').rows
  assert 0 < held < 1e-3
  assert share is None
  assert recorded('billion-pod').rows[0][:2] == ['pod', held]


@pytest.mark.slow
def test_stragglers(recorded, set_flags, monkeypatch):
  """Short runs on emulated actors, of which none is killed."""
  train = actors.train
  systems = stragglers._systems

  def short(job, policy=None, *, steps, records=None, **options):
    if records and 'cluster' not in options:  # The part `driver` counts here.
      records.should_stop()
    return train(job, policy, steps=min(steps, 10), **options)

  def few():
    return dict.fromkeys(
      ['Prague', 'synchronous', 'ASP', 'SSP'], systems()['SSP']
    )

  set_flags(stragglers, part=stragglers._PARTS, seconds=0.25, figure=None)
  monkeypatch.setattr(stragglers, '_systems', few)
  monkeypatch.setattr(stragglers, '_seconds_to_target', lambda *_: 2.0)
  monkeypatch.setattr(stragglers.command, 'log_from', lambda _: None)
  monkeypatch.setattr(actors, 'train', short)
  monkeypatch.setattr(
    actors, 'Ray', lambda: contextlib.nullcontext(actors.Emulated())
  )
  stragglers.main([''])
  for part in stragglers._PARTS:
    recorded(f'ray_{part}')
  assert recorded('ray_throughput').cell('SSP', 'Exact replay') == 'yes'
  assert recorded('ray_subnets').rows == [
    [0.25, pytest.approx(0.90, abs=0.01)],
    [0.5, pytest.approx(0.95, abs=0.01)],
  ]

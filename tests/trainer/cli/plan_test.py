"""The command that plans who trains a config."""

import pathlib
import re
import shlex
import socket
import subprocess
import sys

import numpy as np
import pytest

from jax_dsgd.trainer import training
from jax_dsgd.trainer.cli import command, plan
from jax_dsgd.trainer.config import errors, loading
from tests.trainer import same_runs, tiny

DIGITS = command.Choice(
  'configs/digits.py', 'allreduce', {'model.hidden': (16,)}
)


def cluster(tmp_path, slow=0.5, memory='1e9', fast='constant'):
  path = tmp_path / 'cluster.yaml'
  path.write_text(
    'workers:\n'
    f'- {{count: 4, law: {{{fast}: {{seconds: 0.1}}}}, memory: {memory}}}\n'
    f'- {{count: 4, law: {{constant: {{seconds: {slow}}}}}, memory: {memory}}}\n'
    'links: {latency: 0.001, bandwidth: 1e9}\n'
  )
  return str(path)


def rows(text):
  """The seconds of the three plans."""
  return re.findall(r'(?:shares|pipelines) +(\S+)', text)[:3]


def test_slow_machines_are_left_out(tmp_path, capsys):
  output = tmp_path / 'plan.png'
  found = plan.run(DIGITS, cluster(tmp_path, slow=10), str(output))
  machines = [pipeline.stages[0].machines for pipeline in found.pipelines]
  assert machines == [(0,), (1,), (2,), (3,)]
  # Twice the share of the batch, and 6 messages of a quarter of 1,210 float32.
  assert found.seconds == pytest.approx(0.2 + 6 * (0.001 + 1210 / 1e9))
  assert output.stat().st_size > 0
  text = capsys.readouterr().out
  assert rows(text) == ['10', '0.206', '0.206']
  last = text.splitlines()[-1]
  assert '--config.workers=4' in last


def commands(text):
  """The words of each printed command."""
  return [shlex.split(x) for x in text.splitlines() if x.startswith('jax-dsgd')]


def train(words):
  """Runs a printed command in this process, whose eight devices suffice."""
  rest, overrides = command.take_overrides(words)
  given = dict(word[2:].split('=', 1) for word in rest[2:])
  assert rest[:2] == ['jax-dsgd', 'train']
  assert given.keys() == {'config', 'workdir', 'jax_num_cpu_devices'}
  config = loading.load_config(given['config'], overrides)
  return training.run(config, given['workdir'])


def test_the_command_of_pipelines_drops_accumulation(tmp_path, capsys):
  choice = DIGITS._replace(overrides=DIGITS.overrides | {'accumulation': 2})
  plan.run(choice, cluster(tmp_path), str(tmp_path / 'plan.png'))
  pipelines, equal = commands(capsys.readouterr().out)
  assert '--config.accumulation=1' in pipelines
  assert '--config.accumulation=2' not in pipelines
  assert '--config.accumulation=2' in equal


def test_uneven_shares_are_faster(tmp_path, capsys):
  found = plan.run(DIGITS, cluster(tmp_path), str(tmp_path / 'plan.png'))
  assert [x.micro_batches for x in found.pipelines] == [7] * 4 + [1] * 4
  text = capsys.readouterr().out
  assert rows(text) == ['0.514', '0.206', '0.189']
  pipelines, equal = commands(text)
  assert (
    '--config.pipelines.micro_batches=(7, 7, 7, 7, 1, 1, 1, 1)' in pipelines
  )
  assert '--config.workers=4' in equal


def test_a_method_that_pipelines_cannot_run_takes_equal_shares(
  tmp_path, capsys
):
  choice = DIGITS._replace(variant='topk')
  plan.run(choice, cluster(tmp_path), str(tmp_path / 'plan.png'))
  text = capsys.readouterr().out
  assert 'No pipelines: config.algorithm must be allreduce_sgd' in text
  assert len(commands(text)) == 1


@pytest.mark.slow
def test_no_command_is_printed_for_an_optimizer_that_couples_blocks(
  tmp_path, capsys
):
  choice = language(
    'gpt2', **{'algorithm.inner': {'name': 'lars', 'learning_rate': 0.1}}
  )
  plan.run(choice, cluster(tmp_path), str(tmp_path / 'plan.png'))
  text = capsys.readouterr().out
  assert re.search('No pipelines: .* each layer without the others', text)
  assert 'config.pipelines' not in text


def language(family, **overrides):
  model = {'name': family, 'width': 8, 'depth': 4, 'heads': 2, 'dropout': 0.1}
  fields = {
    'model': model,
    'dataset': {'name': 'shakespeare', 'sequence_length': 8, 'roles': 4},
    'algorithm': {'name': 'data_parallel', 'inner': tiny.ADAMW},
    'batch_size': 4,
    'eval_batches': 2,
    'log_every': 1,
  }
  return command.Choice('finetune', 'smoke', fields | overrides)


def test_a_model_that_fits_into_no_machine_is_cut(tmp_path, capsys):
  path = cluster(tmp_path, memory='4e4')
  found = plan.run(language('gpt2'), path, str(tmp_path / 'plan.png'))
  text = capsys.readouterr().out
  assert rows(text)[:2] == ['impossible', 'impossible']
  assert len(commands(text)) == 1
  # A block has 872 parameters, and the tied embedding 8 per token.
  _, step = plan.read(language('gpt2'), path)
  assert step.parts.block_bytes == 4 * 872
  assert step.parts.layers.shared_bytes == 4 * 8 * 79
  for pipeline in found.pipelines:
    assert all(step.memory(x.layers) <= 4e4 for x in pipeline.stages)


@pytest.mark.slow
def test_the_printed_recovery_trains_as_an_uninterrupted_run(
  tmp_path, capsys, monkeypatch
):
  """Llama with dropout loses the machine of its first stage."""
  monkeypatch.chdir(tmp_path)
  path = cluster(tmp_path, memory='8e4')
  choice = language('llama')
  found = plan.run(choice, path, 'plan.png')
  (words,) = commands(capsys.readouterr().out)
  train([*words, '--workdir=whole'])
  train([*words, '--config.steps=2'])

  (lost,) = found.pipelines[0].stages[0].machines
  capsys.readouterr()
  recovery = plan.recover(choice, path, 'plan.png', lost=[lost])
  text = capsys.readouterr().out
  assert lost not in np.flatnonzero(recovery.plan.weights.any(axis=1))
  train(*commands(text))
  loads = re.findall('machine . loads .*', text)
  assert loads and loads == re.findall(
    'recovery: (.*)', capsys.readouterr().out
  )
  same_runs.assert_same_run('runs/pipelines', 'whole')

  # A second loss starts from the pipelines of the workdir.
  (second,) = recovery.plan.pipelines[0].stages[0].machines
  plan.recover(choice, path, 'plan.png', lost=[second])
  (words,) = commands(capsys.readouterr().out)
  assert f'--config.pipelines.lost={tuple(sorted((lost, second)))}' in words


@pytest.mark.slow
@pytest.mark.multihost
def test_the_printed_commands_run_in_a_shell(tmp_path, monkeypatch):
  """Pipelines, their recovery, equal shares and a sharding train the same model."""
  monkeypatch.chdir(tmp_path)
  with socket.socket() as free:
    free.bind(('127.0.0.1', 0))
    address = f'127.0.0.1:{free.getsockname()[1]}'
  monkeypatch.setenv('JAX_COORDINATOR_BIND_ADDRESS', address)
  monkeypatch.setenv('PYTHONPATH', str(pathlib.Path(__file__).parents[3]))
  pathlib.Path('two.yaml').write_text(
    'workers:\n- {count: 2, law: {constant: {seconds: 1}}}\n'
  )

  def shell(*lines):
    program = f'{shlex.quote(sys.executable)} -m jax_dsgd.trainer'
    children = [
      subprocess.Popen(
        line.replace('jax-dsgd', program, 1),
        shell=True,
        stdout=subprocess.PIPE,
        text=True,
      )
      for line in lines
    ]
    texts = [child.communicate(timeout=300)[0] for child in children]
    assert not any(child.returncode for child in children), texts
    return re.findall('^jax-dsgd .*', texts[0], re.MULTILINE)

  asked = (
    'jax-dsgd plan --cluster=two.yaml --config=digits:allreduce --config.workers=2 '
    '--config.steps=4 --config.log_every=2 --config.algorithm.learning_rate=0.1 '
    "\"--config.feed={'name': 'global_order'}\" \"--config.split={'name': 'iid'}\""
  )
  pipelines, equal = shell(asked)
  shell(f'{pipelines} --config.steps=2')
  shell(*shell(f'{asked} --lost=0'))

  def on_both(line):
    line = line.replace('HOST:PORT', address)
    shell(*(line.replace('--process=I', f'--process={i}') for i in range(2)))

  on_both(equal)
  same_runs.assert_same_run('runs/pipelines', 'runs/plan')
  on_both(*shell(f'{asked} --config.shards=2'))
  same_runs.assert_same_run('runs/sharded', 'runs/plan')


def test_a_sharding_is_planned_for_the_memory_of_the_machines(tmp_path, capsys):
  fields = {'model.hidden': (512,), 'shards': 4, 'sharding.name': 'planned'}
  choice = DIGITS._replace(overrides=fields)
  found = plan.shard(choice, cluster(tmp_path, memory='5e5'))
  assert found.memory <= 5e5 < 16 * 64 * 512
  text = capsys.readouterr().out
  assert "layer_0/kernel: P(None, 'model')" in text
  (words,) = commands(text)
  assert {'--config.workers=2', '--processes=8'} <= set(words)
  with pytest.raises(errors.ConfigError, match=r'\d bytes are missing$'):
    plan.shard(choice, cluster(tmp_path, memory='1e4'))
  with pytest.raises(errors.ConfigError, match='must divide the 8 machines'):
    plan.shard(choice._replace(overrides={'shards': 3}), cluster(tmp_path))


@pytest.mark.parametrize(
  ('choice', 'fields', 'message'),
  [
    (
      DIGITS,
      {'memory': '1e4'},
      'lacks 9.36 kB for config.model, and only gpt2',
    ),
    (
      language('gpt2'),
      {'memory': '1e4'},
      r'on 8 machines: \S+ bytes are missing',
    ),
    (DIGITS._replace(variant='topk'), {'memory': '1e4'}, r'lacks .*got topk'),
    (DIGITS, {'fast': 'h100'}, r"workers\[0\]: law must be .*'h100'"),
  ],
)
def test_clusters_that_are_refused(tmp_path, choice, fields, message):
  with pytest.raises(errors.ConfigError, match=message):
    plan.run(choice, cluster(tmp_path, **fields), str(tmp_path / 'plan.png'))


@pytest.mark.parametrize(
  ('lost', 'message'),
  [
    ([8], '--lost must be .* 0 to 7, got 8'),
    (range(8), 'must leave a machine'),
  ],
)
def test_wrong_lost_machines(tmp_path, lost, message):
  with pytest.raises(errors.ConfigError, match=message):
    plan.recover(
      DIGITS, cluster(tmp_path), '', lost=lost, workdir=str(tmp_path)
    )

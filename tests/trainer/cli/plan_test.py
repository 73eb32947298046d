"""The command that plans who trains a config."""

import re

import pytest

from jax_dsgd.trainer.cli import command, plan
from jax_dsgd.trainer.config import errors

DIGITS = command.Choice('configs/digits.py', 'smoke', {})
DEEP = command.Choice('configs/shakespeare.py', 'smoke', {'model.depth': 4})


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
  assert 'no command' not in text
  last = text.splitlines()[-1]
  assert '--config=configs/digits.py:smoke --config.workers=4' in last


def test_uneven_shares_are_faster_but_have_no_command(tmp_path, capsys):
  found = plan.run(DIGITS, cluster(tmp_path), str(tmp_path / 'plan.png'))
  assert [x.micro_batches for x in found.pipelines] == [7] * 4 + [1] * 4
  text = capsys.readouterr().out
  assert rows(text) == ['0.514', '0.206', '0.189']
  assert 'no command yet' in text
  assert '--config.workers=4' in text.splitlines()[-1]


def test_a_model_that_fits_into_no_machine_is_cut(tmp_path, capsys):
  """Four blocks, of which each machine can hold two."""
  path = cluster(tmp_path, memory='4e4')
  found = plan.run(DEEP, path, str(tmp_path / 'plan.png'))
  for pipeline in found.pipelines:
    blocks = [len(stage.layers) for stage in pipeline.stages]
    assert sum(blocks) == 4 and max(blocks) <= 2
  text = capsys.readouterr().out
  assert rows(text)[:2] == ['impossible', 'impossible']
  assert 'jax-dsgd train' not in text


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'memory': '1e4'}, r'1\.9. times the memory .* on 8 machines'),
    ({'fast': 'h100'}, r"workers\[0\]: law must be .*'h100'"),
  ],
)
def test_clusters_that_are_refused(tmp_path, fields, message):
  with pytest.raises(errors.ConfigError, match=message):
    plan.run(DIGITS, cluster(tmp_path, **fields), str(tmp_path / 'plan.png'))

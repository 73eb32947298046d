"""Tunix's trainers run with the methods. The cases run in .venv-tunix."""

import os
import pathlib
import subprocess

import pytest

ROOT = pathlib.Path(__file__).parents[2]
TUNIX = ROOT / '.venv-tunix' / 'bin' / 'python'
pytestmark = [
  pytest.mark.slow,
  pytest.mark.skipif(not TUNIX.exists(), reason='`make test-slow` has Tunix'),
  pytest.mark.parametrize('trainer', ['sft', 'dpo', 'grpo']),
]


def check(*args):
  settings = {
    'PYTHONPATH': str(ROOT),
    'JAX_NUM_CPU_DEVICES': '4',
    'HF_HUB_OFFLINE': '1',
  }
  result = subprocess.run(
    [TUNIX, ROOT / 'tests' / 'programs' / 'tunix_checks.py', *args],
    env=os.environ | settings,
    timeout=390,
    check=False,
  )
  assert result.returncode == 0


def test_a_trainer_takes_the_dense_steps(trainer, tmp_path):
  check(tmp_path, trainer, 'dense')


@pytest.mark.parametrize(
  'name', ['quantized_all_reduce', 'error_feedback', 'local_steps']
)
def test_a_method_trains_and_resumes_to_the_same_bits(trainer, name, tmp_path):
  check(tmp_path, trainer, name)

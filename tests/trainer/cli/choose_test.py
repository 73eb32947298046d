"""`jax-dsgd choose` prints the plan of its flags, of a config, or of a measured link."""

import subprocess
import sys

import jax
import optax
import pytest
from absl.testing import flagsaver

from jax_dsgd import planning
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import choose, command
from jax_dsgd.trainer.config import errors

RUN = '--parameters=1e9 --steps=500 --step_seconds=0.5'


@pytest.fixture
def printed(capsys):
  def run(words, choice=None):
    with flagsaver.flagsaver():
      command.parse_flags(['choose', '--config=x', *words.split()])
      choose.main(choice)
    return capsys.readouterr().out

  return run


def expected(params=1e9, workers=4, steps=500, **link):
  plan = planning.plan_method(
    params, workers, step_seconds=0.5, steps=steps, **link
  )
  return f'{plan}\n'


def test_flags_have_their_units(printed):
  words = f'{RUN} --workers=4 --gbit=8 --ping_ms=20 --memory_gb=4 --overlap=0.1'
  assert printed(words) == expected(
    bandwidth=1e9, round_trip=0.02, memory=4e9, overlap=0.1
  )


def test_a_config_gives_the_run_and_a_flag_overrules_it(printed):
  split = {'split': {'name': 'classes_per_worker', 'classes': 2}}
  choice = command.Choice('digits', None, split)
  built = build.experiment(choice.config())
  assert printed(
    '--step_seconds=0.5 --gbit=8e-5 --steps=77', choice
  ) == expected(
    built.shapes,
    built.workers.count,
    77,
    bandwidth=1e4,
    non_iid=True,
    overlap=0,
  )


@pytest.mark.parametrize(
  ('method', 'key'),
  [('data_parallel', 'inner'), ('error_feedback', 'optimizer')],
)
def test_the_optimizer_of_a_config_decides_the_bits(printed, method, key):
  def seconds(optimizer):
    algorithm = {'name': method, key: {'name': optimizer, 'learning_rate': 0.1}}
    choice = command.Choice('digits', None, {'algorithm': algorithm})
    table = printed('--step_seconds=1e-6 --gbit=1e-4 --steps=100', choice)
    rows = (x.split() for x in table.splitlines())
    return next(float(x[1]) for x in rows if x[0] == 'quantized_all_reduce')

  # Eight bits and four, each with a quarter bit for the scales
  assert seconds('lion') / seconds('adam') == pytest.approx(8.25 / 4.25, 0.02)


def shared_lion(*, axis_name, workers):
  def mean(updates, _):
    return jax.tree.map(lambda x: jax.lax.psum(x, axis_name) / workers, updates)

  return optax.chain(optax.stateless(mean), optax.lion(0.1))


def test_an_own_optimizer_gets_the_arguments_of_the_run(printed):
  def table(**optimizer):
    algorithm = {'name': 'error_feedback', 'optimizer': optimizer}
    choice = command.Choice('digits', None, {'algorithm': algorithm})
    return printed('--step_seconds=1e-6 --gbit=1e-4 --steps=100', choice)

  own = table(name=f'{__name__}:shared_lion')
  assert own == table(name='lion', learning_rate=0.1)
  assert own != table(name='adam', learning_rate=0.1)


def test_the_devices_of_a_host_share_the_measured_link(printed, monkeypatch):
  links = planning.Hierarchy((4, 2), latency=(0.03, 0), bandwidth=(5e8, 1e12))
  monkeypatch.setattr(planning, 'calibrate', lambda: planning.Machine(1, links))
  monkeypatch.setattr(jax, 'process_count', lambda: 4)
  assert printed(RUN) == 'Measured: --gbit=8 --ping_ms=20\n\n' + expected(
    bandwidth=1e9, round_trip=0.02
  )


@pytest.mark.parametrize(
  ('words', 'message'),
  [
    ('', '--parameters must be set'),
    (f'{RUN} --workers=4', '--gbit must be set, unless'),
    (f'{RUN} --workers=4 --gbit=0', '--gbit must be'),
  ],
)
def test_what_is_missing_gets_one_line(printed, words, message):
  with pytest.raises(errors.ConfigError, match=f'^{message}.*$'):
    printed(words)


@pytest.mark.slow
@pytest.mark.multihost
def test_two_processes_measure_their_link():
  words = f'-m jax_dsgd.trainer launch --processes=2 choose {RUN}'.split()
  output = subprocess.check_output([sys.executable, *words], timeout=300)
  assert output.count(b'Measured: --gbit=') == output.count(b'gossip') == 1

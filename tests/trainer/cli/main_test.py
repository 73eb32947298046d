"""The console command: help, version, the list of configs, and missing extras."""

import subprocess
import sys

import pytest

import jax_dsgd
from jax_dsgd.trainer.cli import configs, main
from jax_dsgd.trainer.config import loading


@pytest.fixture
def console(monkeypatch, capsys):
  def run(*words):
    monkeypatch.setattr(sys, 'argv', ['jax-dsgd', *words])
    monkeypatch.setattr(sys, 'path', list(sys.path))
    main.main()
    return capsys.readouterr().out

  return run


def test_help_and_version(console):
  assert console('--version') == f'jax-dsgd {jax_dsgd.__version__}\n'
  assert console() == console('--help')
  for name in 'train sweep report plan aot launch configs'.split():
    assert f'\n  {name} ' in console()
  assert '--seeds (default: 1)' in console('sweep', '--help')
  assert '--workdir' not in console('report', '--help')


@pytest.mark.parametrize(
  'name', sorted(main.COMMANDS.keys() - {'launch', 'node', 'driver', 'head'})
)
def test_the_help_of_a_command_has_an_example(console, name):
  assert f'jax-dsgd {name}' in console(name, '--help')


@pytest.mark.parametrize(
  ('words', 'message'),
  [
    (['trian'], "did you mean 'train'"),
    (['node', '--port=1'], 'needs --head'),
    (['driver', '--config=methods'], 'needs the --config and --workdir'),
    (['launch'], 'needs a command'),
    (['launch', '--processes=0', 'train'], 'at least 1'),
  ],
)
def test_a_wrong_command_gets_one_line(console, words, message):
  with pytest.raises(SystemExit, match=f'^error: .*{message}.*$'):
    console(*words)


def test_a_service_runs_the_same_node_and_holds_no_token(console, monkeypatch):
  monkeypatch.setenv('RAY_AUTH_MODE', 'token')
  monkeypatch.setenv('RAY_AUTH_TOKEN', 'secret')
  flags = ['--address=[fe80::1%eth0]:6379', '--resources={"far": 1}']
  unit = console('node', '--service', *flags)
  assert 'secret' not in unit and 'Environment=RAY_AUTH_MODE=token' in unit
  assert (
    """node '--address=[fe80::1%%eth0]:6379' '--resources={"far": 1}'\n"""
    in unit
  )


def test_launch_reports_a_signal_as_a_shell_does(
  console, tmp_path, monkeypatch
):
  monkeypatch.setattr('signal.signal', lambda *_: None)
  program = tmp_path / 'ends.py'
  program.write_text('import signal; signal.raise_signal(signal.SIGTERM)')
  with pytest.raises(SystemExit, match='^143$'):
    console('launch', str(program))


@pytest.mark.parametrize('platforms', ['', 'cuda'])
def test_launched_processes_leave_the_accelerators_alone(
  platforms, console, tmp_path, monkeypatch, capsys
):
  monkeypatch.setattr('signal.signal', lambda *_: None)
  monkeypatch.setenv('JAX_PLATFORMS', platforms)
  program = tmp_path / 'prints.py'
  program.write_text('import os; print(os.environ["JAX_PLATFORMS"])')
  with pytest.raises(SystemExit, match='^0$'):
    console('launch', str(program))
  assert sorted(capsys.readouterr().out.splitlines()) == ['[0] cpu', '[1] cpu']


def test_configs_are_listed_and_described(capsys):
  configs.main([''])
  listed = [line.split(' ')[0] for line in capsys.readouterr().out.splitlines()]
  assert set(listed) >= loading.shipped().keys() >= {'digits', 'shakespeare'}
  configs.main(['', 'digits'])
  assert 'Variants: allreduce, topk,' in capsys.readouterr().out


def test_a_missing_extra_is_named_in_one_line():
  code = """
import sys
sys.modules.update(flax=None, ml_collections=None, matplotlib=None)
from jax_dsgd.trainer.cli import main
main.main()
"""
  done = subprocess.run(
    [sys.executable, '-c', code, 'train'], capture_output=True, text=True
  )
  assert done.returncode == 78
  assert (
    done.stderr
    == "error: flax is not installed: pip install 'jax-dsgd[experiments]'\n"
  )


def test_the_help_and_the_list_begin_with_methods(console, capsys):
  assert console().partition('--config=')[2].startswith('methods ')
  configs.main([''])
  assert capsys.readouterr().out.startswith('methods ')

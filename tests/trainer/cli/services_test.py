"""The commands `node` and `driver`: their units, their warnings and their restarts."""

import importlib.metadata
import signal
import sys

import pytest

from jax_dsgd.trainer.cli import driver, node, services, status

pytest.importorskip('ray')
RUN = ['--config=methods', '--workdir=runs/sites']


@pytest.fixture
def unit(monkeypatch, capsys, tmp_path):
  monkeypatch.setenv('HOME', str(tmp_path))
  for name in 'AUTH_MODE AUTH_TOKEN_PATH ENABLE_WINDOWS_OR_OSX_CLUSTER'.split():
    monkeypatch.delenv(f'RAY_{name}', raising=False)

  def printed(module, *words, **variables):
    monkeypatch.setattr(sys, 'argv', ['jax-dsgd', '--service', *words])
    for name, value in variables.items():
      monkeypatch.setenv(name, value)
    module.main()
    return capsys.readouterr()

  return printed


@pytest.mark.parametrize(
  ('module', 'words'), [(node, ['--head']), (driver, RUN)]
)
def test_a_service_keeps_the_variables_of_tls(unit, module, words):
  files = ('SERVER_CERT', 'SERVER_KEY', 'CA_CERT')
  variables = {'RAY_USE_TLS': '1'} | {
    f'RAY_TLS_{x}': f'/etc/{x}' for x in files
  }
  lines = unit(module, *words, **variables).out.splitlines()
  assert {f'Environment={k}={x}' for k, x in variables.items()} <= {*lines}


def test_the_drivers_service_resolves_the_same_paths(
  unit, tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  text = unit(driver, *RUN).out
  assert f'WorkingDirectory={tmp_path}\n' in text
  assert f'driver {" ".join(RUN)}\n' in text and 'ExitStatus=78\n' in text


LOOPBACK = {'RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER': '0'}


@pytest.mark.parametrize(
  ('address', 'variables', 'version', 'warning'),
  [
    ('10.0.0.1', {}, '2.60.0', 'listens beyond loopback'),
    ('127.0.0.1', {}, '2.60.0', 'listens beyond loopback'),
    ('10.0.0.1', LOOPBACK, '2.60.0', 'listens beyond loopback'),
    ('127.0.0.1', LOOPBACK, '2.60.0', ''),
    ('10.0.0.1', {'RAY_AUTH_MODE': 'token'}, '2.60.0', ''),
    ('10.0.0.1', {'RAY_AUTH_MODE': 'token'}, '2.49.1', 'has no tokens'),
  ],
)
def test_an_open_node_warns(
  unit, monkeypatch, address, variables, version, warning
):
  monkeypatch.setattr(importlib.metadata, 'version', lambda _: version)
  text = unit(node, '--head', f'--node-ip-address={address}', **variables).err
  assert warning in text and text.count('\n') == bool(warning)


@pytest.mark.parametrize('mode', [0o600, 0o640, 0o604])
def test_a_token_that_others_can_read_warns(unit, tmp_path, mode):
  file = tmp_path / '.ray' / 'auth_token'
  file.parent.mkdir()
  file.write_text('secret')
  file.chmod(mode)
  text = unit(node, '--head', RAY_AUTH_MODE='token').err
  assert (f'chmod 600 {file}' in text) == (mode != 0o600)


@pytest.mark.parametrize('last', [0, status.PERMANENT])
def test_a_driver_starts_again_until_no_restart_can_help(
  last, tmp_path, monkeypatch
):
  monkeypatch.setattr(services, '_PAUSE', 0)
  monkeypatch.setattr(signal, 'signal', lambda *_: None)
  script = tmp_path / 'python'
  script.write_text(
    f'#!/bin/sh\necho >> {tmp_path}/starts\n'
    f'case $(wc -l < {tmp_path}/starts) in *1) kill -9 $$;; *2) exit 1;; *) exit {last};; esac'
  )
  script.chmod(0o700)
  monkeypatch.setattr(sys, 'executable', str(script))
  monkeypatch.setattr(sys, 'argv', ['jax-dsgd', *RUN])
  with pytest.raises(SystemExit) as end:
    driver.main()
  assert (end.value.code, (tmp_path / 'starts').read_text()) == (last, '\n' * 3)

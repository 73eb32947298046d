"""The commands `node` and `driver`: their units, their warnings and their restarts."""

import importlib.metadata
import os
import signal
import subprocess
import sys

import pytest

from jax_dsgd.actors._shared import connection
from jax_dsgd.trainer.cli import driver, node, services, status

ray = pytest.importorskip('ray')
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


@pytest.mark.parametrize(
  ('module', 'words'), [(node, ['--head']), (driver, RUN)]
)
def test_a_service_keeps_settings_with_absolute_paths(
  unit, module, words, tmp_path, monkeypatch
):
  monkeypatch.chdir(tmp_path)
  same = {
    'CUDA_VISIBLE_DEVICES': '0,1',
    'JAX_DSGD_CACHE': 'gs://bucket/cache',
    'JAX_DSGD_SITE_COPIES': 'off',
    'JAX_ENABLE_COMPILATION_CACHE': 'False',
  }
  paths = {'XDG_CACHE_HOME': 'a', 'HF_HOME': '~/a', 'JAX_DSGD_DATA': './a'}
  text = unit(module, *words, **same, **paths, PYTHONPATH='/b:a').out
  expected = same | dict.fromkeys(paths, tmp_path / 'a')
  expected['PYTHONPATH'] = f'/b:{tmp_path}/a'
  for name, value in expected.items():
    assert f'Environment={name}={value}\n' in text
  assert f'WorkingDirectory={tmp_path}\n' in text


def test_a_service_names_the_secrets_that_it_omits(unit):
  secrets = dict.fromkeys(['HF_TOKEN', 'RAY_AUTH_TOKEN'], 'hidden')
  secrets['HF_ENDPOINT'] = 'https://me:hidden@localhost'
  out, err = unit(driver, *RUN, **secrets)
  assert 'hidden' not in out + err
  assert all(name in err for name in secrets)


@pytest.fixture
def lookups(monkeypatch):
  """Replaces Ray's lookup of a route, so that no socket opens. None is the DNS server."""
  asked = []
  name = 'ray._private.services.node_ip_address_from_perspective'
  monkeypatch.setattr(name, asked.append)
  monkeypatch.setattr('ray._private.ray_constants.ENABLE_RAY_CLUSTER', True)
  monkeypatch.setattr('ray._private.worker._global_node', None)
  monkeypatch.delenv(*LOOPBACK, raising=False)
  return asked


@pytest.mark.parametrize(
  ('words', 'expected'),
  [
    ('--head --node-ip-address=10.0.0.1', '10.0.0.1:6379'),
    ('--address=10.0.0.1:1 --node-ip-address fd00::2', '[fd00::2]:6379'),
    ('--address head:1', 'head:1'),
    ('--address=localhost:1', None),
    ('--head', None),
  ],
)
def test_a_node_asks_for_no_public_route_if_it_has_an_address(
  lookups, monkeypatch, words, expected
):
  def start():
    ray.util.get_node_ip_address()
    assert LOOPBACK.items() <= os.environ.items()  # for its children

  monkeypatch.setattr('ray.scripts.scripts.main', start)
  monkeypatch.setattr(sys, 'argv', ['ray', 'start', *words.split()])
  node._run_ray()
  assert lookups == [expected] and not LOOPBACK.keys() & os.environ.keys()


@pytest.mark.parametrize('address', ['10.0.0.1:1', 'auto'])
def test_a_driver_asks_for_the_route_to_its_head(lookups, monkeypatch, address):
  monkeypatch.setenv('RAY_ADDRESS', '10.0.0.1:1')
  monkeypatch.setattr(connection, '_require_listener', str)
  monkeypatch.setattr(
    ray, 'init', lambda *_, **__: ray.util.get_node_ip_address()
  )
  connection.connect(ray, address)
  assert lookups == ['10.0.0.1:1']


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
    ('10.0.0.1', {}, '2.61.0', ''),
    ('10.0.0.1', {'RAY_AUTH_MODE': 'disabled'}, '2.61.0', 'beyond loopback'),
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


@pytest.mark.slow
@pytest.mark.usefixtures('ray_on_loopback')
def test_a_node_without_its_token_stops_with_the_remedy():
  variables = {k: x for k, x in os.environ.items() if 'RAY_AUTH' not in k}
  variables['RAY_AUTH_MODE'] = 'token'
  words = ['node', '--head', '--node-ip-address=127.0.0.1']
  command = [sys.executable, '-m', 'jax_dsgd.trainer', *words]
  result = subprocess.run(
    command, env=variables, capture_output=True, text=True, timeout=60
  )
  assert result.returncode == 2 and 'Traceback' not in result.stderr
  assert 'ray get-auth-token --generate' in result.stderr.splitlines()[-1]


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

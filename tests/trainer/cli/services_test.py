"""The commands `node` and `driver`: their units, their tokens and their restarts."""

import importlib.metadata
import os
import re
import signal
import subprocess
import sys

import pytest

from jax_dsgd.actors._shared import connection
from jax_dsgd.trainer.cli import driver, node, services, status

ray = pytest.importorskip('ray')
authentication_utils = pytest.importorskip(
  'ray._private.authentication.authentication_utils'
)
RUN = ['--config=methods', '--workdir=runs/sites']


@pytest.fixture(autouse=True)
def token(monkeypatch, tmp_path):
  """The file of the token, in a new home."""
  monkeypatch.setenv('HOME', str(tmp_path / 'my home'))
  for name in ('MODE', 'TOKEN', 'TOKEN_PATH'):
    monkeypatch.delenv(f'RAY_AUTH_{name}', raising=False)
  return tmp_path / 'my home' / '.ray' / 'auth_token'


@pytest.fixture
def unit(monkeypatch, capsys, tmp_path):
  monkeypatch.setenv('HOME', str(tmp_path))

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
  assert 'SuccessExitStatus=143\n' in text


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
  secrets = dict.fromkeys(
    ['HF_TOKEN', 'RAY_AUTH_TOKEN', 'RAY_redis_password'], 'hidden'
  )
  secrets['RAY_ADDRESS'] = 'https://localhost/?key=hidden'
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
  monkeypatch.setenv('RAY_AUTH_TOKEN', 'own')
  monkeypatch.setattr(connection, '_require_listener', str)
  monkeypatch.setattr(
    ray, 'init', lambda *_, **__: ray.util.get_node_ip_address()
  )
  connection.connect(ray, address)
  assert lookups == ['10.0.0.1:1']


LOOPBACK = {'RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER': '0'}


@pytest.fixture
def start_node(monkeypatch, capsys):
  """Returns the variables with which a node starts Ray, or its error."""

  def start(word):
    monkeypatch.setattr(services, 'supervise', lambda *args, **_: args[3])
    result = node.supervise([word])
    return capsys.readouterr().err if result == 2 else result

  return start


@pytest.fixture
def init(monkeypatch):
  """Returns the token with which `connect` calls `ray.init`; None without authentication."""
  seen = []

  def record(*_, **__):
    is_on = authentication_utils.is_token_auth_enabled()
    loader = ray._raylet.AuthenticationTokenLoader.instance()
    seen.append(loader.get_raw_token() if is_on else None)

  monkeypatch.setattr(ray, 'init', record)
  monkeypatch.setattr(connection, '_require_listener', str)
  return lambda address: connection.connect(ray, address) or seen.pop()


def test_a_head_makes_a_private_token_once(start_node, token):
  assert start_node('--head')['RAY_AUTH_MODE'] == 'token'
  first = token.read_text()
  assert len(first) == 64 and token.stat().st_mode & 0o777 == 0o600
  for word in ('--head', '--address=localhost:1'):
    assert start_node(word)['RAY_AUTH_MODE'] == 'token'
  assert token.read_text() == first


def test_local_ray_makes_a_private_token_that_drivers_use(init, token):
  assert init('local') == token.read_text() == init('localhost:1')
  assert token.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(
  ('content', 'mode', 'remedy'),
  [
    (None, 0, "in '{}': copy"),
    (None, 0, 'set RAY_AUTH_MODE=disabled if the cluster has no token'),
    ('\n', 0o600, "in '{}': copy"),
    ('old', 0o644, "chmod 600 '{}'"),
    ('old', 0o620, "rm '{}'"),
  ],
)
def test_only_local_ray_starts_without_a_private_token(
  start_node, init, token, content, mode, remedy
):
  if content:
    token.parent.mkdir(parents=True)
    token.write_text(content)
    token.chmod(mode)
    assert remedy.format(token) in start_node('--head')
  assert remedy.format(token) in start_node('--address=localhost:1')
  with pytest.raises(ValueError, match=re.escape(remedy.format(token))):
    init('localhost:1')
  assert len(init('local')) == 64 and 'RAY_AUTH_TOKEN' not in os.environ


@pytest.mark.parametrize(
  ('name', 'value', 'mode'),
  [('RAY_AUTH_TOKEN', 'own', 'token'), ('RAY_AUTH_MODE', 'disabled', None)],
)
def test_a_variable_replaces_the_file(
  start_node, token, monkeypatch, name, value, mode
):
  monkeypatch.setenv(name, value)
  assert start_node('--head').get('RAY_AUTH_MODE') == mode
  assert not token.exists()


def test_a_temporary_token_ends_with_its_connection(init, token, monkeypatch):
  init('local')
  token.chmod(0o644)
  monkeypatch.setattr(ray, 'nodes', list)
  with connection.Connection() as pool:
    pool._connect([1])
  loader = ray._raylet.AuthenticationTokenLoader.instance()
  assert loader.get_raw_token(ignore_auth_mode=True) == token.read_text()


def test_a_ray_without_tokens_does_not_start(start_node, monkeypatch):
  monkeypatch.setattr(importlib.metadata, 'version', lambda _: '2.49.1')
  assert "pip install 'ray>=2.52'" in start_node('--head')


@pytest.mark.parametrize(
  'words',
  [
    '--redis-password=hidden',
    '--redis-password hidden',
    '--config.tracker.settings.api_key=hidden',
    "--config.tracker={'token':'hidden'}",
    '--config.dataset.path=https://me:hidden@localhost/a',
    '--config.dataset.path=https://localhost/a?signature=hidden',
    '--config.name=hf_' + 6 * 'hidden',
  ],
)
def test_a_secret_on_a_command_line_is_not_repeated(unit, capsys, words):
  with pytest.raises(SystemExit, match='shows a secret') as end:
    unit(driver, *RUN, *words.split())
  assert 'hidden' not in f'{end.value}{capsys.readouterr()}'


def test_the_tokens_of_a_text_are_no_secret(unit):
  words = ['--config.dataset.tokenizer=a/b', '--config.dataset.end_token=0']
  assert ' '.join(words) in unit(driver, *RUN, *words).out


@pytest.mark.parametrize('ending', ['exit 143', 'exit 0', 'kill -9 $$'])
def test_a_stopped_driver_succeeds_only_if_its_run_is_finished(
  ending, monkeypatch
):
  handlers = {}
  monkeypatch.setattr(signal, 'signal', handlers.__setitem__)
  popen = subprocess.Popen

  def ends_with_a_signal(*_, **__):
    process = popen(['sh', '-c', ending])
    process.wait()
    handlers[signal.SIGTERM]()
    return process

  monkeypatch.setattr(subprocess, 'Popen', ends_with_a_signal)
  monkeypatch.setattr(sys, 'argv', ['jax-dsgd', *RUN])
  with pytest.raises(
    SystemExit, match='^0$' if ending == 'exit 0' else '^143$'
  ):
    driver.main()


@pytest.mark.parametrize('last', [0, status.PERMANENT])
def test_a_driver_starts_again_until_no_restart_can_help(
  last, tmp_path, monkeypatch
):
  monkeypatch.setattr(services, '_PAUSE', 0)
  monkeypatch.setattr(signal, 'signal', lambda *_: None)
  script = tmp_path / 'python'
  script.write_text(
    f'#!/bin/sh\necho >> {tmp_path}/starts\n'
    f'case $(wc -l < {tmp_path}/starts) in *1) kill -9 $$;; *2) exit 1;; '
    f'*3) exit 143;; *) exit {last};; esac'
  )
  script.chmod(0o700)
  monkeypatch.setattr(sys, 'executable', str(script))
  monkeypatch.setattr(sys, 'argv', ['jax-dsgd', *RUN])
  with pytest.raises(SystemExit) as end:
    driver.main()
  assert (end.value.code, (tmp_path / 'starts').read_text()) == (last, '\n' * 4)

"""Downloads from a small Hub on loopback, and from its closed port."""

import concurrent.futures
import http.server
import threading

import pytest
from huggingface_hub import constants

from jax_dsgd.trainer.data import hub


class Handler(http.server.BaseHTTPRequestHandler):
  def do_HEAD(self):
    exists = self.path == '/our/model/resolve/main/config.json'
    self.send_response(200 if exists else 404)
    self.send_header('X-Repo-Commit', 'a' * 40)
    self.send_header('ETag', '"b"')
    self.send_header('Content-Length', '2')
    if self.path.endswith('/absent'):  # A mirror sends no such header.
      self.send_header('X-Error-Code', 'EntryNotFound')
    self.end_headers()

  def do_GET(self):
    self.do_HEAD()
    self.wfile.write(b'{}')


@pytest.fixture
def stop_hub(tmp_path, monkeypatch):
  server = http.server.ThreadingHTTPServer(('127.0.0.1', 0), Handler)
  threading.Thread(target=server.serve_forever, args=(0.01,)).start()
  url = f'http://127.0.0.1:{server.server_port}'
  for name, value in {
    'ENDPOINT': url,
    'HUGGINGFACE_CO_URL_TEMPLATE': url
    + '/{repo_id}/resolve/{revision}/{filename}',
    'HF_HUB_CACHE': str(tmp_path),
    'HF_HUB_OFFLINE': False,
    'HF_HUB_DISABLE_TELEMETRY': True,
    'HF_HUB_DISABLE_IMPLICIT_TOKEN': True,
  }.items():
    monkeypatch.setattr(constants, name, value)
  monkeypatch.setenv('no_proxy', '127.0.0.1')

  def stop():
    server.shutdown()
    server.server_close()

  yield stop
  stop()


def test_the_cache_answers_without_a_network(stop_hub):
  for _ in ('online', 'offline'):
    assert hub.file('our/model', 'config.json').read_text() == '{}'
    assert hub.file('our/model', 'absent') is None
    stop_hub()
  with pytest.raises(ConnectionError, match=r'not cached.*check the network'):
    hub.file('our/model', 'model.safetensors')


def test_two_hosts_download_into_one_cache(
  stop_hub, locks_per_host, monkeypatch
):
  """Before huggingface_hub 1.18, both append to one file."""
  both = threading.Barrier(2, timeout=60)
  get = Handler.do_GET
  monkeypatch.setattr(Handler, 'do_GET', lambda self: (both.wait(), get(self)))
  with concurrent.futures.ThreadPoolExecutor(2) as pool:
    files = list(pool.map(hub.file, ['our/model'] * 2, ['config.json'] * 2))
  assert [file.read_text() for file in files] == ['{}', '{}']


def test_a_missing_file_differs_from_a_missing_model(stop_hub):
  assert hub.file('our/model', 'tokenizer.json') is None
  with pytest.raises(FileNotFoundError, match=r'HTTP 404\): check the name'):
    hub.file('our/modle', 'tokenizer.json')
  with pytest.raises(FileNotFoundError, match='neither a folder nor'):
    hub.file('./no/such/folder', 'config.json')

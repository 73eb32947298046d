"""A head and users' loops in real processes, with faults. `tests/actors` has the laws."""

import contextlib
import os
import pathlib
import signal
import socket
import subprocess
import sys
import threading

import numpy as np
import pytest

from tests.system.ray_test import ROOT, session, until

pytest.importorskip('ray')
psutil = pytest.importorskip('psutil')
pytestmark = [pytest.mark.multihost, pytest.mark.slow]
SCRIPT = pathlib.Path(__file__).with_name('own_loop.py')


class Machines:
  """Each process has a folder of its own."""

  def __init__(self, folder, method):
    self.folder, self.method, self.processes = folder, method, {}
    with socket.socket() as free:
      free.bind(('127.0.0.1', 0))
      self.port = free.getsockname()[1]
    self.address = f'127.0.0.1:{self.port}'
    self.pause = folder / 'pause'
    self.pause.touch()

  def start(self, name, *words, **variables):
    (self.folder / name).mkdir()
    variables |= {'PYTHONPATH': str(ROOT), 'JAX_DSGD_SITE_COPIES': 'copies'}
    with self.log(name).open('w') as log:
      self.processes[name] = subprocess.Popen(
        [sys.executable, *map(str, words)],
        cwd=self.folder / name,
        env=os.environ | variables,
        stdout=log,
        stderr=log,
        start_new_session=True,
      )

  def head(self, name, *flags):
    flags += (
      f'--address={self.address}',
      f'--workdir={self.folder}/run',
      '--timeout=10',
    )
    self.start(name, '-m', 'jax_dsgd.trainer', 'head', *flags)

  def site(self, name, index, address=None, **variables):
    words = address or self.address, index, self.method, self.pause
    self.start(name, SCRIPT, *words, **variables)

  def log(self, name):
    return self.folder / name / 'log'

  def lines(self, name, word):
    lines = map(str.split, self.log(name).read_text().splitlines())
    return [[*map(float, x[1:])] for x in lines if x[:1] == [word]]

  def trains(self, name, steps=3):
    """Waits for some more steps."""
    count = len(self.lines(name, 'step')) + steps
    self.until(name, lambda: len(self.lines(name, 'step')) >= count)

  def says(self, name, text, times=1):
    self.until(name, lambda: self.log(name).read_text().count(text) >= times)

  def until(self, name, holds):
    until(
      lambda: holds() or self.processes[name].poll() is not None, self.log(name)
    )
    assert holds(), self.log(name).read_text()

  def kill(self, name):
    for pid in session(self.processes[name].pid):
      with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)
    self.processes[name].wait()

  def ends(self, *names):
    """Returns each site's last line, after that of emulated workers."""
    self.pause.unlink()
    self.site('emulate', 0, 'emulate')
    for name in ('emulate', *names):
      assert self.processes[name].wait(300) == 0, self.log(name).read_text()
    return [x for name in ('emulate', *names) for x in self.lines(name, 'end')]


@pytest.fixture
def machines(tmp_path, ray_on_loopback):
  made = []
  yield lambda method: made.append(Machines(tmp_path, method)) or made[0]
  for name in made[0].processes:
    made[0].kill(name)


class Forwarder:
  """A tunnel on loopback that can stop passing bytes, as a lost link does."""

  def __init__(self, port):
    self.is_up = threading.Event()
    self.is_up.set()
    self._server = socket.create_server(('127.0.0.1', 0))
    self._sockets = [self._server]
    self.address = f'127.0.0.1:{self._server.getsockname()[1]}'
    threading.Thread(target=self._accept, args=[port], daemon=True).start()

  def close(self):
    self._server.shutdown(socket.SHUT_RDWR)
    for x in self._sockets:
      x.close()

  def _accept(self, port):
    while True:
      try:
        near, _ = self._server.accept()
      except OSError:
        return
      try:
        far = socket.create_connection(('127.0.0.1', port))
      except OSError:
        near.close()
        continue
      self._sockets += [near, far]
      for pair in ((near, far), (far, near)):
        threading.Thread(target=self._copy, args=pair, daemon=True).start()

  def _copy(self, source, sink):
    with contextlib.suppress(OSError):
      while self.is_up.wait() and (data := source.recv(1 << 16)):
        sink.sendall(data)
    with contextlib.suppress(OSError):
      sink.shutdown(socket.SHUT_RDWR)


def listeners(process):
  processes = map(psutil.Process, session(process.pid))
  found = [
    x for y in processes for x in y.net_connections() if x.status == 'LISTEN'
  ]
  return {x.laddr.ip.removeprefix('::ffff:') for x in found}


def test_a_killed_site_returns_and_nothing_else_listens(machines):
  run = machines('dense')
  run.head('head')
  run.site('first', 0)
  run.site('other', 1)
  run.trains('first')
  assert not listeners(run.processes['first'])
  assert listeners(run.processes['head']) == {'127.0.0.1'}
  run.kill('first')
  run.site('again', 0)
  run.trains('again')
  expected, *found = run.ends('again', 'other', 'head')
  assert found[0] == found[1] and found[0][1:] == expected[1:]
  # A catch-up rounds the model, so only the steps before the join must be exact.
  joined = int(run.lines('again', 'step')[1][0])
  losses = (run.lines(x, 'step')[:joined] for x in ('other', 'emulate'))
  np.testing.assert_allclose(*losses, atol=1e-4)
  np.testing.assert_allclose(found[0][0], expected[0], rtol=0.02)


def test_the_same_commands_continue_after_every_fault(machines, request):
  run = machines('local_steps')
  link = Forwarder(run.port)
  request.addfinalizer(link.close)
  run.head('head', '--checkpoint_every=8')
  run.site('a', 0)
  run.site('b', 1, link.address)
  run.trains('b', 10)

  run.processes['a'].send_signal(signal.SIGSTOP)
  run.says('head', 'site 0 did not answer')
  run.processes['a'].send_signal(signal.SIGCONT)
  run.says('head', 'site 0 has joined')

  link.is_up.clear()
  run.says('head', 'site 1 did not answer')
  link.is_up.set()
  run.says('head', 'site 1 has joined')

  run.kill('head')
  run.head('second head', '--checkpoint_every=8')
  run.says('second head', 'the members are the sites [0, 1]')
  run.trains('a')

  run.processes['second head'].terminate()
  assert run.processes['second head'].wait(100) == 143
  last = run.lines('a', 'step')[-1][0]
  for name in ('a', 'b'):
    run.kill(name)
  run.head('third head')
  run.site('c', 0)
  run.site('d', 1)
  expected, *found = run.ends('c', 'd', 'third head')
  assert run.lines('c', 'step')[1][0] > last
  assert found[0] == found[1] and found[0][1:] == expected[1:]
  np.testing.assert_allclose(found[0][0], expected[0], rtol=0.1)


def test_a_wrong_token_and_a_taken_port_get_one_line(machines):
  run = machines('dense')
  run.head('head')
  run.says('head', 'listens')
  run.site('stranger', 0, RAY_AUTH_TOKEN='another')
  run.says('stranger', 'ValueError: the head at')
  run.head('second head')
  assert run.processes['second head'].wait(100)
  assert (
    run.log('second head')
    .read_text()
    .startswith('error: the head cannot listen')
  )
  assert 'site 0 has called' not in run.log('head').read_text()

"""Runs a head and users' loops in threads. The real hub serves them, but without Ray."""

import asyncio
import contextlib
import threading
import types
import uuid
from concurrent import futures

import jax
import jax.numpy as jnp
import numpy as np
import optax

import jax_dsgd as dsgd
from jax_dsgd.actors._loops import line

AXIS = 'data'
PATIENCE = 300


class Network:
  """Has at most one head at a time."""

  def __init__(self, monkeypatch, workdir):
    self.workdir, self.hub, self.lines = workdir, None, []
    self.sent = []  # the kind of each message between two sites
    self.stop = threading.Event()
    self._loop = asyncio.new_event_loop()
    start(self._loop.run_forever)
    monkeypatch.setenv('JAX_DSGD_SITE_COPIES', 'off')
    monkeypatch.setattr(line, 'checked', lambda *_, **__: None)
    monkeypatch.setattr(line, 'listening', self._listening)
    monkeypatch.setattr(line, 'connected', self._connected)

  def head(self, **options):
    self.stop.clear()
    options['should_stop'] = self.stop.is_set
    return start(dsgd.actors.serve_sites, '', self.workdir, **options)

  def site(self, program, site, count):
    return start(
      program, dsgd.runtime.across_sites('', AXIS, site=site, count=count)
    )

  def run(self, program, count, **options):
    """Returns what the program returns on each site."""
    head = self.head(**options)
    sites = [self.site(program, i, count) for i in range(count)]
    found = [x.result(PATIENCE) for x in sites]
    assert head.result(PATIENCE)
    return found

  @contextlib.contextmanager
  def _listening(self, address):
    hub = line._hub_class()()

    def method(name):
      def remote(*args):
        call = getattr(hub, name)(*args)
        future = asyncio.run_coroutine_threadsafe(call, self._loop)
        return types.SimpleNamespace(
          future=lambda: future, binary=future.result
        )

      return types.SimpleNamespace(remote=remote)

    names = 'open', 'post', 'fetch', 'close'
    self.hub = types.SimpleNamespace(**{x: method(x) for x in names})
    self.hub.open.remote(line.HEAD).binary()
    yield self.hub
    self.hub = None

  @contextlib.contextmanager
  def _connected(self, address, receive):
    def counted(number, kind, *args):
      if args[:1] == ('deliver',):
        self.sent.append(args)
      receive(number, kind, *args)

    found = self.hub and line.Line(self.hub, uuid.uuid4().hex, counted)
    self.lines.append(found)
    yield found


def start(function, *args, **kwargs):
  """Returns the future of a thread that a failed test does not wait for."""
  future = futures.Future()

  def run():
    try:
      future.set_result(function(*args, **kwargs))
    except BaseException as error:
      future.set_exception(error)

  threading.Thread(target=run, daemon=True).start()
  return future


def emulated(program, count):
  return program(dsgd.runtime.emulate(count, axis_name=AXIS))


def method_of(name, rate=0.02, **options):
  adam = optax.adam(rate)
  if name == 'dense':
    return optax.chain(dsgd.transforms.mean_over(AXIS), adam)
  return getattr(dsgd, name)(adam, axis_name=AXIS, **options)


def read(i):
  """Answers of 1 to 6 tokens, the short ones first."""
  random = np.random.default_rng(i)
  x = random.normal(size=(12, 6, 16)).astype(np.float32)
  mask = np.arange(6) < random.integers(1, 2 + np.arange(12) // 2)[:, None]
  return x, mask.astype(np.float32)


def token_loss(w, batch):
  x, mask = batch
  return (((x @ w - x[..., :8]) ** 2).mean(-1) * mask).sum() / mask.sum()


def program(method, steps, *, hook=lambda *_: None, loss=token_loss, **options):
  """Returns a user's script, which also carries a checksum of its steps."""

  def run(workers):
    tx = workers.wrap_optimizer(method)

    @workers.wrap_step(**options)
    def step(params, state, checksum, i, batch):
      value, grads = jax.value_and_grad(loss)(params, batch)
      updates, state = tx.update(grads, state, params)
      params = optax.apply_updates(params, updates)
      return params, state, 3 * checksum % 10007 + i, value

    params = jax.random.normal(jax.random.key(0), (16, 8)) / 4
    state, checksum, losses = tx.init(params), jnp.int32(1), {}
    for i in workers.steps(steps):
      params, state, checksum, value = step(params, state, checksum, i, read(i))
      losses[i] = float(value)
      if hook(workers, i, lambda: tx.mean_model(params, state)):  # noqa: B023
        break
    try:
      mean = tx.mean_model(params, state)
    except ValueError as error:
      mean = error
    return dict(params=params, mean=mean, checksum=checksum, losses=losses)

  return run

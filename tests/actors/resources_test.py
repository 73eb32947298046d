"""What actors request of a Ray cluster, and what a run says while it waits."""

import contextlib
import types

import pytest

from jax_dsgd.actors._policies.pools import host as worker_host
from jax_dsgd.actors._shared import connection
from jax_dsgd.actors._sites import host as site_host


def cluster(*nodes):
  return types.SimpleNamespace(
    nodes=lambda: [{'Alive': True, 'Resources': x} for x in nodes],
    available_resources=lambda: {'CPU': 4},
  )


@pytest.mark.parametrize(
  ('nodes', 'shards', 'expected'),
  [
    ([{'CPU': 8}], [2, 2], [{}, {}]),
    ([{'GPU': 1}], [1, 1], [{'GPU': 0.5}] * 2),
    ([{'GPU': 4}, {'GPU': 2}], [4, 2], [{'GPU': 4}, {'GPU': 2}]),
    ([{'TPU': 4}], [2, 2], [{'TPU': 2}] * 2),
  ],
)
def test_the_default_is_an_accelerator_per_shard(nodes, shards, expected):
  assert (
    connection.worker_resources(cluster(*nodes), None, shards, False)
    == expected
  )


@pytest.mark.parametrize(
  ('wanted', 'shards', 'message'),
  [
    (None, [1] * 9, 'do not fit .*; resources={} runs them on CPU$'),
    (None, [8], 'for a site of several machines, set hosts$'),
    ([{'TPU': 4}], [4, 4], 'one for each of 2 sites, got 1$'),
  ],
)
def test_what_will_never_fit_gets_one_line(wanted, shards, message):
  with pytest.raises(ValueError, match=message):
    connection.worker_resources(
      cluster({'TPU': 4}, {'TPU': 4}), wanted, shards, False
    )


def test_a_cluster_that_may_grow_is_asked_for_what_it_lacks(caplog):
  head = cluster({'CPU': 8})
  assert connection.worker_resources(head, {'GPU': 1}, [1], True) == [
    {'GPU': 1}
  ]
  assert not caplog.text
  connection.worker_resources(head, None, [1], True)
  assert 'the workers run on CPU' in caplog.text


def test_a_site_uses_no_more_devices_than_it_requests():
  requests = [{'GPU': 4, 'CPU': 2}, {'GPU': 0.5}, {'far': 1}, {'TPU': 16}]
  assert [connection.devices(8, x) for x in requests] == [4, 1, 8, 8]


@pytest.fixture
def assign(monkeypatch):
  """Lets this process be an actor to which Ray has assigned some resources."""
  assigned = {}
  context = types.SimpleNamespace(get_assigned_resources=lambda: assigned)
  ray = types.SimpleNamespace(get_runtime_context=lambda: context)
  monkeypatch.setattr(connection, 'import_ray', lambda: ray)
  return assigned.update


@pytest.mark.parametrize(
  ('assigned', 'backend', 'missing'),
  [
    ({'CPU': 1, 'far': 1}, 'cpu', None),
    ({'GPU': 0.5}, 'gpu', None),
    ({'TPU': 4}, 'tpu', None),
    ({'GPU': 0.5}, 'cpu', 'GPU'),
    ({'TPU': 4, 'CPU': 1}, 'cpu', 'TPU'),
  ],
)
def test_an_actor_must_find_the_accelerator_that_it_requested(
  assigned, backend, missing, assign, monkeypatch
):
  assign(assigned)
  monkeypatch.setattr('jax.default_backend', lambda: backend)
  refusal = pytest.raises(ValueError, match=f'^JAX finds no {missing} on ')
  with refusal if missing else contextlib.nullcontext():
    connection.require_accelerator()


def test_workers_and_sites_check_that_before_they_load_a_job(
  assign, monkeypatch
):
  assign({'GPU': 1})
  monkeypatch.setattr('jax.default_backend', lambda: 'cpu')
  monkeypatch.setattr(connection, 'take_over', lambda _: None)
  with pytest.raises(ValueError, match='finds no GPU'):
    worker_host.Host().load(None, {})
  with pytest.raises(ValueError, match='finds no GPU'):
    site_host.Host(0).load(None, {}, devices=8, process=(0, 1), first=None)


def test_waiting_is_logged_once_a_minute(monkeypatch, caplog):
  seconds = iter([0, 5, 11, 40, 71])
  clock = types.SimpleNamespace(monotonic=seconds.__next__)
  monkeypatch.setattr(connection, 'time', clock)
  waiting = connection.Waiting(cluster())
  for _ in range(4):
    waiting.note('no site is there', [{'GPU': 1}])
  assert caplog.messages == [
    f"waiting for {x} s: no site is there; requested are [{{'GPU': 1}}], and free are {{'GPU': 0}}"
    for x in (11, 71)
  ]


def test_a_ray_without_the_guarded_name_is_not_started():
  with pytest.raises(ValueError, match='has no os.missing, and would contact'):
    with connection._patched('os.missing', None):
      pass

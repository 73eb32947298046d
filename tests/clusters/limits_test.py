"""Cluster files name their faults, and memory grows with n instead of n squared."""

import dataclasses
import tracemalloc

import numpy as np
import pytest

from jax_dsgd import clusters, simulation
from jax_dsgd._internal import paths

KIND = '  - {count: 6, law: {constant: {seconds: 1.0}}}\n'
FILE = 'workers:\n' + KIND


def read(folder, text):
  paths.write_text(f'{folder}/x.yaml', text)
  return clusters.from_yaml(f'{folder}/x.yaml')


def aliases(levels, width):
  return 'a0: &a0 1\n' + ''.join(
    f'a{i + 1}: &a{i + 1} [{f"*a{i}, " * width}]\n' for i in range(levels)
  )


def peak_bytes(function):
  tracemalloc.start()
  try:
    function()
    return tracemalloc.get_traced_memory()[1]
  finally:
    tracemalloc.stop()


WRONG = {
  "line 3, column 1: the key 'workers' is already in line 1": FILE + FILE,
  r'line 3, column 5: workers\[1\].*50ms': FILE + KIND.replace('1.0', '50ms'),
  'lab: latency': FILE + 'name: lab\nlinks: {latency: -1}',
  'line 2.* at most 1,000,000': FILE.replace('6', '1000000000000'),
  'line 1, column 21: nesting': '[' * 5000,
  'line 1, column 5: nesting': '&a [*a]',
  'line 20.* nesting': aliases(30, 1),
  'line 8.* at most 5,000,000 values': aliases(12, 10),
}


@pytest.mark.parametrize('message', WRONG)
def test_a_fault_is_named_with_its_place(tmp_path, message):
  with pytest.raises(ValueError, match=f'x.yaml: {message}'):
    read(tmp_path, WRONG[message])


def test_what_is_too_large_is_refused(tmp_path):
  with pytest.raises(ValueError, match='at most 16 MiB'):
    read(tmp_path, FILE + ' ' * 2**24)
  with pytest.raises(ValueError, match='10,000,000 workers must fit'):
    clusters.tpu_pod(10_000, 1000)


def test_a_file_in_a_bucket_with_a_merge_and_a_leading_zero(bucket):
  text = FILE.replace('- ', '- &a ') + '  - {<<: *a, count: 010}'
  assert read(bucket, text).size == 16


def test_many_clients_need_no_matrix(tmp_path):
  def load(n):
    cluster = read(tmp_path, FILE.replace('6', str(n)) + 'links: {latency: 2}')
    cluster = dataclasses.replace(cluster, name='copy')
    assert cluster.message_seconds(n - 1, 5, 1e9) == 3

  # The small one fails first, before the large one could exhaust the memory.
  assert peak_bytes(lambda: load(3000)) < 20e6
  assert peak_bytes(lambda: load(100_000)) < 20e6


def test_a_simulation_needs_no_matrix():
  def simulate():
    policy = simulation.availability_weighted(10)
    simulation.simulate_rounds(clusters.phones(2000), policy, rounds=2)

  assert peak_bytes(simulate) < 8 * 2000**2 / 2


def test_broadcast_links_are_a_copy():
  latency = np.array([[1.0], [2.0]])
  cluster = dataclasses.replace(clusters.uniform(2), latency=latency)
  latency[:] = 0
  assert cluster.latency.tolist() == [[1, 1], [2, 2]]


def test_latency_bandwidth_and_memory_may_have_units(tmp_path):
  cluster = read(
    tmp_path,
    FILE.replace('6', '2, memory: 80 GiB')
    + 'links: {latency: 5ms, bandwidth: 10 Gbit/s}\n'
    + 'server: {latency: [1.5e2 µs, 2], bandwidth: [8Mbps, 8MB/s]}',
  )
  assert cluster.memory.tolist() == [80 * 2**30] * 2
  assert (cluster.latency[0, 1], cluster.bandwidth[0, 1]) == (0.005, 1.25e9)
  assert cluster.server_latency == pytest.approx([150e-6, 2])
  assert cluster.server_bandwidth.tolist() == [1e6, 8e6]


@pytest.mark.parametrize(
  'key, value',
  [('latency', '5 GB'), ('bandwidth', '10G'), ('bandwidth', '1 gb/s')],
)
def test_a_wrong_or_ambiguous_unit_is_refused(tmp_path, key, value):
  with pytest.raises(ValueError, match=f"links: {key} .* unit.* got '{value}'"):
    read(tmp_path, FILE + f'links: {{{key}: {value}}}')

"""Three workers train; one dies, two go on, and it comes back."""

import os
import pathlib
import socket
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from jax_dsgd import (
  algorithms,
  compressors,
  memories,
  processes,
  transforms,
)

ROOT = pathlib.Path(__file__).resolve().parents[2]
COUNT = 3
TARGETS = np.random.default_rng(0).normal(size=(COUNT, 6)).astype(np.float32)
pytestmark = pytest.mark.multihost


def main(port, index):
  """What each process does until some rounds after one has come back."""
  processes.start(f'localhost:{port}', COUNT, int(index), elastic=10)
  worker = jax.process_index()
  starts = []

  def build(workers):
    starts.append(workers.count)
    tx = algorithms.ef21_sgd(
      0.2, compressor=compressors.top_k(0.5), axis_name='workers'
    )

    def step(params, state, own, target):
      updates, state = tx.update(params - target, state, params)
      return (optax.apply_updates(params, updates), state, own), ()

    params = workers.replicate(jnp.zeros(6))
    own = workers.place_local(np.full(1, 10.0 + worker, np.float32))
    rows = (params, workers.init(tx, params), own)
    step = workers.spmd(step)
    target = workers.place_local(TARGETS[worker][None])
    return rows, lambda number, rows: step(*rows, target)

  first = None
  for number, (params, _, own), _ in processes.elastic_steps(
    build, 10**6, directory=f'row{worker}', save_every=5
  ):
    count = starts[-1]
    if first is None or count != first[1]:
      first = (number, count)
    own = float(own.addressable_data(0)[0])
    print(f'step {number}, {count} workers, own {own}', flush=True)
    # After each change, the optimum is that of the workers that there are.
    if number == first[0] + 60:
      np.testing.assert_allclose(
        params.addressable_data(0)[0], TARGETS[:count].mean(0), atol=1e-3
      )
      print(f'solved by {count}', flush=True)
      if first[0] > 1 and count == COUNT:
        break
    time.sleep(0.02)


@pytest.mark.slow
def test_a_worker_dies_and_comes_back(tmp_path):
  with socket.socket() as free:
    free.bind(('localhost', 0))
    port = str(free.getsockname()[1])
  environment = os.environ | {
    'PYTHONPATH': str(ROOT),
    'JAX_PLATFORMS': 'cpu',
    'JAX_NUM_CPU_DEVICES': '1',
  }
  logs = [tmp_path / f'{name}.log' for name in ('0', '1', '2', 'again')]

  def start(index, log):
    with log.open('w') as stream:
      return subprocess.Popen(
        [sys.executable, __file__, port, str(index)],
        cwd=tmp_path,
        env=environment,
        stdout=stream,
        stderr=stream,
      )

  def wait_for(text, log):
    deadline = time.monotonic() + 90
    while text not in log.read_text():
      assert time.monotonic() < deadline, texts()
      time.sleep(0.1)

  def texts():
    return '\n'.join(f'--- {log}\n{log.read_text()}' for log in logs)

  children = [start(i, log) for i, log in enumerate(logs[:COUNT])]
  try:
    wait_for('step 7,', logs[0])
    children[2].kill()
    wait_for('solved by 2', logs[0])
    children.append(start(2, logs[3]))
    codes = [child.wait(90) for child in children]
  finally:
    for child in children:
      child.kill()
      child.wait()
  assert codes == [0, 0, -9, 0], texts()

  lines = [log.read_text().splitlines() for log in logs]
  steps = [[line for line in text if line.startswith('step')] for text in lines]
  # No step is lost or done twice, and those who stay keep their rows.
  for index in (0, 1):
    numbers = [int(line.split()[1][:-1]) for line in steps[index]]
    assert numbers == list(range(1, len(numbers) + 1))
    values = [float(line.split()[-1]) for line in steps[index]]
    assert set(values) == {10.0 + index}
  assert 'own 10.5' in steps[3][0]
  assert steps[3][0].split()[1] != '1,'
  assert steps[3][-1].split()[1] == steps[0][-1].split()[1]
  # Process 0 alone saves.
  assert [x.name for x in tmp_path.iterdir() if x.is_dir()] == ['row0']


def test_a_run_continues_from_the_row_of_process_0(tmp_path):
  def build(workers):
    rows = (
      workers.replicate(jnp.zeros(2)),
      workers.replicate(jax.random.key(3)),
    )

    def train(number, rows):
      x, keys = rows
      return (x + number, keys), x

    return rows, train

  def run(steps):
    return [
      (number, rows[0][:, 0].tolist())
      for number, rows, _ in processes.elastic_steps(
        build, steps, directory=str(tmp_path / 'row'), save_every=2
      )
    ]

  count = jax.device_count()
  assert run(3) == [(1, [0.0] * count), (2, [1.0] * count), (3, [3.0] * count)]
  assert run(4) == [(3, [3.0] * count), (4, [6.0] * count)]
  assert run(4) == []


def test_states_that_would_be_lost_with_a_worker_are_refused():
  tx = transforms.compressed_mean(
    compressors.identity(),
    axis_name='workers',
    memory=memories.none(),
    server=memories.residual(),
  )

  def build(workers):
    rows = workers.init(tx, workers.replicate(jnp.zeros(20)))
    return rows, lambda number, rows: (rows, None)

  error = "elastic_steps: leaf 'channel/state/residual' must be whole on every"
  with pytest.raises(ValueError, match=error):
    next(processes.elastic_steps(build, 1))


if __name__ == '__main__':
  main(*sys.argv[1:])

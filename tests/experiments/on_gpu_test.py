"""`experiments.on_gpu`: its tiny forms, its deadline, and what it stores."""

import json
import math
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from experiments import programs, records, tables
from experiments.on_gpu import __main__ as command
from experiments.on_gpu import bench as benches
from experiments.on_gpu import corpus, quality, replicas, speed
from experiments.workloads import suite, tasks, training

H200 = {'cpu': 'Xeon', 'cores': 16, 'jax': '0.11.2', 'gpu': 'H200', 'gpus': 1}


def on_gpu(part, workdir, *words):
  """Runs the command, and returns its status, its output and its results."""
  words = [sys.executable, '-m', 'experiments.on_gpu', part, *words]
  done = subprocess.run(
    [*words, f'--workdir={workdir}'],
    cwd=records.ROOT,
    capture_output=True,
    text=True,
  )
  results = benches.read(workdir / f'{part}-tiny')
  return done.returncode, done.stdout + done.stderr, results


def bench_in(folder, hardware=H200, seconds=60):
  (folder / 'logs').mkdir(parents=True, exist_ok=True)
  return benches.Bench(folder, False, hardware, time.time() + seconds)


@pytest.mark.slow
def test_the_tiny_works_passes(tmp_path):
  status, output, results = on_gpu('works', tmp_path, '--tiny')
  assert status == 0, output
  assert len(results) == 5 and output.count('passed') == 5


@pytest.mark.slow
def test_the_tiny_quality_tunes_dense_training_and_resumes(tmp_path):
  key = 'AdamW, own sources; quantized_all_reduce'
  words = '--tiny', '--only', key
  status, output, results = on_gpu('quality', tmp_path, *words)
  assert status == 0, output
  whole = {x['rate']: x['loss'] for x in results.values() if x['steps'] == 60}
  assert len(whole) == 3 and len(results) == 6
  assert results[key]['rate'] == min(whole, key=whole.get)
  assert results[key]['loss'] < math.log(512) - 0.5
  assert 6 < results[key]['saving'] < 8
  assert on_gpu('quality', tmp_path, *words)[2] == results


@pytest.mark.slow
def test_the_tiny_speed_times_a_method_beside_optax(tmp_path):
  only = 'dense; update', 'quantized_all_reduce; step'
  status, output, results = on_gpu('speed', tmp_path, '--tiny', '--only', *only)
  assert status == 0, output
  assert list(results) == [f'GPT-2; {x}' for x in only]
  assert all(x['ms'] > 0 and x['start'] > 0 for x in results.values())

  # A run that was stopped after the compilations does not repeat them.
  (tmp_path / 'speed-tiny' / 'results.jsonl').unlink()
  *_, again = on_gpu('speed', tmp_path, '--tiny', '--only', only[0])
  key = f'GPT-2; {only[0]}'
  assert again[key]['start'] == results[key]['start']


@pytest.mark.slow
@pytest.mark.parametrize(
  ('part', 'key'),
  [
    ('works', 'four processes; quantized_all_reduce; Muon'),
    ('quality', 'Muon; quantized_all_reduce'),
    ('speed', 'Llama 1B; error_feedback, four bits; update'),
  ],
  ids=list(command.PARTS),
)
def test_the_program_of_a_job_has_a_hash(part, key):
  assert len(command.PARTS[part].program(key)) == 12


def test_without_a_gpu_only_the_tiny_form_runs(tmp_path, monkeypatch):
  monkeypatch.setenv('XLA_PYTHON_CLIENT_PREALLOCATE', 'true')
  with pytest.raises(SystemExit, match='JAX finds no GPU'):
    command.main(['speed', f'--workdir={tmp_path}'])
  assert not list(tmp_path.iterdir())


def test_a_failure_is_logged_and_due_again_but_the_deadline_ends_all(tmp_path):
  bench = bench_in(tmp_path, seconds=0)
  bench.write('first', {'ms': 1.0})
  with bench.attempt('second'):
    raise MemoryError('no room\nat all')
  assert benches.read(tmp_path)['second'] == {'problem': 'MemoryError: no room'}
  assert not bench.is_due('first') and bench.is_due('second')
  process = bench.process('third')
  with pytest.raises(TimeoutError), bench.attempt('third'):
    bench.wait(process.submit(time.sleep, 600))
  benches.stop_all()
  process.shutdown()
  assert 'third' not in benches.read(tmp_path)


def test_a_result_of_another_source_is_neither_done_nor_stored(
  tmp_path, monkeypatch
):
  bench = bench_in(tmp_path)
  bench.write('selfcheck', {'found': 'all agree'})
  monkeypatch.setattr(benches, 'source', lambda: 'changed')
  assert bench.is_due('selfcheck')
  with pytest.raises(SystemExit, match="no result of today's source on a GPU"):
    command.record('works', tmp_path, tmp_path)


def test_results_of_a_cpu_are_not_stored(tmp_path):
  bench_in(tmp_path, {'cpu': 'Xeon'}).write('selfcheck', {'found': 'agree'})
  with pytest.raises(SystemExit, match='on a GPU'):
    command.record('works', tmp_path, tmp_path)


def test_a_rerun_replaces_its_rows_and_keeps_those_of_the_same_gpu(
  tmp_path, monkeypatch
):
  def store(folder, program, hardware=H200, **milliseconds):
    monkeypatch.setattr(speed, 'program', lambda key: program)
    for method, ms in milliseconds.items():
      result = {'ms': ms, 'peak_bytes': 80, 'parameters': 5}
      bench_in(folder, hardware).write(f'GPT-2; {method}; update', result)
    bench_in(folder, hardware).write('GPT-2; PyTorch', {'adamw_ms': 2.0})
    command.record('speed', folder, tmp_path)
    record = records.read('on_gpu_updates', tmp_path)
    return {x[1]: x[2:] for x in record.rows[1:]}

  store(tmp_path / 'a', 'old', error_feedback=8.0, local_steps=6.0)
  rows = store(tmp_path / 'b', 'new', error_feedback=4.0)
  assert rows == {'error_feedback': [4, 2, 4], 'local_steps': [6, 3, 4]}
  stamps = programs.stamps('on_gpu_updates', tmp_path)
  assert [x['hash'] for x in stamps.values()] == ['new', 'old']
  assert '1 × H200, Xeon' in tables.of_result('on_gpu_updates', tmp_path)
  other = H200 | {'gpu': 'T4'}
  assert list(store(tmp_path / 'c', 'new', other, gossip=9.0)) == ['gossip']


def test_a_cost_is_read_from_the_best_dense_runs_of_the_same_corpus():
  def run(loss, steps, rate=0.002, tokens=100):
    rare = {'rare_loss': 5.0, 'rare_rate': 1.0, 'saving': 8.0}
    own = {'loss': loss, 'steps': steps, 'rate': rate, 'corpus_tokens': tokens}
    return own | rare

  results = {
    'AdamW; local_steps': run(1.0, 100, tokens=99),
    'AdamW; dense; 0.002; 1': run(2.0, 100),
    'AdamW; dense; 0.004; 1': run(2.5, 100, rate=0.004),
    'AdamW; dense; 0.002; 0.5': run(4.0, 50),
    'AdamW; error_feedback': run(3.0, 100),
    'AdamW, own sources; error_feedback': run(4.5, 50),
  }
  rows = quality.tables(json.loads(json.dumps(results)))['on_gpu_quality']
  cells = [list(x.values())[4:7] for x in rows if x['Method'] != 'dense']
  assert cells == [[3.0, 1.0, '1.50'], [4.5, 0.5, None]]


def test_replicas_must_be_equal_and_learn():
  assert 'found' in replicas.judge([('a', 1.0, 0.1)] * 4)
  for ranks in ([('a', 1.0, 0.1), ('b', 1.0, 0.1)], [('a', 1.0, math.nan)]):
    assert 'problem' in replicas.judge(ranks)


def test_words_and_bytes_spell_the_whole_text():
  text = 'def __meanOf(xs):\n\t return 12345 * HTTPSum(xs)  # é\r\n'.encode()
  words = [b'def', b'return', b'Sum']
  ids = corpus.encode({x: 256 + i for i, x in enumerate(words)}, text).tolist()
  assert {256, 257, 258} <= set(ids)
  spelled = (words[x - 256] if x >= 256 else bytes([x]) for x in ids)
  assert b''.join(spelled) == text


def test_by_source_each_worker_draws_from_its_own_part():
  # The gradient of entry i counts the examples of part i on worker i.
  def loss(params, parts):
    is_own = parts == jax.lax.axis_index('workers')
    return -jnp.sum(params[parts] * is_own)

  def run(by_source):
    train = (np.repeat(np.arange(4), 5),)
    task = tasks.Task(lambda _: jnp.zeros(4), None, train, (0,))
    task = task._replace(
      loss=lambda x, parts: loss(x, parts) if parts.ndim else x.sum()
    )
    workload = suite.Workload('', None, optax.sgd, 1, 1, 32, jnp.ones_like)
    workers = dsgd.runtime.emulate(4)
    loop = training.loop(workload, task, training.dense, workers, by_source)
    return training.result_of(loop(1.0, 1, 0, task.train, task.test)).loss

  assert run(by_source=False) < run(by_source=True) == 32 / 4

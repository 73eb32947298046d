"""The part `works`: what a new user runs first, and the six methods between processes."""

from __future__ import annotations

import functools
import json
import pathlib
import runpy
import shutil
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax

from experiments import records
from experiments.benchmarks import reporting
from experiments.on_gpu import bench as benches
from experiments.on_gpu import corpus, replicas
from experiments.on_gpu.bench import Bench, Result
from jax_dsgd import trainer
from jax_dsgd.trainer import selfcheck, sweeps
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import spmd

_NOTEBOOK = records.ROOT / 'colabs' / '01_your_own_model.py'
_SELFCHECKS = 3  # processes that share the checks
_GPT2_STEPS = 120
_RESUMED = 0.01  # the most by which a resumed run's loss may differ, since a GPU sums in any order


def run(bench: Bench) -> None:
  """Runs all checks side by side."""

  def check(key, function):
    with bench.attempt(key):
      begin = time.perf_counter()
      found = function(bench)
      bench.write(key, {'found': found, 'seconds': time.perf_counter() - begin})

  checks = {
    'selfcheck': _selfcheck,
    'the sweep of make train': _sweep,
    'the first notebook': _notebook,
    'gpt2_124m with a resume': _gpt2,
  }
  tasks = [
    functools.partial(check, key, function)
    for key, function in checks.items()
    if bench.is_due(key)
  ]
  benches.side_by_side(
    [*tasks, functools.partial(replicas.run, bench)], most=len(tasks) + 1
  )


def program(key: str) -> str:
  """Returns the hash of the method that ran between processes."""
  return replicas.program(key)


def tables(results: Mapping[str, Result]) -> dict[str, list[reporting.Row]]:
  """Returns one row per check."""
  keys = sorted(results, key=lambda x: (x in replicas.KEYS, x))
  rows: list[reporting.Row] = [
    {
      'Check': key,
      'Result': 'failed' if 'problem' in results[key] else 'passed',
      'Found': results[key].get('problem') or results[key]['found'],
    }
    for key in keys
  ]
  return {'on_gpu_works': rows}


def _in_processes(
  bench: Bench, name: str, function: Callable[..., Any], *jobs: Sequence[Any]
) -> list[Any]:
  """Calls a function with the arguments of each job, in one process each."""
  processes = [bench.process(f'{name} {i}') for i in range(len(jobs))]
  pairs = zip(processes, jobs, strict=True)
  started = [process.submit(function, *job) for process, job in pairs]
  results = [bench.wait(x) for x in started]
  for process in processes:
    process.shutdown()
  return results


def _command(*words: str) -> None:
  """Runs `jax-dsgd` in this process, and raises if it fails."""
  sys.argv = ['jax-dsgd', *words]
  try:
    runpy.run_module('jax_dsgd.trainer', run_name='__main__')
  except SystemExit as end:
    if end.code:
      raise RuntimeError(f'jax-dsgd {words[0]} ended with {end.code}') from None
  finally:
    sys.stdout.flush()


def _selfcheck(bench: Bench) -> str:
  names = [*selfcheck.methods(), selfcheck.ATTENTION]
  names = names[:1] if bench.tiny else names
  shares = [names[i::_SELFCHECKS] for i in range(min(_SELFCHECKS, len(names)))]
  jobs = [('selfcheck', f'--checks={",".join(x)}') for x in shares]
  _in_processes(bench, 'selfcheck', _command, *jobs)
  return f'{len(names)} checks agree with the CPU'


def _sweep(bench: Bench) -> str:
  """Does the runs side by side, as a job array does. The whole command then only reports."""
  folder = bench.folder / 'methods'
  shutil.rmtree(folder, ignore_errors=True)
  overrides = {'steps': 10} if bench.tiny else {}
  settings = sweeps.settings('methods', overrides)[: 1 if bench.tiny else None]
  words = ['sweep', '--config=methods', f'--workdir={folder}']
  words += [f'--config.{name}={x}' for name, x in overrides.items()]
  jobs = [(*words, f'--index={i}') for i in range(len(settings))]
  _in_processes(bench, 'sweep', _command, *jobs)
  if not bench.tiny:
    _in_processes(bench, 'sweep report', _command, words)
  summaries = (x.read_bytes() for x in folder.glob('*/seed=0/summary.json'))
  losses = [json.loads(x)['test_loss'] for x in summaries]
  return f'test losses from {reporting.span(losses)}'


def _notebook(bench: Bench) -> str:
  _in_processes(bench, 'notebook', _run_notebook, [bench.tiny])
  return 'all cells ran'


def _run_notebook(tiny: bool) -> None:
  """Runs the notebook's script, or in the tiny form the cells up to its first training."""
  import matplotlib

  matplotlib.use('agg')
  text = _NOTEBOOK.read_text(encoding='utf-8')
  if tiny:
    text = text[: text.index('# ## Is the run healthy?')]
  exec(compile(text, _NOTEBOOK, 'exec'), {'__name__': '__main__'})
  sys.stdout.flush()


def _gpt2(bench: Bench) -> str:
  return _in_processes(bench, 'gpt2', _train_and_resume, [bench])[0]


def _train_and_resume(bench: Bench) -> str:
  """Trains GPT-2, loses the second half of the run, and resumes to the same loss."""
  data, workdir = bench.folder / 'corpus', bench.folder / 'gpt2'
  vocabulary, most_bytes = (512, 1e6) if bench.tiny else (16_384, 20e6)
  corpus.write(data, vocabulary, most_bytes)
  shutil.rmtree(workdir, ignore_errors=True)
  config = trainer.load_config('pretrain:gpt2_124m', _gpt2_fields(bench, data))
  has_cudnn = 'dot_product_attention_fwd' in _traced_primitives(config)
  if bench.gpus and not has_cudnn:
    raise RuntimeError("the step does not use cuDNN's attention")

  whole = trainer.run(config, workdir, cache=bool(bench.gpus))['test_loss']
  (workdir / 'summary.json').unlink()
  shutil.rmtree(workdir / 'checkpoints' / str(_GPT2_STEPS))
  resumed = trainer.run(config, workdir)['test_loss']
  shutil.rmtree(workdir / 'checkpoints')
  found = f'test loss {whole:.3f}, and {resumed:.3f} after a resume'
  if not abs(resumed - whole) <= _RESUMED * whole:
    raise RuntimeError(found)
  return found + ", with cuDNN's attention" * has_cudnn


def _traced_primitives(config: Any) -> str:
  return str(spmd.trace(build.experiment(config)).jaxpr)


def _gpt2_fields(bench: Bench, data: pathlib.Path) -> dict[str, Any]:
  """Returns what turns the config for a pod into a short run on this machine."""
  workers = max(jax.device_count() if bench.gpus else 0, 2)
  fields = {
    'runtime': 'mesh' if bench.gpus > 1 else 'emulate',
    'workers': workers,
    'shards': 1,
    'batch_size': 4 * workers,
    'steps': _GPT2_STEPS,
    'checkpoint_every': _GPT2_STEPS // 2,
    'eval_batches': 2,
    'sample_tokens': 0,
    'algorithm.period': 20,
    'dataset.path': str(data),
    'dataset.tokenizer': '',
  }
  small = {
    'dataset.sequence_length': 8,
    'dataset.vocabulary': 512,
    'model.vocabulary': 512,
    'model.width': 12,
    'model.depth': 4,
    'model.heads': 1,
  }
  return fields | small if bench.tiny else fields

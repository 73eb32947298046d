"""The part `speed`: the time, the start and the memory of one worker, beside optax and PyTorch.

On one GPU, JAX's mock topology runs one worker's program of eight, and skips its collectives.
With several GPUs, each is a worker of a real mesh. The programs first compile side by side, which
is their start. New processes then load them from JAX's cache, and take turns on an idle GPU.
"""

from __future__ import annotations

import functools
import importlib.util
import json
import math
import os
import pathlib
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import optax

import jax_dsgd as dsgd
from experiments import programs
from experiments.benchmarks import llama, reporting
from experiments.on_gpu import bench as benches
from experiments.on_gpu import models
from experiments.on_gpu.bench import Bench, Result
from experiments.records import Column
from jax_dsgd._internal import jax_flags

WORKERS = 8
DENSE = 'dense'
METHODS = DENSE, 'quantized_all_reduce', 'error_feedback', 'local_steps'
# The planner needs the updates of its other candidates too, which run on the last model.
OTHERS = (
  'local_steps, period 2',
  'error_feedback, four bits',
  'compression',
  'sign_momentum',
  'gossip',
)
MODELS = 'GPT-2', 'Llama 1B'
UPDATE, STEP, UNTUNED = 'update', 'step', 'step without the autotuner'
PEERS = 'PyTorch'
_PEER_TITLES = {
  'adamw_ms': "PyTorch's fused AdamW",
  'torchft_ms': "the same with torchft's codec",
}
_AXIS = programs.AXIS
_TOKENS = 8192  # per worker and step
_ROUND = 8  # steps, as in `local_steps`
_NO_AUTOTUNER: Any = {'xla_gpu_experimental_enable_fusion_autotuner': False}


class Program(NamedTuple):
  """The compiled functions of a job."""

  params: Callable[[], Any]
  batch: Callable[[], Any]
  init: Callable[[Any], Any]
  step: jax.stages.Compiled
  start: Result  # the seconds that `init` and `step` took to trace and compile


def run(bench: Bench, profile: bool = False) -> None:
  """Compiles all programs, and then times each one and the peers."""
  names = MODELS[:1] if bench.tiny else MODELS
  kinds = (UPDATE, STEP, UNTUNED) if bench.gpus else (UPDATE, STEP)
  keys = [f'{x}; {y}; {z}' for x in names for y in METHODS for z in kinds]
  keys += [f'{names[-1]}; {x}; {UPDATE}' for x in OTHERS]
  keys = list(filter(bench.is_due, keys))
  benches.side_by_side(
    [functools.partial(_first_start, bench, x) for x in keys],
    most=3 * bench.hardware['cores'] // 4,
  )

  processes = {
    x: bench.process(x) for x in keys if _start_file(bench, x).exists()
  }
  for loaded in [x.submit(_start, bench, k) for k, x in processes.items()]:
    loaded.exception(bench.seconds_left)
  for key, process in processes.items():
    with bench.attempt(key):
      timed = bench.wait(process.submit(_measure, bench, key))
      bench.write(key, timed | json.loads(_start_file(bench, key).read_bytes()))
    if profile and not key.endswith(UNTUNED):
      process.submit(_profile, bench, key).exception(bench.seconds_left)
    process.shutdown()

  if bench.gpus and importlib.util.find_spec('torch'):
    for name in names:
      if bench.is_due(key := f'{name}; {PEERS}'):
        with bench.attempt(key):
          bench.write(key, _peers(bench, name))


def program(key: str) -> str:
  """Returns the hash of a job's method and optimizer, as lowered for GPUs."""
  _, method, kind = key.split('; ')
  tx = _method(method, _optimizer(kind))
  return programs.of_wrapped_step(tx, WORKERS, platform='cuda')


def tables(results: Mapping[str, Result]) -> dict[str, list[reporting.Row]]:
  """Returns the table of the updates, and that of the whole steps."""
  results = benches.succeeded(results)

  def ratio(x, y):
    return x / y if x and y else None

  updates, steps = [], []
  for model in MODELS:
    peers = results.get(f'{model}; {PEERS}', {})
    fused = peers.get('adamw_ms')
    for name, ms in peers.items():
      updates.append(_update_row(model, _PEER_TITLES[name], {'ms': ms}, fused))
    for method in (*METHODS, *OTHERS):
      if own := results.get(f'{model}; {method}; {UPDATE}'):
        title = "optax's AdamW" if method == DENSE else method
        updates.append(_update_row(model, title, own, fused))
      if not (own := results.get(f'{model}; {method}; {STEP}')):
        continue
      dense = results.get(f'{model}; {DENSE}; {STEP}', {})
      untuned = results.get(f'{model}; {method}; {UNTUNED}', {})
      steps.append(
        {
          'Model': model,
          'Method': method,
          Column('Step', 'ms', '.1f'): own['ms'],
          Column('Step', '× dense', '.2f'): ratio(own['ms'], dense.get('ms')),
          Column('Peak', 'GB', '.1f', 1e-9): own['peak_bytes'],
          Column('Start', 's', '.0f'): own['start'],
          Column('Start', '× dense', '.1f'): ratio(
            own['start'], dense.get('start')
          ),
          Column('Without the autotuner: step', 'ms', '.1f'): untuned.get('ms'),
          Column('and start', 's', '.0f'): untuned.get('start'),
        }
      )
  return {'on_gpu_updates': updates, 'on_gpu_steps': steps}


def _update_row(
  model: str, title: str, result: Result, fused_ms: float | None
) -> reporting.Row:
  peak = result.get('peak_bytes')
  return {
    'Model': model,
    'Update': title,
    Column('Time', 'ms', '.2f'): result['ms'],
    Column('Time', '× fused AdamW', '.2f'): fused_ms
    and result['ms'] / fused_ms,
    Column('Peak', 'copies of the model', '.1f'): peak
    and peak / (4 * result['parameters']),
  }


def _model(name: str, tiny: bool) -> models.Model:
  if tiny:
    return models.gpt2(vocabulary=256, length=64, width=64, depth=1)
  if name == 'GPT-2':
    return models.gpt2(vocabulary=50_304, length=1024, width=768, depth=12)
  sizes = llama.Llama(2048, 22, 5632, kv_width=256, vocabulary=32_000)
  return models.scanned_llama(sizes, length=2048)


def _optimizer(kind: str) -> optax.GradientTransformation:
  """Returns plain AdamW for an update, as the peers have, and with clipping for a step."""
  return optax.adamw(1e-4) if kind == UPDATE else models.clipped_adamw(1e-4)


def _method(
  name: str, optimizer: optax.GradientTransformation
) -> optax.GradientTransformation:
  """Returns the planner's candidate of this name. Any plan lists them all."""
  run: Any = {'step_seconds': 1, 'steps': 1000, 'bandwidth': 1}
  methods = dsgd.planning.plan_method(1e6, WORKERS, **run).methods
  by_name = {x.name: x for x in methods}
  return by_name[name].build(optimizer, axis_name=_AXIS)


def _cache(bench: Bench, key: str) -> pathlib.Path:
  return bench.folder / 'compiled' / benches.file_name(key)


def _start_file(bench: Bench, key: str) -> pathlib.Path:
  return _cache(bench, key) / f'start-{benches.source()}.json'


def _first_start(bench: Bench, key: str) -> None:
  """Compiles a job's program into an empty cache, unless an earlier run has done so."""
  if _start_file(bench, key).exists():
    return
  shutil.rmtree(_cache(bench, key), ignore_errors=True)
  _cache(bench, key).mkdir(parents=True)
  process = bench.process(key, **benches.FREEING)
  with bench.attempt(key):
    start = bench.wait(process.submit(_start, bench, key))
    _start_file(bench, key).write_text(json.dumps(start))
    print(f'{key}: started in {start["start"]:.0f} s', flush=True)
  process.shutdown()


def _mesh(bench: Bench) -> jax.sharding.Mesh:
  """Returns the workers' mesh. Call it before JAX opens its devices."""
  if bench.gpus == 1:
    jax.config.update('jax_mock_gpu_topology', f'1x{WORKERS}x1')
    # The other hosts do not exist, so they cannot share the autotuning.
    jax_flags.add_xla_flags(xla_gpu_shard_autotuning='false')
  elif not bench.gpus:
    jax.config.update('jax_num_cpu_devices', 2)
  return jax.sharding.Mesh(jax.devices(), (_AXIS,))


_programs: dict[str, Program] = {}  # of this process


def _start(bench: Bench, key: str) -> Result:
  """Compiles a job's program, or loads it from the cache, and returns the seconds."""
  jax.config.update('jax_compilation_cache_dir', str(_cache(bench, key)))
  jax.config.update('jax_persistent_cache_min_compile_time_secs', 0)
  name, method, kind = key.split('; ')
  mesh = _mesh(bench)
  model = _model(name, bench.tiny)
  examples = 2 if bench.tiny else _TOKENS // model.length
  with jax.set_mesh(mesh):
    _programs[key] = _compile(model, method, kind, mesh, examples)
  return _programs[key].start


def _compile(
  model: models.Model,
  method: str,
  kind: str,
  mesh: jax.sharding.Mesh,
  examples: int,
) -> Program:
  """Compiles the README's program. The batch of an update is each worker's gradient."""
  whole, rows = (jax.NamedSharding(mesh, x) for x in (jax.P(), jax.P(_AXIS)))
  workers = dsgd.runtime.on_mesh(mesh, _AXIS)
  tx = _optimizer(kind)
  is_plain_update = kind == UPDATE and method == DENSE

  def make_params():
    return model.init(jax.random.key(0))

  def make_batch():
    key = jax.random.key(1)
    if kind != UPDATE:
      shape = examples * mesh.size, model.length + 1
      return jax.random.randint(key, shape, 0, model.vocabulary)
    count = () if is_plain_update else (mesh.size,)
    return jax.tree.map(
      lambda x: 1e-3 * jax.random.normal(key, count + x.shape), params.out_info
    )

  def step(params, state, batch):
    if kind != UPDATE:
      grads = jax.grad(model.loss)(params, batch)
    elif is_plain_update:
      grads = batch
    else:
      grads = jax.tree.map(lambda x: x.mean(0), batch)
    updates, state = tx.update(grads, state, params)
    return optax.apply_updates(params, updates), state

  params = jax.jit(make_params, out_shardings=whole).lower().compile()
  layout = whole if is_plain_update else rows
  batch = jax.jit(make_batch, out_shardings=layout).lower().compile()

  begin, cpu_begin = time.perf_counter(), sum(os.times()[:4])
  layout = whole
  if method != DENSE:
    tx = workers.wrap_optimizer(_method(method, tx))
    step = workers.wrap_step(step)
    layout = workers.shard_rows(whole, jax.eval_shape(tx.init, params.out_info))
  init = jax.jit(tx.init, out_shardings=layout).lower(params.out_info).compile()
  jitted = jax.jit(step, donate_argnums=(0, 1), out_shardings=(whole, layout))
  lowered = jitted.lower(params.out_info, init.out_info, batch.out_info)
  traced = time.perf_counter()
  compiled = lowered.compile(_NO_AUTOTUNER if kind == UNTUNED else None)
  start = {
    'start': time.perf_counter() - begin,
    'of_which_compilation': time.perf_counter() - traced,
    'start_cpu_seconds': sum(os.times()[:4]) - cpu_begin,
  }
  return Program(params, batch, init, compiled, start)


def _measure(bench: Bench, key: str) -> Result:
  """Returns the milliseconds per step of the fastest round, and the peak of memory."""
  program = _programs[key]
  batch = program.batch()
  if key.endswith(UPDATE):
    seconds = _rounds_of_updates(program, batch, 6)
  else:
    seconds = [_round_of_steps(program, batch) for _ in range(2)]
  memory = jax.local_devices()[0].memory_stats() or {}
  return {
    'ms': 1e3 * min(seconds) / _ROUND,
    'peak_bytes': memory.get('peak_bytes_in_use'),
    'parameters': optax.tree.size(program.step.out_info[0]),
    'load': program.start['of_which_compilation'],
  }


def _rounds_of_updates(program: Program, batch: Any, count: int) -> list[float]:
  """Returns the seconds of successive rounds, in which the host runs ahead of the device."""
  params = program.params()
  state = jax.block_until_ready(program.init(params))
  seconds = []
  for _ in range(count):
    begin = time.perf_counter()
    for _ in range(_ROUND):
      params, state = program.step(params, state, batch)
    jax.block_until_ready((params, state))
    seconds.append(time.perf_counter() - begin)
  return seconds


def _round_of_steps(program: Program, batch: Any) -> float:
  """Returns the seconds of a round, in which each step starts from the initial parameters.

  A skipped collective leaves garbage in the parameters, and a GPU multiplies NaN faster.
  """
  state = program.init(program.params())
  seconds = 0.0
  for _ in range(_ROUND):
    params, state = jax.block_until_ready((program.params(), state))
    begin = time.perf_counter()
    params, state = jax.block_until_ready(program.step(params, state, batch))
    seconds += time.perf_counter() - begin
    del params
  return seconds


def _profile(bench: Bench, key: str) -> None:
  """Writes a job's compiled program, and a profile of one round."""
  program = _programs[key]
  folder = bench.folder / 'profiles' / benches.file_name(key)
  folder.mkdir(parents=True, exist_ok=True)
  (folder / 'program.txt').write_text(program.step.as_text() or '')
  batch = program.batch()
  with jax.profiler.trace(folder):
    _rounds_of_updates(program, batch, 1)


def _peers(bench: Bench, name: str) -> Result:
  """Times `peers_torch.py` on the leaves of a model, in a process without JAX."""
  params = jax.eval_shape(_model(name, bench.tiny).init, jax.random.key(0))
  shapes = [
    (math.prod(x.shape[:-1]), x.shape[-1]) for x in jax.tree.leaves(params)
  ]
  script = pathlib.Path(__file__).with_name('peers_torch.py')
  words = [sys.executable, '-P', script, json.dumps(shapes), str(WORKERS)]
  try:
    output = subprocess.check_output(words, timeout=bench.seconds_left)
  except subprocess.TimeoutExpired:
    raise TimeoutError from None
  return json.loads(output)

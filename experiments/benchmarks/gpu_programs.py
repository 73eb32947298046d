"""Compiles the programs of every shipped config for three GPUs, and of every notebook for a T4.

  python -m experiments.benchmarks.gpu_programs --workdir=runs/gpus
  python -m experiments.benchmarks.gpu_programs --workdir=runs/gpus --only=digits,02_compression

It needs JAX's CUDA plugin (see docs/gpus.md), and takes about 40 minutes. The same
command resumes.

A config of transforms is compiled as `jax-dsgd aot` does, in its default variant.
Other configs run their variant `smoke` on the CPU, and notebooks run whole; each
program that they compile for one device is then compiled for the GPU too.
"""

from __future__ import annotations

import contextlib
import json
import multiprocessing
import pathlib
import runpy
import sys
import tempfile
import traceback
import warnings
from collections.abc import Callable, Iterator, Sequence
from typing import Any
from unittest import mock

import jax
from absl import app, flags
from jax._src import callback
from jax._src.interpreters import pxla
from jax.extend import core

from experiments.benchmarks import reporting
from experiments.meta import train as meta_train
from experiments.records import Column
from jax_dsgd import actors, trainer
from jax_dsgd._internal import devices, jaxprs
from jax_dsgd.trainer.aot import gpus, memory, pods
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import engine_choice, loading
from jax_dsgd.trainer.engines import ahead_of_time

NOTEBOOKS = pathlib.Path(__file__).parents[2] / 'colabs'
_LEAST_EQUATIONS = 20  # Smaller programs are single operations of JAX's own.
_ON_MESH = ('shard_map', 'sharding_constraint')
_HOST = 8  # GPUs, for configs that need several devices
# Per GPU: the bytes of each program
Needs = dict[str, list[int]]


@contextlib.contextmanager
def recorded() -> Iterator[list[Any]]:
  """Collects the programs that are lowered for one device, traced as for a T4."""
  programs = {}
  lower = pxla.lower_sharding_computation

  def spy(program, *args, **kwargs):
    lowered = lower(program, *args, **kwargs)
    equations = list(jaxprs.equations(program.jaxpr))
    is_on_mesh = any(x.primitive.name in _ON_MESH for x in equations)
    if len(equations) >= _LEAST_EQUATIONS and not is_on_mesh:
      programs[program] = None
    return lowered

  found = []
  with (
    mock.patch.object(pxla, 'lower_sharding_computation', spy),
    mock.patch.object(devices, 'platform', lambda mesh=None: 'gpu'),
    mock.patch.object(devices, 'lacks_bfloat16', lambda mesh=None: True),
  ):
    yield found
  found += programs


def _no_callback(_: Any, __: Any, token: Any, *args: Any, **kwargs: Any) -> Any:
  return [], token, None


def bytes_on(gpu: str, program: Any) -> int:
  """Compiles a recorded program; returns its memory, as if no argument were donated."""
  sharding = jax.sharding.SingleDeviceSharding(pods.devices(f'{gpu}:1', 1)[0])
  arguments = [
    jax.ShapeDtypeStruct(
      x.shape, x.dtype, weak_type=x.weak_type, sharding=sharding
    )
    for x in program.in_avals
  ]
  function = jax.jit(
    core.jaxpr_as_fun(program), out_shardings=sharding, keep_unused=True
  )
  # A call to the host cannot be lowered without a device, so it is left out.
  with mock.patch.object(callback, 'emit_python_callback', _no_callback):
    sizes = memory.of(function.lower(*arguments).compile())
  return sizes.held + sizes.temporary


def of_run(run: Callable[[], Any], kinds: Sequence[str]) -> Needs:
  """Runs a function in an empty folder, and compiles its programs for GPUs."""
  with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
    with recorded() as programs, contextlib.redirect_stdout(sys.stderr):
      run()
  return {gpu: [bytes_on(gpu, x) for x in programs] for gpu in kinds}


def of_config(name: str) -> Needs:
  """Compiles the programs of a shipped config."""
  config = trainer.load_config(name)
  if 'runtime' not in config:  # It meta-trains.
    smoke = trainer.load_config(f'{name}:smoke')
    return of_run(lambda: meta_train.run(smoke, 'run'), list(gpus.GPUS))
  engine = engine_choice.engine_of(config.to_dict())
  if engine == 'spmd' and config.runtime == 'emulate':
    engine = build.experiment(config).engine  # It may have a parameter server.
  if engine == 'spmd':
    return {gpu: [_of_transforms(config, gpu)] for gpu in gpus.GPUS}
  smoke = trainer.load_config(f'{name}:smoke')
  with mock.patch.object(actors, 'Ray', _InThisProcess):
    return of_run(lambda: trainer.run(smoke, 'run'), list(gpus.GPUS))


class _InThisProcess(actors.Emulated, contextlib.nullcontext):
  """Stands for Ray, whose actors would compile in other processes."""

  def __init__(self, *args: Any, **options: Any):
    super().__init__()
    self.enter_result = self


def _of_transforms(config: Any, gpu: str) -> int:
  is_single = config.runtime in ('emulate', 'emulate_on_mesh')
  if is_single:
    config.runtime = 'emulate_on_mesh'
  count = 1 if is_single else config.workers * config.shards
  chips = pods.devices(f'{gpu}:{min(count, _HOST)}', -(-count // _HOST))
  experiment = build.experiment(config, devices=chips)
  return ahead_of_time.programs(experiment, chips[0]).most_bytes


def measure(name: str) -> Needs:
  """Compiles a config or a notebook. Call it in a new process."""
  jax.config.update('jax_platforms', 'cpu')
  jax.config.update('jax_enable_compilation_cache', False)
  gpus.set_flags()
  warnings.simplefilter('ignore')
  notebook = NOTEBOOKS / f'{name}.py'
  if notebook.exists():
    return of_run(lambda: runpy.run_path(str(notebook)), ['t4'])
  jax.config.update('jax_num_cpu_devices', _HOST)
  return of_config(name)


def table(results: dict[str, Needs]) -> reporting.Table:
  """Returns the memory of the largest program of each config and notebook."""
  rows = [
    {
      'Config or notebook': name,
      Column('Programs', '', '.0f'): len(needs['t4']),
      **{
        Column(gpu.upper(), 'GB', '.3f'): max(needs[gpu]) / 1e9
        if needs.get(gpu)
        else None
        for gpu in gpus.GPUS
      },
    }
    for name, needs in results.items()
  ]
  words = 'gpu_programs --workdir=runs/gpus'
  return reporting.Table('gpu_programs', words, rows, 'compiled')


def main(argv: Sequence[str]) -> None:
  """Compiles what the workdir does not have yet, and prints the table."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  notebooks = [x.stem for x in NOTEBOOKS.glob('[0-9]*.py')]
  notebooks.sort(key=lambda name: int(name.partition('_')[0]))
  names = [*loading.shipped(), *notebooks]
  if unknown := set(flags.FLAGS.only) - set(names):
    raise SystemExit(f'--only must be among {names}, got {unknown}')
  folder = pathlib.Path(flags.FLAGS.workdir)
  folder.mkdir(parents=True, exist_ok=True)
  results = {}
  for name in flags.FLAGS.only or names:
    file = folder / f'{name}.json'
    if not file.exists():
      print(name, flush=True)
      with multiprocessing.get_context('spawn').Pool(1) as pool:
        try:
          file.write_text(json.dumps(pool.apply(measure, (name,))))
        except Exception:  # The others still run.
          traceback.print_exc()
          continue
    results[name] = json.loads(file.read_text())
  if failed := [x for x in flags.FLAGS.only or names if x not in results]:
    raise SystemExit(f'these do not compile: {", ".join(failed)}')
  print(table(results).text())


if __name__ == '__main__':
  flags.DEFINE_list('only', [], 'Some configs and notebooks.')
  flags.mark_flag_as_required('workdir')
  app.run(main)

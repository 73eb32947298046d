"""The cells of the benchmarks that only trace or compile, for CPUs, GPUs and TPUs."""

from __future__ import annotations

import importlib.util
import multiprocessing
import sys
from collections.abc import Callable
from concurrent import futures
from pathlib import Path
from typing import Any

from experiments.recheck import cells
from experiments.recheck.cells import cell
from experiments.records import Record


def _with_cuda(function: Callable[..., Any], *args: Any) -> Any:
  """Calls a function in a new process, since JAX looks for its plugin on import."""
  sys.path.insert(0, str(cells.environment('.venv-cuda')))
  spawn = multiprocessing.get_context('spawn')
  with futures.ProcessPoolExecutor(1, spawn) as pool:
    return pool.submit(function, *args).result()


def _require_libtpu() -> None:
  cells.require(importlib.util.find_spec('libtpu'), 'libtpu (the extra aot)')


def _tpus(topology: str, slices: int) -> list[Any]:
  from jax_dsgd.trainer.aot import pods

  _require_libtpu()
  return pods.devices(topology, slices)


def _over_plain(measure: str, method: str) -> float:
  """Returns a measure of the benchmark `updates` on the tree `large`."""
  from experiments.benchmarks import updates

  if updates.MEASURES[measure].needs_libtpu:
    _require_libtpu()
  cases = [updates.Case(x, 'large') for x in ('plain', method)]
  return updates.print_measure(measure, cases, timeout=300)[method]['large']


def _shardings(model: str) -> list[Any]:
  """Returns a model's row of times, and its row of memory."""
  from experiments.benchmarks import sharding_models, shardings
  from jax_dsgd import runtime

  mesh = runtime.make_mesh(devices=_tpus('v5e:2x4', 1), model=8)
  return shardings.compare(sharding_models.PROBLEMS[model](), mesh)


@cell('embedding_groups', 2, 'Link bytes of an average')
def _embedding_groups(stored: Record, folder: Path) -> float:
  import jax

  from experiments.benchmarks import parallel
  from jax_dsgd import planning

  jax.config.update('jax_num_cpu_devices', 8)
  sizes = parallel.embedding(2, rows=1_000_000, width=64, batch=8192)
  return planning.link_bytes('all-reduce', sizes.synchronized, 2) / 1e6


@cell('embedding_steps', ('CPU', 64, 'sparse', 262.144), 'MFLOP')
def _embedding_steps(stored: Record, folder: Path) -> float:
  import jax

  from experiments.benchmarks import parallel

  jax.config.update('jax_num_cpu_devices', 4)
  table = jax.ShapeDtypeStruct((1_024_000, 64), 'float32')
  return parallel.growth(jax.devices(), table, sparse=True).flops / 1e6


@cell('updates_traced', '8bit_server', 'Link bytes')
def _updates_traced(stored: Record, folder: Path) -> float:
  return _over_plain('link', '8bit_server')


@cell('gpu_methods', 'dsgd.sign_momentum', 'Memory traffic, gpt2_layer')
def _gpu_methods(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import gpu_updates

  return _with_cuda(gpu_updates.traffic, 'dsgd.sign_momentum', 'gpt2_layer')


@cell(
  'gpu_compilation', 'error_feedback', 'Tracing and compilation', factor=1.5
)
def _gpu_compilation(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import gpu_updates

  table = _with_cuda(gpu_updates.compilation_table, 1).record()
  return table.cell('error_feedback', 'Tracing and compilation')


@cell('real_sizes', '8B: AdamW, sign_momentum', 'Between workers')
def _real_sizes(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import real_sizes

  size = real_sizes.SIZES['8B']
  cost = _with_cuda(real_sizes.cost, size, 'AdamW', 'sign_momentum')
  print(cost)
  return cost.average / 1e6


@cell('updates_cycles', 'sign', 'large')
def _updates_cycles(stored: Record, folder: Path) -> float:
  return _over_plain('cycles', 'sign')


@cell('offload', 'DiLoCo, offloaded', 'Held between steps')
def _offload(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import offload

  row = offload.measure('diloco', True, _tpus('v5e:2x2', 1))
  return cells.by_title(row, 'Held between steps')


@cell('pretraining', 'gpt2_124m', 'Temporary in training')
def _pretraining(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import pretraining
  from jax_dsgd import trainer

  chips = _tpus('v5e:4x4', 4)
  row = pretraining.measure(trainer.load_config('pretrain:gpt2_124m'), chips)
  return cells.by_title(row, 'Temporary in training')


@cell('billion-pod', 'pod', 'sent to other slices per round')
def _billion_pod(stored: Record, folder: Path) -> float:
  from experiments.benchmarks import pretraining
  from jax_dsgd import trainer

  chips = _tpus('v5e:4x4', 4)
  row = pretraining.measure_round(trainer.load_config('billion:pod'), chips)
  return cells.by_title(row, 'sent to other slices per round')


@cell('shardings_time', 'biased_mlp', 'Time over FSDP')
def _shardings_time(stored: Record, folder: Path) -> float:
  times, _ = _shardings('biased_mlp')
  return cells.by_title(times, 'Time over FSDP')


@cell('shardings_memory', 'biased_mlp', 'Predicted over compiled')
def _shardings_memory(stored: Record, folder: Path) -> float:
  _, memory = _shardings('biased_mlp')
  return cells.by_title(memory, 'Predicted over compiled')

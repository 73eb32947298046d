"""Meshes, the documented programs and `jax-dsgd aot` on described TPU pods. Needs libtpu."""

import importlib.util
import pathlib
import re

import jax
import jax.numpy as jnp
import pytest
from absl import flags
from absl.testing import flagsaver
from jax._src import xla_bridge
from jax.experimental import mesh_utils

from jax_dsgd import ledger, processes, runtime
from jax_dsgd.trainer.aot import pods
from jax_dsgd.trainer.cli import aot, command

pytestmark = [
  pytest.mark.aot,
  pytest.mark.slow,
  pytest.mark.skipif(
    importlib.util.find_spec('libtpu') is None, reason='libtpu is missing'
  ),
]

PROGRAMS = pathlib.Path(__file__).parents[1] / 'programs'


@pytest.mark.parametrize(
  'topology',
  ['v5e:4x4', 'v5e:16x16', 'v6e:4x8', 'v4:2x2x4', 'v5:4x4x4', 'tpu7x:2x2x2'],
)
def test_any_two_axes_fit_on_a_slice(topology):
  chips = pods.devices(topology, 1)
  for count in (1, 2, 3, 4, 8, 16):
    for size in (1, len(chips) // count):
      mesh = runtime.make_mesh(devices=chips, workers=count, model=size)
      assert mesh.devices.shape == (count, size)
      assert set(mesh.devices.flat) == set(chips[: count * size])


def test_workers_stay_inside_their_slices():
  chips = pods.devices('v5e:4x4', 2)
  mesh = runtime.make_mesh(devices=chips, workers=4, model=8)
  expected = mesh_utils.create_hybrid_device_mesh(
    (2, 8), (2, 1), chips, allow_split_physical_axes=True
  )
  assert mesh.devices.tolist() == expected.tolist()
  with pytest.raises(ValueError, match=r'equal size.* takes \[16, 8\] devices'):
    runtime.make_mesh(devices=chips, workers=3, model=8)


@pytest.fixture(autouse=True)
def _forget_the_pod():
  """JAX caches the number of processes of the devices that it was shown."""
  yield
  jax.clear_caches()


def pretend(monkeypatch, topology, slices):
  """Shows a program the chips of a pod as its own."""
  chips = pods.devices(topology, slices)
  for module in (jax, xla_bridge):
    monkeypatch.setattr(module, 'devices', lambda *_: chips)
  monkeypatch.setattr(jax, 'device_count', lambda: len(chips))
  monkeypatch.setattr(processes, 'start', lambda: None)


def sends_between_slices(step, *arguments):
  text = step.lower(*arguments).compile().as_text()
  return any(x.between_slices for x in ledger.collectives(text))


def test_the_program_for_clusters_compiles_for_two_slices(monkeypatch):
  pretend(monkeypatch, 'v5e:4x4', 2)
  source = (PROGRAMS / 'several_processes.py').read_text()
  program = {}
  exec(source[: source.index('\nparams = ')], program)  # The rest computes.
  workers = program['workers']

  def rows(*shape):
    return workers.place(jax.ShapeDtypeStruct((32, *shape), jnp.float32))

  state = workers.init(program['tx'], rows(100))
  batch = {'x': rows(32, 100), 'y': rows(32)}
  assert sends_between_slices(program['train_step'], rows(100), state, batch)


@pytest.mark.parametrize(
  'name',
  [
    'global_jit_compressed',
    'flax_nnx_compressed',
    'sharded_transformer_diloco',
  ],
)
def test_a_whole_program_compiles_for_two_slices(name, monkeypatch):
  pretend(monkeypatch, 'v5e:2x2', 2)
  # `main` is traced and not run, which these two would refuse.
  monkeypatch.setattr(jax, 'set_mesh', lambda mesh: None)
  program = {'__name__': name, 'float': lambda loss: loss}
  exec((PROGRAMS / f'{name}.py').read_text(), program)
  program['STEPS'] = 1

  def main():
    _, program['step'], arguments = program['main']()
    return arguments

  arguments = jax.eval_shape(main)
  assert sends_between_slices(program['step'], *arguments)


@pytest.mark.parametrize(
  ('kind', 'workers', 'examples_per_chip'),
  [('emulate_on_mesh', 8, 60), ('mesh', 3, 80)],
)
def test_the_command_compiles_a_config(
  kind, workers, examples_per_chip, capsys
):
  fields = {'runtime': kind, 'workers': workers, 'batch_size': 240}
  flags.FLAGS.mark_as_parsed()
  with flagsaver.flagsaver(topology='v5e:2x2'):
    aot.main(command.Choice('digits', 'allreduce', fields))
  text = capsys.readouterr().out
  assert 'all-reduce' in text
  assert re.search(r'evaluation +\S+ .?B temporary', text)
  assert ('only 3 of 4 devices' in text) == (workers == 3)
  # An MLP of 64, 256 and 10 units; its input needs no gradient.
  expected = examples_per_chip * 2 * (2 * 64 * 256 + 3 * 256 * 10) / 1e6
  assert re.search(r'(\S+) MFLOP', text)[1] == f'{expected:.2f}'

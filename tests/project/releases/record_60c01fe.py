"""As `record.py`, for the stored files of release 60c01fe, whose modules have other names."""

import importlib
import inspect
import pathlib
import sys
import tarfile
import tempfile

import numpy as np
import program
from configs.launch import asynchronous

import jax_dsgd as dsgd
from experiments import train
from experiments.launch import asynchronous as on_ray


def write(folder):
  for choice, overrides in program.WORKDIRS_60C01FE.items():
    name, variant = choice.split(':')
    config = importlib.import_module(f'configs.{name}').get_config(variant)
    config.update(overrides)
    train.run(config, str(folder / 'workdirs' / name))
  config = asynchronous.get_config('dgs_smoke')
  config.update(program.WORKDIRS['asynchronous:smoke'])
  on_ray.run(config, str(folder / 'workdirs' / 'asynchronous'), address='local')

  members = inspect.getmembers(dsgd.algorithms, inspect.isfunction)
  names = [
    x for x, f in members if 'axis_name' in inspect.signature(f).parameters
  ]
  outcomes = {}
  for name in [*program.CHAINS, *names]:
    rows = program.train(name, program.init(name), program.SAVED)
    with dsgd.checkpoint.Checkpoints(folder / 'checkpoints' / name) as saved:
      saved.save(program.SAVED, rows)
    outcomes[name] = program.outcome(program.train(name, rows, program.MORE))
  np.savez(folder / 'outcomes.npz', **outcomes)
  for name, trace in program.traces().items():
    trace.save(folder / f'{name}.npz')


def without_pictures_and_events(member):
  is_output = member.name.endswith('.png') or 'tfevents' in member.name
  return None if is_output else member


if __name__ == '__main__':
  with tempfile.TemporaryDirectory() as temporary:
    write(pathlib.Path(temporary))
    with tarfile.open(f'{sys.argv[1]}/stored.tar.xz', 'w:xz') as archive:
      archive.add(temporary, '.', filter=without_pictures_and_events)

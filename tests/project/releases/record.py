"""Records a release: its interface, and files that it has written.

Run it in a checkout of the release, with the folder to write to:

  PYTHONPATH=. python PATH/TO/record.py PATH/TO/releases/COMMIT
"""

import importlib
import json
import pathlib
import sys
import tarfile
import tempfile
from unittest import mock

import interface
import numpy as np


def configs():
  """The fields of each variant of each config, without those that all have."""
  from configs import base

  common = base.get_base().to_dict()
  found = {}
  for name, source in interface.modules('.'):
    if name.startswith('configs.') and 'def get_config' in source:
      module = importlib.import_module(name)
      with mock.patch.object(
        module.base, 'select', wraps=base.select
      ) as select:
        module.get_config()
      for variant in select.call_args.args[1]:
        fields = set(interface.fields(module.get_config(variant).to_dict()))
        found[f'{name}:{variant}'] = sorted(
          fields - set(interface.fields(common))
        )
  return {'defaults': common, 'configs': found}


def write_interface(file):
  commands = [
    x for x, source in interface.modules('.') if "== '__main__'" in source
  ]
  sections = {
    'commands': interface.commands(commands),
    'names': interface.names('.'),
    **configs(),
  }
  rows = ([kind, *item] for kind, x in sections.items() for item in x.items())
  file.write_text(''.join(json.dumps(row) + '\n' for row in rows))


def write_library_files(folder):
  import jax
  import program

  import jax_dsgd as dsgd

  names = [x for x in dir(dsgd.algorithms) if not x.startswith('_')]
  outcomes = {}
  for name in names:
    rows = program.train(name, program.init(name), program.SAVED)
    with dsgd.checkpoint.Checkpoints(folder / 'checkpoints' / name) as saved:
      saved.save(program.SAVED, rows)
    outcomes[name] = program.outcome(program.train(name, rows, program.MORE))
  np.savez(folder / 'outcomes.npz', **outcomes)
  for name, trace in program.traces().items():
    trace.save(folder / f'{name}.npz')
  dsgd.learned.save_theta(folder, dsgd.learned.initial_theta(jax.random.key(0)))


def write_workdirs(folder):
  import program

  from experiments import train
  from experiments.servers import run

  for choice, overrides in program.WORKDIRS.items():
    name, variant = choice.split(':')
    config = importlib.import_module(f'configs.{name}').get_config(variant)
    for field, value in overrides.items():
      config[field] = value
    if name == 'asynchronous':
      run.run(config, str(folder / name), address='local')
    else:
      train.run(config, str(folder / name))


def without_pictures_and_events(member):
  is_output = member.name.endswith('.png') or 'tfevents' in member.name
  return None if is_output else member


def main(output):
  output.mkdir(exist_ok=True)
  write_interface(output / 'interface.jsonl')
  with tempfile.TemporaryDirectory() as folder:
    write_workdirs(pathlib.Path(folder, 'workdirs'))
    write_library_files(pathlib.Path(folder))
    with tarfile.open(output / 'stored.tar.xz', 'w:xz') as archive:
      archive.add(folder, '.', filter=without_pictures_and_events)


if __name__ == '__main__':
  main(pathlib.Path(sys.argv[1]))

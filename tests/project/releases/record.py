"""Records a release: its interface, and files that it has written.

List only what is new in it: in `OF_RELEASE` of `runs`, `own_states` and `keras_files`, and
in `NEW_FILES` below. Then run this in a checkout of the release, with the folder to write to:

  PYTHONPATH=$PWD python PATH/TO/record.py PATH/TO/releases/COMMIT

Then run `record_own_states.py` and `record_keras_files.py` in the same way, if the release
has cases for them.
"""

import contextlib
import importlib
import json
import pathlib
import shutil
import sys
import tarfile
import tempfile
from unittest import mock

import interface
import numpy as np
import public
import runs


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


def choices():
  """The names that a config may give to each kind of object."""
  from jax_dsgd.trainer.assembly import names

  def ours(kind):
    functions = names.candidates(kind).items()
    return sorted(
      k for k, x in functions if x.__module__.startswith('jax_dsgd')
    )

  return {kind: ours(kind) for kind in names._NAMESPACES if ours(kind)}


def arguments(listed):
  """The signatures of the functions that only a config can name, by 'kind:name'."""
  from jax_dsgd.trainer.assembly import names

  known = [getattr(importlib.import_module(x), name) for x, name in listed]
  return {
    f'{kind}:{name}': interface.signature(function)
    for kind, found in choices().items()
    for name, function in sorted(names.candidates(kind).items())
    if name in found and not any(function is x for x in known)
  }


def write_interface(file):
  names = public.listed() | public.used()
  sections = {
    'commands': interface.commands(public.commands()),
    'names': interface.signatures(names),
    'choices': choices(),
    'arguments': arguments(names),
    **configs(),
  }
  rows = ([kind, *item] for kind, x in sections.items() for item in x.items())
  # A name or config that another release has recorded alike is tested there. The first release
  # does not count, since its tests have exceptions.
  known = {
    line
    for other in file.parents[1].glob('*/interface.jsonl')
    if other.parent.name not in ('60c01fe', file.parent.name)
    for line in other.read_text().splitlines()
    if line.startswith(('["names"', '["configs"'))
  }
  lines = (json.dumps(row) for row in rows)
  file.write_text(''.join(f'{x}\n' for x in lines if x not in known))


def write_library_files(folder):
  import jax
  import program

  import jax_dsgd as dsgd

  outcomes = {}
  for name in [*program.CHAINS, *program.FAMILIES, *dsgd.algorithms.__all__]:
    rows = program.train(name, program.init(name), program.SAVED)
    with dsgd.checkpoint.Checkpoints(folder / 'checkpoints' / name) as saved:
      saved.save(program.SAVED, rows)
    outcomes[name] = program.outcome(program.train(name, rows, program.MORE))
  np.savez(folder / 'outcomes.npz', **outcomes)
  for name, trace in program.traces().items():
    trace.save(folder / f'{name}.npz')
  program.on_sites(folder / 'sites', program.SAVED, absences=[(2, 2, 4)])
  with tempfile.TemporaryDirectory() as copy:
    shutil.copytree(folder / 'sites', copy, dirs_exist_ok=True)
    run = program.on_sites(copy, program.SAVED + program.MORE)
  np.savez(folder / 'sites.npz', **run.params)
  dsgd.learned.save_theta(folder, dsgd.learned.initial_theta(jax.random.key(0)))


def write_wide_theta(folder):
  """Weights with a limit on the fan-in have a third scale."""
  from jax_dsgd import learned

  learned.save_theta(folder, learned.trained_theta('lopt_a_wide'))


# The library's files of a release that is not in `runs.COMPLETE`
NEW_FILES = {'4be988b2': write_wide_theta}


def waiting_for_checkpoints():
  """Across sites, a short run would end before its first checkpoint has arrived."""
  from jax_dsgd import actors

  save = actors.Sites.checkpoint
  return mock.patch.object(
    actors.Sites, 'checkpoint', lambda self, **_: save(self, wait=True)
  )


def write_workdirs(release):
  from jax_dsgd import trainer
  from jax_dsgd.trainer import sweeps

  runs.write_inputs()
  for name in runs.OF_RELEASE.get(release, ()):
    trainer.run(runs.config(name), f'workdirs/{name}')
    trainer.export(f'workdirs/{name}', f'exports/{name}')
  if release in runs.COMPLETE:
    sweeps.run(runs.sweep(), 'sweep')


def without_owner(member):
  return member.replace(uid=0, gid=0, uname='', gname='', deep=False)


def shrink_pictures(folder):
  """Keeps the names and the metadata of the figures, at a hundredth of the size."""
  from PIL import Image, PngImagePlugin

  for file in folder.rglob('*.png'):
    with Image.open(file) as picture:
      metadata = PngImagePlugin.PngInfo()
      for key, value in picture.text.items():
        metadata.add_text(key, value)
      small = picture.resize((16, 16))
    small.save(file, pnginfo=metadata)


def use_this_checkout():
  import jax

  import jax_dsgd

  if pathlib.Path(jax_dsgd.__file__).parents[1] != pathlib.Path.cwd():
    sys.exit(f'jax_dsgd must be of this checkout, got {jax_dsgd.__file__}')
  jax.config.update('jax_num_cpu_devices', 8)


def write_cases(name, of_release, write):
  """Writes an archive with one folder per case, into the folder that the command names."""
  output = pathlib.Path(sys.argv[1])
  with tempfile.TemporaryDirectory() as folder:
    for case in of_release[output.name]:
      write(case, pathlib.Path(folder, case))
    with tarfile.open(output / name, 'w:xz') as archive:
      archive.add(folder, '.', filter=without_owner)


def main(output):
  use_this_checkout()
  output.mkdir(exist_ok=True)
  write_interface(output / 'interface.jsonl')
  with tempfile.TemporaryDirectory() as folder:
    # TensorBoard puts the name of the host into those of its files.
    host = mock.patch('tensorboardX.event_file_writer.socket')
    with contextlib.chdir(folder), host as socket:
      socket.gethostname.return_value = 'host'
      with waiting_for_checkpoints():
        write_workdirs(output.name)
    shrink_pictures(pathlib.Path(folder))
    if output.name in runs.COMPLETE:
      write_library_files(pathlib.Path(folder))
    elif output.name in NEW_FILES:
      NEW_FILES[output.name](pathlib.Path(folder))
    with tarfile.open(output / 'stored.tar.xz', 'w:xz') as archive:
      archive.add(folder, '.', filter=without_owner)


if __name__ == '__main__':
  main(pathlib.Path(sys.argv[1]))

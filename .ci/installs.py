"""Installs the package without our pins, as a user does, and trains with it.

  python .ci/installs.py newest   # what pip chooses today
  python .ci/installs.py lowest   # each dependency at its floor in setup.cfg

The new environment has the Python that runs this file. It needs only the
standard library and a package index.
"""

from __future__ import annotations

import argparse
import configparser
import json
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import venv

ROOT = pathlib.Path(__file__).resolve().parents[1]
SOURCES = 'jax_dsgd configs setup.cfg pyproject.toml README.md LICENSE'.split()
FINETUNE = (
  'train --config=finetune:smoke --config.dataset.path=my.txt --workdir=text '
  '--config.model.lora_rank=2 --config.algorithm.inner.learning_rate=0.01'
)
MAKE_TRAIN = 'sweep --config=methods --workdir=runs/methods'
COMMANDS = (
  'train --config=shakespeare:smoke --workdir=run',
  'train --config=digits:smoke --config.dataset={"name":"arrays","path":"my.csv"} '
  '--config.workers=2 --config.split={"name":"iid"} --workdir=table',
  f'{FINETUNE} --config.steps=4',
  f'{FINETUNE} --config.steps=8',
  'export --workdir=text --out=my_model',
  'report run',
  'train --config=pipeline:smoke --config.runtime=mesh --workdir=pipeline',
)


def floors() -> dict[str, str]:
  """Returns the lowest allowed version of each package that the extra `lm` installs."""
  setup = configparser.ConfigParser()
  setup.read(ROOT / 'setup.cfg', encoding='utf-8')
  text = setup['options']['install_requires']
  text += setup['options.extras_require']['lm']
  return dict(re.findall(r'^([\w-]+)(?:\[.*\])?>=([\d.]+)', text, re.MULTILINE))


def install(folder: pathlib.Path, *, lowest: bool) -> pathlib.Path:
  """Installs a wheel into a new environment, and returns the folder of its commands.

  The README's programs run first with the library alone, which allows a newer JAX.
  """
  # A copy, since the build leaves files beside its source.
  source = folder / 'source'
  source.mkdir()
  for name in SOURCES:
    copy = shutil.copytree if (ROOT / name).is_dir() else shutil.copy
    copy(ROOT / name, source / name)
  venv.create(folder / 'environment', with_pip=True)
  commands = folder / 'environment' / 'bin'
  pip = [commands / 'python', '-m', 'pip', '--disable-pip-version-check']
  pins = [f'{name}=={x}' for name, x in floors().items()] if lowest else []
  for package in ('.[lm]',) if lowest else ('.', '.[lm]'):
    install = [*pip, 'install', '-qq', package, 'pytest', *pins]
    subprocess.run(install, cwd=source, check=True)
    subprocess.run([*pip, 'freeze'], check=True)
    run_readme(commands, folder)
    if package == '.':
      require_pinned_jax(commands, 'newest.txt')
  return commands


def run_readme(commands: pathlib.Path, folder: pathlib.Path) -> None:
  """Runs the README's programs outside of the checkout, and compares what they print."""
  test = ROOT / 'tests' / 'project' / 'pages_test.py'
  alone = ['-c', os.devnull, '--noconftest', '-p', 'no:cacheprovider']
  pytest = [commands / 'pytest', '-q', '--disable-warnings', *alone]
  subprocess.run([*pytest, test, '-k', 'README'], cwd=folder, check=True)


def require_pinned_jax(commands: pathlib.Path, file: str) -> None:
  """Raises unless CI pins the JAX that pip has chosen, from Python 3.12 on in this file."""
  program = 'import jax; print(jax.__version__)'
  output = subprocess.check_output(
    [commands / 'python', '-c', program], text=True
  )
  file = 'py311.txt' if sys.version_info < (3, 12) else file
  pin = f'jax=={output.strip()}'
  if pin not in (ROOT / 'constraints' / file).read_text().split():
    raise SystemExit(f'constraints/{file} must have {pin}, which pip installs')


def train(commands: pathlib.Path, folder: pathlib.Path, *more: str) -> None:
  """Trains, resumes and exports in an empty folder. Raises if a step fails."""
  folder.mkdir()
  (folder / 'my.txt').write_text('To be, or not to be.\n' * 200)
  rows = (f'{i % 7},{i % 3},{"ab"[i % 7 > 3]}\n' for i in range(400))
  (folder / 'my.csv').write_text('x,y,label\n' + ''.join(rows))
  for command in (*COMMANDS, *more):
    print(f'$ jax-dsgd {command}', flush=True)
    subprocess.run(
      [commands / 'jax-dsgd', *command.split()], cwd=folder, check=True
    )

  lines = (folder / 'text' / 'metrics.jsonl').read_text().splitlines()
  first, resumed = map(json.loads, lines)
  if not resumed['test_loss'] < first['test_loss']:
    raise SystemExit(f'the resumed run must lower the test loss, got {lines}')
  if not (folder / 'my_model' / 'model.safetensors').stat().st_size:
    raise SystemExit('the exported model is empty')


def main() -> None:
  """Checks the versions that the command line chooses."""
  parser = argparse.ArgumentParser(description=__doc__)
  parser.add_argument('versions', choices=('newest', 'lowest'))
  parser.add_argument(
    '--folder', help='A new folder that keeps the environment.'
  )
  flags = parser.parse_args()
  with tempfile.TemporaryDirectory() as temporary:
    folder = pathlib.Path(flags.folder or temporary).resolve()
    folder.mkdir(exist_ok=True)
    commands = install(folder, lowest=flags.versions == 'lowest')
    if flags.versions == 'lowest':
      train(commands, folder / 'empty')
    else:
      train(commands, folder / 'empty', MAKE_TRAIN)
      require_pinned_jax(commands, 'py313.txt')
  print(f'the {flags.versions} versions train, resume and export')


if __name__ == '__main__':
  main()

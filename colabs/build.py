"""Makes the notebooks from the scripts beside it, and runs them as Colab does.

`make notebooks` calls it; with `NOTEBOOKS=02_compression` it makes only one. The
library comes from a wheel, into an empty folder without this repository. A
notebook keeps its outputs, so that it can be read without running it.

If `url` in setup.cfg names a repository, the first cell installs the library
from there, and a badge opens the notebook in Colab. While it is empty, the
first cell asks for a wheel.
"""

from __future__ import annotations

import base64
import configparser
import io
import os
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
import textwrap

import jupytext
import nbclient
import nbformat
from PIL import Image

ROOT = pathlib.Path(__file__).parent.parent
SCRIPTS = sorted((ROOT / 'colabs').glob('[0-9]*.py'))
_COLAB = 'https://colab.research.google.com'
_PALETTE = Image.Quantize.FASTOCTREE  # keeps the colors of thin lines


def address() -> str:
  """Returns where the project is published, from setup.cfg; '' if nowhere."""
  config = configparser.ConfigParser()
  config.read(ROOT / 'setup.cfg', encoding='utf-8')
  return config.get('metadata', 'url', fallback='').strip().rstrip('/')


def first_cell(url: str, *, uses_flax: bool, extra: str = '') -> str:
  """Returns the code that installs the library in Colab, and nowhere else."""
  # Colab has a Flax that does not work with its JAX.
  flax = ' flax' if uses_flax else ''
  if url:
    install = f'%pip install -q --upgrade jax-dsgd{extra}@git+{url}{flax} -c keep_jax.txt'
  else:
    install = f"""\
from google.colab import files

print('Upload the wheel of jax_dsgd. `make wheel` writes it to dist/.')
wheel = ' '.join(files.upload())
%pip install -q --upgrade {{wheel}}{extra}{flax} -c keep_jax.txt"""
  return f"""\
# Installs the library in Colab. Elsewhere this cell does nothing.
import importlib.util
import sys
from importlib.metadata import version

if 'google.colab' in sys.modules and not importlib.util.find_spec('jax_dsgd'):
  print('pip may report that datasets needs an older fsspec than Orbax does.')
  print('This notebook does not use datasets, so you can go on.')
  # Keep the JAX that matches the TPU or GPU plugin, and Colab's own requests.
  with open('keep_jax.txt', 'w') as constraints:
    for name in ('jax', 'jaxlib', 'requests'):
      print(f'{{name}}=={{version(name)}}', file=constraints)
{textwrap.indent(install, '  ')}"""


def convert(script: pathlib.Path, url: str) -> nbformat.NotebookNode:
  """Returns the notebook of a script, with its badge and its first cell."""
  notebook = jupytext.read(script)
  title = notebook.cells[0]
  if url.startswith('https://github.com/'):
    path = url.removeprefix('https://github.com/').removesuffix('.git')
    target = f'{_COLAB}/github/{path}/blob/main/colabs/{script.stem}.ipynb'
    badge = f'[![Open in Colab]({_COLAB}/assets/colab-badge.svg)]({target})'
    title.source = f'{badge}\n\n{title.source}'
  source = '\n'.join(cell.source for cell in notebook.cells)
  extra = '[lm]' if re.search(r'jax_dsgd(\.| import )trainer', source) else ''
  uses_flax = bool(extra) or 'from flax' in source
  extra = '[keras]' if 'import keras' in source else extra
  extra = '[async]' if 'across_sites' in source else extra
  install = nbformat.v4.new_code_cell(
    first_cell(url, uses_flax=uses_flax, extra=extra)
  )
  notebook.cells.insert(1, install)

  # The same text gives the same file.
  for i, cell in enumerate(notebook.cells):
    cell.id = str(i)
    cell.metadata = {}
  notebook.metadata = {
    'kernelspec': {
      'display_name': 'Python 3',
      'language': 'python',
      'name': 'python3',
    }
  }
  notebook.nbformat_minor = 5
  return notebook


def install_library(folder: pathlib.Path) -> pathlib.Path:
  """Builds a wheel, installs it into an empty folder, and returns the wheel."""
  # A copy, since the build leaves files beside its source.
  source = folder / 'source'
  for name in ('jax_dsgd', 'configs'):
    shutil.copytree(ROOT / name, source / name)
  for name in ('setup.cfg', 'pyproject.toml', 'README.md', 'LICENSE'):
    shutil.copy(ROOT / name, source)

  pip = [sys.executable, '-m', 'pip', '--disable-pip-version-check']
  wheels = folder / 'wheels'
  build = [*pip, 'wheel', '-qq', '--no-deps', '-w', wheels, source]
  subprocess.run(build, check=True)
  (wheel,) = wheels.iterdir()
  install = [*pip, 'install', '-qq', '--no-deps', '-t', folder / 'library']
  subprocess.run([*install, wheel], check=True)
  return wheel


def execute(notebook: nbformat.NotebookNode, library: pathlib.Path) -> None:
  """Runs a notebook in an empty folder, and keeps its outputs.

  Args:
    notebook: is changed.
    library: the folder in which the library is installed.
  """
  with tempfile.TemporaryDirectory() as empty:
    client = nbclient.NotebookClient(
      notebook, timeout=300, record_timing=False, resources={}
    )
    client.execute(cwd=empty, env={**os.environ, 'PYTHONPATH': str(library)})
  notebook.metadata.pop('language_info', None)


def shrink(notebook: nbformat.NotebookNode) -> None:
  """Removes messages of this machine, and stores figures with 256 colors."""
  for cell in notebook.cells:
    if cell.cell_type == 'code':
      cell.outputs = [x for x in cell.outputs if x.get('name') != 'stderr']
      for output in cell.outputs:
        if 'image/png' in output.get('data', {}):
          figure = Image.open(
            io.BytesIO(base64.b64decode(output.data['image/png']))
          )
          file = io.BytesIO()
          palette = figure.convert('RGB').quantize(256, _PALETTE)
          palette.save(file, 'png', optimize=True)
          output.data['image/png'] = base64.b64encode(file.getvalue()).decode()


def main(names: list[str]) -> None:
  """Makes the notebooks with these names, or all of them."""
  known = [path.stem for path in SCRIPTS]
  if unknown := sorted(set(names) - set(known)):
    raise ValueError(f'the notebooks must be among {known}, got {unknown}')
  scripts = [path for path in SCRIPTS if not names or path.stem in names]
  with tempfile.TemporaryDirectory() as folder:
    folder = pathlib.Path(folder)
    install_library(folder)
    for script in scripts:
      notebook = convert(script, address())
      execute(notebook, folder / 'library')
      shrink(notebook)
      path = script.with_suffix('.ipynb')
      nbformat.write(notebook, path)
      print(f'{path.relative_to(ROOT)}: {path.stat().st_size / 1e3:.0f} kB')


if __name__ == '__main__':
  main(sys.argv[1:])

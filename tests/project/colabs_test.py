"""The notebooks run as in Colab: the library comes from a wheel, without this repository."""

import re
import subprocess
import sys
from unittest import mock

import jax
import jaxlib
import nbformat
import pytest
import requests
from IPython.core.inputtransformer2 import TransformerManager

from colabs import build

every_script = pytest.mark.parametrize(
  'script', build.SCRIPTS, ids=lambda path: path.stem
)
# From nbclient; a notebook runs in its own process.
ignore_warnings = pytest.mark.filterwarnings('ignore')


def outputs(notebook):
  return [x for cell in notebook.cells for x in cell.get('outputs', [])]


@pytest.fixture(scope='module')
def installed(tmp_path_factory):
  """A folder with the library, and its wheel."""
  folder = tmp_path_factory.mktemp('installed')
  return folder / 'library', build.install_library(folder)


@every_script
def test_a_stored_notebook_is_made_from_its_script_and_shows_a_figure(script):
  path = script.with_suffix('.ipynb')
  stored = nbformat.read(path, as_version=4)
  expected = build.convert(script, build.address())
  assert [(cell.cell_type, cell.source) for cell in stored.cells] == [
    (cell.cell_type, cell.source) for cell in expected.cells
  ], f'run: make notebooks NOTEBOOKS={script.stem}'
  assert any('image/png' in x.get('data', {}) for x in outputs(stored))
  assert path.stat().st_size < 300e3


@pytest.mark.slow
@pytest.mark.notebook
@every_script
@ignore_warnings
def test_a_notebook_runs_without_warnings(script, installed):
  notebook = build.convert(script, build.address())
  build.execute(notebook, installed[0])
  messages = [x.text for x in outputs(notebook) if x.get('name') == 'stderr']
  assert not any('Warning' in message for message in messages), messages


@pytest.mark.slow
@pytest.mark.notebook
@ignore_warnings
def test_the_first_cell_installs_an_uploaded_wheel(
  installed, tmp_path, monkeypatch
):
  # A module like Colab's, whose upload puts the wheel into the current folder.
  colab = tmp_path / 'google' / 'colab'
  colab.mkdir(parents=True)
  (colab / '__init__.py').touch()
  (colab / 'files.py').write_text(f"""
import shutil
def upload():
  shutil.copy({str(installed[1])!r}, '.')
  return {{{installed[1].name!r}: b''}}
""")
  # pip installs into that folder too, and nothing else.
  monkeypatch.setenv('PIP_TARGET', str(tmp_path))
  monkeypatch.setenv('PIP_NO_DEPS', '1')

  code = [
    'import google.colab',
    # The cell must install, even if the library is installed here.
    build.first_cell('', uses_flax=False).replace("'jax_dsgd'", "'missing'"),
    "print(importlib.util.find_spec('jax_dsgd').origin)",
  ]
  notebook = nbformat.v4.new_notebook()
  notebook.cells = [nbformat.v4.new_code_cell(cell) for cell in code]
  build.execute(notebook, tmp_path)
  text = ''.join(x.text for x in outputs(notebook) if x.get('name') == 'stdout')
  assert str(tmp_path / 'jax_dsgd') in text
  assert not (tmp_path / 'experiments').exists()


@pytest.mark.parametrize('url', ['', 'https://github.com/owner/name'])
def test_the_first_cell_keeps_the_installed_jax(url, monkeypatch, tmp_path):
  """Otherwise the newest Flax may upgrade JAX, but not the accelerator's plugin."""
  cell = TransformerManager().transform_cell(
    build.first_cell(url, uses_flax=True)
  )
  monkeypatch.setitem(sys.modules, 'google.colab', mock.MagicMock())
  monkeypatch.chdir(tmp_path)
  shell = mock.Mock()
  with mock.patch('importlib.util.find_spec', return_value=None):
    exec(cell, {'get_ipython': lambda: shell})
  _, constraints = shell.run_line_magic.call_args.args[1].split(' -c ')
  pins = (tmp_path / constraints).read_text().split()
  assert pins == [
    f'{x.__name__}=={x.__version__}' for x in (jax, jaxlib, requests)
  ]


def test_a_published_address_stands_in_badges_and_first_cells():
  url = 'https://github.com/owner/name'
  notebook = build.convert(build.SCRIPTS[0], url)
  badge = f'/github/owner/name/blob/main/colabs/{build.SCRIPTS[0].stem}.ipynb'
  assert badge in notebook.cells[0].source
  assert f'jax-dsgd@git+{url} flax' in notebook.cells[1].source
  assert 'upload' not in notebook.cells[1].source


def test_the_index_and_the_titles_follow_the_numbers_of_the_files():
  index = (build.ROOT / 'colabs' / 'README.md').read_text()
  links = re.findall(r'\]\((\w+)\.ipynb\)', index)
  assert links == [script.stem for script in build.SCRIPTS]
  for number, script in enumerate(build.SCRIPTS, start=1):
    assert script.stem.startswith(f'{number:02}_')
    assert f'\n# # {number}. ' in script.read_text()


@pytest.mark.parametrize(
  ('method', 'lesson'),
  [
    ('quantized_all_reduce', 1),
    ('compression', 2),
    ('sign_momentum', 3),
    ('gossip', 5),
  ],
)
def test_no_notebook_uses_a_method_before_its_lesson(method, lesson):
  uses = [f'dsgd.{method}(' in x.read_text() for x in build.SCRIPTS]
  assert uses.index(True) + 1 == lesson


def test_an_unknown_notebook_raises():
  with pytest.raises(ValueError, match=r"02_compression.*got \['3_compression"):
    build.main(['3_compression'])


def test_make_wheel_needs_no_development_environment():
  command = ['make', '--dry-run', '--always-make', 'wheel']
  commands = subprocess.check_output(command, cwd=build.ROOT, text=True)
  assert 'pip wheel' in commands
  assert 'pip install' not in commands
  assert '-m venv' not in commands

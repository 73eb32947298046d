"""The bounds of dependencies, and one line for an extra that is missing."""

import configparser
import importlib
import pathlib
import re
import runpy
import sys

import pytest

from jax_dsgd.trainer import extras
from jax_dsgd.trainer.config import errors

ROOT = pathlib.Path(__file__).parents[2]


@pytest.fixture(scope='module')
def setup():
  parser = configparser.ConfigParser()
  parser.read(ROOT / 'setup.cfg')
  return parser


def test_every_dependency_has_a_floor_that_make_installs_tries(setup):
  required = setup['options']['install_requires']
  required += setup['options.extras_require']['lm']
  floors = runpy.run_path(ROOT / '.ci' / 'installs.py')['floors']()
  assert floors.keys() == set(re.findall(r'^[\w-]+', required, re.MULTILINE))


def test_every_flax_comes_with_the_bound_on_jax(setup):
  with_flax = [
    x.split() for x in setup['options.extras_require'].values() if 'flax' in x
  ]
  assert with_flax
  assert all('jax<0.12.2' in x for x in with_flax)


def test_the_extras_for_accelerators_are_those_of_jax(setup):
  """JAX's wheels for CUDA 12 refuse an A100 after 0.12.2."""
  for extra in ('cuda', 'cuda13', 'tpu'):
    assert setup['options.extras_require'][extra].split() == [f'jax[{extra}]']


@pytest.mark.parametrize(
  ('default', 'installed', 'expected'),
  [(12, None, 12), (13, None, 13), (12, 13, 13)],
)
def test_make_installs_the_plugin_that_jax_would_have(
  default, installed, expected, monkeypatch
):
  packages = runpy.run_path(ROOT / '.ci' / 'cuda.py')['packages']
  requirements = [
    'jax-cuda12-plugin[with-cuda]>=1; extra == "cuda12"',
    f'jax-cuda{default}-plugin[with-cuda]>=1; extra == "cuda"',
  ]
  with monkeypatch.context() as patch:
    patch.setattr('importlib.metadata.requires', lambda _: requirements)
    plugin = f'jax_cuda{installed}_plugin'
    patch.setattr('importlib.util.find_spec', lambda name: name == plugin)
    plugin, _, *compiler = packages()
  assert plugin.startswith(f'jax-cuda{expected}-plugin==')
  pins = (ROOT / 'constraints' / 'cuda.txt').read_text()
  assert all(f'\n{x}=={expected}.' in pins for x in compiler)


@pytest.fixture
def broken(monkeypatch, tmp_path):
  """`broken(package)` replaces a package by one that fails on import."""

  def install(package):
    (tmp_path / f'{package}.py').write_text('from jax import _removed')
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, package, raising=False)

  return install


def test_a_missing_extra_is_one_line_with_its_field(monkeypatch):
  monkeypatch.setitem(sys.modules, 'grain', None)
  line = r"^data: grain is not installed: pip install 'jax-dsgd\[lm\]'[^\n]*$"
  with pytest.raises(errors.ConfigError, match=line):
    with errors.config_errors('data'):
      extras.require('lm')


def test_a_broken_package_keeps_its_own_error(broken):
  broken('grain')
  with pytest.raises(ImportError, match="^cannot import name '_removed'"):
    with errors.config_errors('data'):
      extras.require('lm')
      importlib.import_module('grain')


def test_the_advice_keeps_an_installed_plugin_at_the_version_of_jax(broken):
  broken('libtpu')
  with pytest.raises(ImportError, match=r"'jax-dsgd\[lm\]' 'jax\[tpu\]'$"):
    extras.require_module('absent', 'lm')

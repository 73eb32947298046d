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

"""The bounds of dependencies, and one line for packages that do not fit together."""

import configparser
import importlib
import pathlib
import re
import runpy
import sys

import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.cli import main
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
  assert all(f'jax<{extras._JAX_TOO_NEW}' in x for x in with_flax)


@pytest.fixture
def installed(monkeypatch, tmp_path):
  """`installed(package, **versions)` replaces a package by one that fails on import."""

  def install(package, **versions):
    (tmp_path / f'{package}.py').write_text('from jax import _removed')
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, package, raising=False)
    monkeypatch.setattr('importlib.metadata.version', versions.__getitem__)

  return install


@pytest.mark.parametrize(
  ('jax', 'advice'), [('0.12.2', "'jax<0.12.2'"), ('0.12.0.1', 'jax==0.12.0.1')]
)
def test_a_broken_flax_is_named_in_one_line(
  installed, monkeypatch, jax, advice
):
  installed('flax', flax='0.12.7', jax=jax)
  for module in ('cli.export', 'exporting'):
    monkeypatch.delitem(sys.modules, f'jax_dsgd.trainer.{module}', False)
  monkeypatch.delattr(trainer, 'exporting', raising=False)
  line = (
    f'flax 0.12.7 cannot be imported beside jax {jax}: '
    f'pip install --upgrade flax {advice}  # ImportError: [^\n]*$'
  )
  with pytest.raises(SystemExit, match=f'^error: {line}'):
    main.execute('export')
  with pytest.raises(ImportError, match=f'^{line}'):
    trainer.export  # noqa: B018


def test_a_package_that_breaks_later_is_named_with_its_field(installed):
  installed('grain', grain='0.2.12', jax='0.10.2')
  with pytest.raises(errors.ConfigError, match='^data: grain 0.2.12 cannot be'):
    with errors.config_errors('data'):
      importlib.import_module('grain')


def test_a_bug_in_another_module_keeps_its_traceback(installed):
  installed('my_model')
  with pytest.raises(ImportError, match="^cannot import name '_removed'"):
    with extras.naming_broken_packages():
      importlib.import_module('my_model')


def test_an_old_version_is_refused(installed):
  installed('unused', old='0.36.2', new='1.0.0')
  extras.require_version('new', '1.0')
  with pytest.raises(ImportError, match="pip install 'old>=1.0'$"):
    extras.require_version('old', '1.0')


def test_the_advice_keeps_an_installed_plugin_at_the_version_of_jax(installed):
  installed('libtpu')
  installed('flax', flax='0.12.7', jax='0.12.2')
  with pytest.raises(ImportError, match=r"'jax-dsgd\[lm\]' 'jax\[tpu\]'$"):
    extras.require_module('absent', 'lm')
  with pytest.raises(ImportError, match=r"'jax<0.12.2' 'jax\[tpu\]'"):
    with extras.naming_broken_packages():
      importlib.import_module('flax')

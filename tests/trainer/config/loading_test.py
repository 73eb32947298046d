"""Configs by name, overrides, and the table of fields."""

import json

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from jax_dsgd import trainer
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import base, loading, schema
from jax_dsgd.trainer.models.language import config_json
from jax_dsgd.trainer.results import metrics

SCALARS = (
  st.none()
  | st.booleans()
  | st.integers()
  | st.floats(allow_nan=False, allow_infinity=False)
  | st.text()
  | st.text('01e.,_-[]{}()\'" ')
)
VALUES = SCALARS | st.lists(SCALARS) | st.tuples(SCALARS, SCALARS)


@pytest.mark.slow
@given(VALUES)
@example('2020')
@example('true')
@example('{[]}')
def test_a_printed_flag_gives_its_value_back(value):
  flags = loading.as_flags('digits', None, {'dataset.path': value})
  _, overrides = command.take_overrides(flags)
  assert repr(overrides) == repr({'dataset.path': value})


@given(st.lists(st.text('abc', min_size=1), min_size=1, max_size=3), VALUES)
def test_an_override_sets_its_field_and_no_other(path, value):
  config = base.get_base()
  expected = config.to_dict()
  loading.override(config, {'.'.join(['model', *path]): value})
  for key in reversed(path):
    value = {key: value}
  expected['model'] |= value
  assert config.to_dict() == expected


def test_a_name_is_the_shipped_file_from_any_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  by_path = trainer.load_config(f'{loading.shipped()["digits"]}:signum')
  assert trainer.load_config('digits:signum').to_dict() == by_path.to_dict()
  with pytest.raises(trainer.ConfigError, match="did you mean 'digits'"):
    trainer.load_config('digit')


@pytest.mark.parametrize(
  'folder', ['2026-01-02T12:30:00', 'digits:signum', 'own.py:fast']
)
def test_paths_and_variants_may_have_colons(folder, tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  monkeypatch.syspath_prepend(tmp_path)  # Restores sys.path.
  (tmp_path / folder).mkdir()
  (tmp_path / folder / 'config.json').write_text('{"steps": 7}')
  for file in ('own.py', f'{folder}/own.py'):
    (tmp_path / file).write_text(
      'from ml_collections import ConfigDict\n'
      'def get_config(variant=None):\n'
      '  return ConfigDict({"variant": variant})\n'
    )
    assert trainer.load_config(file).variant is None
    for variant in ('fast', 'a:b', 'data/a.json'):
      assert trainer.load_config(f'{file}:{variant}').variant == variant
  assert trainer.load_config(f'{folder}/config.json').steps == 7


def nested(depth):
  return '{"model": ' * depth + '1' + '}' * depth


@pytest.mark.parametrize(
  'text, message',
  [
    (nested(101), 'at most 100 levels'),
    (nested(600), 'at most 100 levels'),  # Only later steps would overflow.
    ('[' * 100_000, 'at most 100 levels'),
    ('[]', 'must be a JSON object'),
    ('{"steps": ', 'must be JSON'),
  ],
  ids=range(5),
)
def test_a_wrong_json_file_gets_one_line(tmp_path, text, message):
  file = tmp_path / 'config.json'
  file.write_text(text)
  with pytest.raises(trainer.ConfigError, match=f'config.json: .*{message}'):
    trainer.load_config(file)
  with pytest.raises(ValueError, match=f'config.json .*{message}'):
    config_json.resolve(str(tmp_path))


def test_the_deepest_json_file_loads(tmp_path):
  (tmp_path / 'config.json').write_text(nested(100))
  config = trainer.load_config(tmp_path / 'config.json')
  assert config.to_dict()['model'] == json.loads(nested(99))


@pytest.mark.parametrize('part', ['-', '1+'])
def test_a_flag_that_is_too_deep_for_python_is_text(part):
  text = part * 100_000 + '1'
  assert loading.parse_value(text) == text


def test_the_table_decides_what_is_valid_and_what_resumes(tmp_path):
  table = schema.FIELDS
  defaults = schema.defaults(table)
  schema.check(defaults, table)
  for name, field in table.items():
    changed = defaults | {name: -1}
    with pytest.raises(trainer.ConfigError, match=f'^config.{name} must'):
      schema.check(changed, table)

    # A workdir that is older than the field has its default.
    older = {key: value for key, value in defaults.items() if key != name}
    metrics.save(tmp_path, metrics.CONFIG, older)
    assert metrics.finished(tmp_path, defaults) is None
    if field.may_change:
      assert metrics.finished(tmp_path, changed) is None
    else:
      with pytest.raises(trainer.ConfigError, match=f'^config.{name} must'):
        metrics.finished(tmp_path, changed)

import gzip
import pathlib
import re

import numpy as np
import pytest

from jax_dsgd.trainer import sweeps, training
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base, errors, loading
from jax_dsgd.trainer.results import metrics

ROOT = pathlib.Path(__file__).parents[2]
NAMES = sorted(
  path.stem
  for path in (ROOT / 'configs').glob('*.py')
  # The last two have their own tests: one runs on Ray, and one is for experiments.meta.train.
  if path.stem not in ('__init__', 'base', 'asynchronous', 'lopt_a')
)


def _path(name):
  return str(ROOT / 'configs' / f'{name}.py')


def _write_idx(path, array):
  header = bytes((0, 0, 8, array.ndim)) + np.array(array.shape, '>u4').tobytes()
  path.write_bytes(gzip.compress(header + array.tobytes()))


@pytest.fixture(scope='session')
def fashion(tmp_path_factory):
  """A folder like Fashion-MNIST's with few images, of class c bright in row c."""
  folder = tmp_path_factory.mktemp('fashion')
  for part, count in (('train', 320), ('t10k', 40)):
    labels = np.arange(count, dtype=np.uint8) % 10
    images = np.zeros((count, 28, 28), np.uint8)
    images[np.arange(count), labels] = 255
    _write_idx(folder / f'{part}-images-idx3-ubyte.gz', images)
    _write_idx(folder / f'{part}-labels-idx1-ubyte.gz', labels)
  return str(folder)


def test_all_are_found():
  assert NAMES == [
    *(
      'adds',
      'adds_label_skew',
      'async_local_sgd',
      'billion',
      'block_cyclic',
      'compose',
      'digits',
      'dlrm',
      'dtfl',
      'failures',
      'fashion',
      'fed_avg',
      'finetune',
      'gossip',
    ),
    *('large_batch', 'local_updates', 'low_communication', 'methods'),
    *('pipeline', 'pipeline_finetune', 'pretrain', 'quadratics'),
    *('shakespeare', 'sharded', 'stragglers'),
  ]


@pytest.mark.sampled
@pytest.mark.parametrize('name', NAMES)
def test_smoke_variant_runs(name, tmp_path, fashion):
  config = loading.load(_path(name)).get_config('smoke')
  if config.dataset.name == 'fashion_mnist':
    config.dataset.directory = fashion
  summary = training.run(config, str(tmp_path))
  assert summary['steps'] == config.steps
  assert np.isfinite(summary['test_loss'])
  assert summary['bytes_sent'] > 0
  assert (tmp_path / 'report.png').is_file()
  assert metrics.read(str(tmp_path))[-1]['step'] == config.steps


@pytest.mark.sampled
@pytest.mark.parametrize('name', NAMES)
def test_every_setting_of_the_sweep_builds(name, fashion):
  runs = sweeps.settings(_path(name))
  assert len({run.name for run in runs}) == len(runs) >= 3
  for run in runs:
    if run.config.dataset.name == 'fashion_mnist':
      run.config.dataset.directory = fashion
    # The fields are checked at full size above. Few steps keep simulations short.
    config = run.config.copy_and_resolve_references()
    if config.model.name == 'pretrained':  # No download
      loading.override(config, {'model.name': 'gpt2', 'model.source': ''})
    if config.model.name == 'pipelined_decoder':
      small = {'model.family': 'gpt2', 'model.source': '', 'model.width': 8}
      loading.override(config, small)
    if config.cluster is not None:
      config.steps = 2 * config.local_steps
    assert build.experiment(config).workers.count == config.workers


@pytest.mark.parametrize('name', loading.shipped())
def test_a_variant_with_the_name_of_a_method_runs_that_method(name):
  module = loading.load(name)
  with pytest.raises(errors.VariantError) as error:
    module.get_config('unknown')
  for variant in error.value.variants:
    for method in base.CALLS:
      if variant in (method, f'gpt2_124m_{method}', f'llama_1b_{method}'):
        algorithm = module.get_config(variant).algorithm
        assert algorithm.name == method and 'optimizer' in algorithm


@pytest.mark.parametrize('name', ['finetune', 'pretrain'])
def test_the_default_is_the_first_method_with_its_own_bits(name):
  algorithm = loading.load_config(name).algorithm
  assert algorithm.name == 'quantized_all_reduce'
  assert 'bits' not in algorithm


def test_digits_sweeps_every_kind_of_method():
  runs = sweeps.settings(_path('digits'))
  variants = 'allreduce topk ef_sign signum choco dsgd local_sgd'.split()
  assert [run.variant for run in runs] == variants
  assert len({run.config.algorithm.name for run in runs}) == 7
  assert {run.config.split.name for run in runs} == {'dirichlet'}
  assert {run.config.split.alpha for run in runs} == {0.3}


@pytest.mark.parametrize('name', NAMES)
def test_the_command_in_a_docstring_runs_its_own_config(name):
  text = loading.load(_path(name)).__doc__
  assert text is not None
  command = re.search(
    r'Command:\s`jax-dsgd sweep --config=(\S+) --workdir=\S+`', text
  )
  assert command is not None
  assert command[1] == name


@pytest.mark.parametrize('name', NAMES)
def test_schedules_follow_the_number_of_steps(name):
  config = loading.load(_path(name)).get_config()
  config.steps = 77
  algorithm = config.to_dict()['algorithm']
  optimizer = algorithm.get('optimizer') or algorithm.get('inner', algorithm)
  rate = optimizer['learning_rate']
  assert rate['decay_steps'] == 77 if isinstance(rate, dict) else rate > 0


@pytest.mark.parametrize('name', NAMES)
def test_an_unknown_variant_is_refused_with_the_list(name):
  variant = sweeps.settings(_path(name))[0].variant
  message = f"the config's variant must be .*got '{variant}x' .*'{variant}'"
  with pytest.raises(errors.ConfigError, match=message):
    loading.load(_path(name)).get_config(f'{variant}x')


def test_base_is_locked_and_its_objects_are_open():
  config = base.get_base()
  with pytest.raises(AttributeError):
    config.log_evry = 1
  config.algorithm.momentum = 0.9
  config.algorithm = {'name': 'dsgd', 'topology': {'name': 'ring'}}
  assert config.algorithm.topology.name == 'ring'


@pytest.mark.parametrize(
  ('text', 'variant', 'message'),
  [
    ('def get_config(): pass', None, 'mine.py must return a config, got None'),
    ('def get_config(): pass', 'big', "must take a variant to get 'big'"),
  ],
)
def test_a_wrong_get_config_is_refused(tmp_path, text, variant, message):
  (tmp_path / 'mine.py').write_text(text)
  with pytest.raises(errors.ConfigError, match=message):
    loading.read(loading.load(str(tmp_path / 'mine.py')), variant)


@pytest.mark.parametrize(
  ('values', 'message'),
  [
    ({'sed': 1}, "^a field of config must be .*got 'sed' .*'seed'"),
    ({'seed.x': 1}, '^config.seed must be an object to set config.seed.x'),
  ],
)
def test_overrides_are_checked(values, message):
  with pytest.raises(errors.ConfigError, match=message):
    loading.override(base.get_base(), values)


def test_overrides_set_fields_of_any_type():
  config = base.get_base()
  schedule = {'algorithm.learning_rate': base.decaying(config, 0.1)}
  loading.override(config, schedule)
  values = {'steps': 3, 'split.name': 'dirichlet', 'cluster.name': 'uniform'}
  loading.override(config, values)
  assert (config.steps, config.split.name) == (3, 'dirichlet')
  assert config.cluster.name == 'uniform'  # there was none
  assert config.algorithm.learning_rate.decay_steps == 3
  loading.override(config, {'algorithm.learning_rate.decay_steps': 7})
  assert config.steps == 3
  loading.override(config, {'algorithm.learning_rate': 0.5})
  assert config.algorithm.learning_rate == 0.5

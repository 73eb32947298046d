import numpy as np
import pytest

from jax_dsgd import algorithms, compressors, servers, topologies
from jax_dsgd.trainer.assembly import names
from jax_dsgd.trainer.config import errors


def test_candidates_are_what_the_package_defines():
  assert names.candidates('compressor')['top_k'] is compressors.top_k
  assert names.candidates('topology')['ring'] is topologies.ring
  assert names.candidates('algorithm')['dsgd'] is algorithms.dsgd
  assert names.candidates('algorithm')['async_sgd'] is servers.async_sgd
  assert 'cosine_decay_schedule' in names.candidates('learning_rate')


@pytest.mark.parametrize(
  ('kind', 'name'),
  [
    ('compressor', 'mean_magnitude'),  # public, and no compressor
    ('compressor', 'Compressor'),
    ('server', 'init_server'),
    ('dataset', 'Dataset'),
    ('learning_rate', 'sgd'),
    ('learning_rate', 'scale_by_schedule'),
    ('topology', 'np'),
  ],
)
def test_only_functions_of_the_right_return_type_are_candidates(kind, name):
  assert name not in names.candidates(kind)


def test_the_context_provides_arguments_that_the_config_leaves_out():
  topology = names.construct(
    'topology', {'name': 'ring'}, field='f', context={'n': 5}
  )
  assert topology.size == 5
  spec = {'name': 'local_sgd', 'learning_rate': 0.1, 'period': 2}
  with pytest.raises(
    errors.ConfigError,
    match="^config.a must set the argument 'axis_name' of local_sgd$",
  ):
    names.construct('algorithm', spec, field='config.a', context={})
  names.construct(
    'algorithm', spec, field='a', context={'axis_name': 'w', 'examples': [1, 2]}
  )


def test_the_config_takes_precedence_over_the_context():
  spec = {'name': 'iid', 'seed': 3}
  dataset = names.construct(
    'dataset', {'name': 'digits'}, field='d', context={'seed': 0}
  )
  context = {'dataset': dataset, 'workers': 2, 'seed': 0}
  parts = names.construct('split', spec, field='s', context=context)
  other = names.construct(
    'split', {'name': 'iid'}, field='s', context=context | {'seed': 3}
  )
  np.testing.assert_array_equal(parts[0], other[0])


def test_a_nested_schedule_is_constructed():
  schedule = names.construct(
    'learning_rate',
    {
      'name': 'linear_schedule',
      'init_value': 1.0,
      'end_value': 0.0,
      'transition_steps': 4,
    },
    field='f',
    context={},
  )
  assert float(schedule(1)) == 0.75


def test_a_name_may_be_a_function_of_the_user(tmp_path, monkeypatch):
  (tmp_path / 'my_methods.py').write_text(
    'import jax_dsgd as dsgd, optax\n'
    'def sum_sgd(rate, *, topology, axis_name):\n'
    '  return optax.chain(dsgd.transforms.mix_neighbors(topology, axis_name=axis_name),\n'
    '                     optax.sgd(rate))\n'
  )
  monkeypatch.syspath_prepend(tmp_path)
  spec = {
    'name': 'my_methods:sum_sgd',
    'rate': 0.1,
    'topology': {'name': 'ring'},
  }
  context = {'n': 4, 'axis_name': 'workers'}
  tx = names.construct(
    'algorithm', spec, field='config.algorithm', context=context
  )
  assert callable(tx.update)
  with pytest.raises(
    errors.ConfigError, match="^config.a.rat: an argument of my_.* got 'rat'"
  ):
    names.construct(
      'algorithm', {**spec, 'rat': 1}, field='config.a', context=context
    )


@pytest.mark.parametrize(
  'name', ['my_package:f', 'jax_dsgd.topologies:rng', ':ring']
)
def test_a_function_of_the_user_that_does_not_exist_is_refused(name):
  message = f"^config.x.name must be 'package.module:function', got '{name}': "
  with pytest.raises(errors.ConfigError, match=message) as caught:
    names.construct(
      'topology', {'name': name}, field='config.x', context={'n': 4}
    )
  assert '\n' not in str(caught.value)


def test_arguments_may_have_other_names_than_their_kind():
  """The server's memory of a mean is not an algorithm, which has the same field."""
  spec = {
    'name': 'compressed_mean',
    'compressor': {'name': 'scaled_sign'},
    'memory': {'name': 'residual'},
    'server': {'name': 'residual'},
  }
  names.check('mean', spec, field='config.mean')
  names.construct(
    'mean', spec, field='config.mean', context={'axis_name': 'workers'}
  )
  with pytest.raises(
    errors.ConfigError, match="^config.server.name .*'residual'"
  ):
    names.check('server', {'name': 'residual'}, field='config.server')

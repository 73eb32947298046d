"""The order of optimizer and compression in a config, and which leaves its Muon takes."""

import jax
import optax
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import build, names
from jax_dsgd.trainer.config import loading
from tests.trainer import tiny

TOP_K = {'name': 'top_k', 'fraction': 0.05}


def with_mean(compressor, inner='adamw', memory='residual'):
  mean = {
    'name': 'compressed_mean',
    'compressor': compressor,
    'memory': {'name': memory},
  }
  inner = {'name': inner, 'learning_rate': 0.1}
  return tiny.config(**{'algorithm.mean': mean, 'algorithm.inner': inner})


@pytest.mark.parametrize(
  ('compressor', 'inner'),
  [
    (TOP_K, 'adamw'),
    ({'name': 'scaled_sign'}, 'muon_adamw'),
    ({'name': 'by_leaf', 'rules': [(1000, TOP_K)]}, 'lion'),
  ],
)
def test_error_feedback_before_an_adaptive_optimizer_warns(compressor, inner):
  with pytest.warns(UserWarning, match=f'{inner} after it .* compression'):
    build.experiment(with_mean(compressor, inner))


@pytest.mark.parametrize(
  'arguments',
  [
    (TOP_K, 'sgd'),
    (TOP_K, 'adamw', 'reference'),
    ({'name': 'scaled_blocks', 'bits': 4},),
  ],
)
def test_other_orders_do_not_warn(arguments, recwarn):
  build.experiment(with_mean(*arguments))
  assert not recwarn.list


def moments_of_muon(model, inner):
  """The names of the leaves for which a config's optimizer keeps Muon's momentum."""
  algorithm = {'name': 'data_parallel', 'inner': inner | {'learning_rate': 0.1}}
  fields = {'algorithm': algorithm, 'no_decay': None, 'model': model}
  config = 'digits' if model['name'] == 'mlp' else 'finetune:smoke'
  built = build.experiment(loading.load_config(config, fields))
  state = jax.eval_shape(built.tx.init, built.shapes)
  paths = [
    jax.tree_util.keystr(path, simple=True, separator='/')
    for path, _ in jax.tree.leaves_with_path(state)
  ]
  return {x.partition('/mu/')[2] for x in paths if '/muon/' in x} - {''}


@pytest.mark.parametrize('name', ['muon', 'muon_adamw'])
def test_muon_gets_the_seven_kernels_of_a_llama(name):
  llama = {'name': 'llama', 'width': 8, 'depth': 2, 'heads': 2}
  found = moments_of_muon(llama, {'name': name})
  assert len(found) == 7
  assert all(x.startswith('blocks/') and x.endswith('/kernel') for x in found)


def test_muon_stays_optax_s_where_that_is_right():
  found = moments_of_muon({'name': 'mlp'}, {'name': 'muon', 'beta': 0.8})
  assert found == moments_of_muon(
    {'name': 'mlp'}, {'name': f'{optax.contrib.__name__}:muon'}
  )
  assert found


@pytest.mark.slow
def test_a_run_of_format_3_with_muon_on_the_wrong_leaves_resumes(
  tmp_path, monkeypatch
):
  def run(steps):
    inner = {'name': 'muon', 'learning_rate': 0.02}
    algorithm = {'name': 'data_parallel', 'inner': inner}
    fields = {'algorithm': algorithm, 'steps': steps, 'sample_tokens': 0}
    return trainer.run(loading.load_config('finetune:smoke', fields), tmp_path)

  with monkeypatch.context() as patch:
    patch.setattr('jax_dsgd._internal.formats.stored.FORMAT', 3)
    patch.setitem(names.candidates('inner'), 'muon', optax.contrib.muon)
    before = run(4)
  with pytest.warns(UserWarning, match='optimizer state restart from zero'):
    assert run(8)['test_loss'] < before['test_loss']

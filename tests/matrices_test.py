"""Which axes form a matrix: inference, rules, warnings, and states stored with other axes."""

import functools
import json

import jax
import numpy as np
import optax
import pytest

from jax_dsgd import algorithms
from jax_dsgd._internal import leaves, matrices
from jax_dsgd._internal.formats import stored_matrices
from jax_dsgd.checkpoint import _named
from tests.laws import realistic


def tree_of(shapes):
  return {k: np.zeros(shape, np.float32) for k, shape in shapes.items()}


def make(name, rules=None, **options):
  if rules is not None:
    selects = name in ('muloco', 'dion', 'dion2', 'distributed_muon')
    options['hidden' if selects else 'matrix_axes'] = rules
  first = optax.sgd(0.1) if name == 'sparse_loco' else 0.1
  return getattr(algorithms, name)(first, axis_name='workers', **options)


def state_of(tx, params):
  init = jax.vmap(tx.init, None, axis_name='workers', axis_size=2)
  return jax.eval_shape(init, params)


@pytest.mark.parametrize(
  'model',
  [
    {
      'a/query/kernel': [(256, 4, 64), (256, 256)],
      'a/query/bias': [(4, 64), (1, 256)],
      'a/out/kernel': [(4, 64, 256), (256, 256)],
    },
    {
      'h/ln_1/weight': [(3, 8), (3, 1, 8)],
      'h/query/kernel': [(3, 8, 8), (3, 8, 8)],
    },
    {
      'blocks/lora_a': [(3, 8, 2), (3, 8, 2)],
      'blocks/gain': [(3, 8), (3, 1, 8)],
    },
    # Equal leading sizes, but no scan
    {'layers/0/mlp': [(8, 9), (8, 9)], 'layers/0/query': [(8, 2, 3), (8, 6)]},
    {
      'blocks/a': [(8, 9), (8, 9)],
      'blocks/norm/linear/kernel': [(8, 8), (8, 8)],
    },
  ],
)
def test_inferred_matrices(model):
  views = matrices.layout(tree_of({k: x[0] for k, x in model.items()}))
  assert {k: [x.shape, x.folded] for k, x in views.items()} == model
  assert not any(view.is_guess for view in views.values())


@pytest.mark.parametrize(
  'axes', [[0, [2, -1]], optax.contrib.MuonDimensionNumbers(0, (2, 3))]
)
def test_the_first_rule_counts_and_layers_may_be_on_any_axis(axes):
  x = np.arange(120.0).reshape(4, 3, 2, 5)
  view = matrices.layout({'w': x}, ['*', ('w', axes), ('*', (0, 1))])['w']
  np.testing.assert_array_equal(view.fold(x)[1], x[:, 1].reshape(4, 10))
  np.testing.assert_array_equal(view.unfold(view.fold(x)), x)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name',
  'muloco dion dion2 distributed_muon power_sgd demo sparse_loco large_batch_sgd'.split(),
)
def test_what_is_unclear_or_wrong_raises(name):
  params = tree_of({'wq': (16, 2, 8), 'filter': (3, 3, 4, 4)})
  rule = ('wq', (0, (1, 2)))
  state_of(make(name, [rule, '*']), params)
  with pytest.raises(ValueError, match=r"'wq' of shape \(16, 2, 8\) are ambig"):
    state_of(make(name), params)
  with pytest.raises(ValueError, match="'blokcs' matches no matrix"):
    state_of(make(name, [rule, 'blokcs']), params)
  for axes in ((0, 3), (0, -3)):
    with pytest.raises(ValueError, match="different axes of leaf 'wq'"):
      state_of(make(name, [('wq', axes)]), params)
  for rules in (rule, dict([rule]), [('wq', (0, 1.5))], [('wq', (0, ()))]):
    with pytest.raises(ValueError, match='must be patterns or pairs'):
      make(name, rules)


def test_distributed_muon_raises_if_all_matrices_get_adam():
  with pytest.raises(ValueError, match='none gets Muon'):
    state_of(make('distributed_muon'), tree_of({'kernel': (4, 4)}))


@pytest.mark.sampled
@pytest.mark.parametrize('hidden', ['"blocks/*"', '[["*/kernel", [1, 2]]]'])
@pytest.mark.parametrize('family', ['gpt2', 'llama'])
def test_a_config_gives_muon_the_kernels_of_a_language_model(family, hidden):
  pytest.importorskip('ml_collections')
  from jax_dsgd.trainer import models
  from jax_dsgd.trainer.assembly import names
  from jax_dsgd.trainer.data import datasets

  model = getattr(models, family)(
    datasets.shakespeare(roles=1), width=16, depth=3
  )
  params = jax.eval_shape(model.init, jax.random.key(0))
  spec = {'name': 'muloco', 'learning_rate': 0.1, 'hidden': json.loads(hidden)}
  tx = names.construct(
    'algorithm', spec, field='', context={'axis_name': 'workers'}
  )
  muon = optax.tree.get(state_of(tx, params), 'MuonState')
  kernels = [x for x in matrices.layout(params) if x.endswith('/kernel')]
  assert list(matrices.layout(muon.mu)) == kernels != []


def stored(tx):
  """The leaves of a checkpoint of the realistic model, all 1."""
  state = _named.by_name({'state': state_of(tx, realistic.init())})
  words = jax.tree.map(leaves.words_like, state)
  return jax.tree.map(lambda x: np.ones(x.shape, x.dtype), words)


# Rules that give the states of release 838597a
EARLIER = {
  'muloco': [('*/scale', (0, 1)), '[ehp]*'],
  'dion': [('*/scale', (0, 1)), '[ehp]*', '*/mlp'],
  'power_sgd': [('*/mlp', ((0, 1), 2)), ('*/[qo]*', ((0, 1, 2), 3))],
  'distributed_muon': [('*/[qom]*', (-2, -1))],
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', EARLIER)
def test_only_the_stored_state_of_wrong_matrices_restarts(name):
  expected = _named.descriptions(stored(make(name)))
  with pytest.warns(UserWarning, match='restart from zero'):
    new = stored_matrices.upgrade(stored(make(name, EARLIER[name])), expected)
  assert _named.descriptions(new) == expected
  assert all(x.all() for k, x in new.items() if 'layers' not in k)


@pytest.mark.slow
def test_the_stored_state_of_another_rank_or_method_is_not_migrated():
  fits = functools.partial(
    stored_matrices.applies, _named.descriptions(stored(make('power_sgd')))
  )
  assert not fits(_named.descriptions(stored(make('power_sgd', rank=2))))
  assert not fits(_named.descriptions(stored(make('dion'))))


def test_stored_sums_are_widened_but_never_rounded():
  new = stored_matrices.upgrade({'nu': np.float16([3])}, {'nu': 'float32[1]'})
  np.testing.assert_array_equal(new['nu'], np.float32([3]), strict=True)
  assert not stored_matrices.applies({'nu': 'float32[1]'}, {'nu': 'float16[1]'})

"""The recipes of docs/compose.md run everywhere, and the wrong forms say so."""

import itertools
import warnings

import chex
import jax
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from experiments.workloads import compositions
from jax_dsgd import runtime, transforms
from jax_dsgd._internal.optimizers.introspection import TracedOptimizer
from jax_dsgd.trainer.config.base import CALLS
from tests.project.pages_test import BLOCKS, ROOT

PAGE = {}
for _code, _ in BLOCKS.findall((ROOT / 'docs' / 'compose.md').read_text()):
  exec(_code, PAGE)
RECIPES = 'gossip_in_rounds', 'vote_in_rounds', 'two_levels', 'by_group'
ADAM, MEAN = PAGE['adamw'], transforms.mean_over
_RNG = np.random.default_rng(0)
START = {
  'kernel': _RNG.standard_normal((16, 8), 'f4') / 8,
  'bias': np.full(8, 0.2, 'f4'),
}
BATCHES = _RNG.standard_normal((24, 64, 16), 'f4')


def loss(params, batch):
  return ((batch @ params['kernel'] + params['bias'][None]) ** 2).mean()


def stepper(tx):
  def step(params, state, batch):
    updates, state = tx.update(jax.grad(loss)(params, batch), state, params)
    return optax.apply_updates(params, updates), state

  return step


def program(name, kind):
  """Returns a step, its first carry, the shape of its batch, and the mean model of a carry."""
  tx = PAGE[name]
  axes = {'workers': 2, 'chips': 2} if name == 'two_levels' else {'workers': 4}
  workers = runtime.on_mesh(runtime.make_mesh(**axes), tuple(axes))
  if kind == 'wrappers':
    tx = workers.wrap_optimizer(tx)
    carry = jax.device_put(START, workers.replicated), tx.init(START)
    return jax.jit(workers.wrap_step(stepper(tx))), carry, (), tx.mean_model

  def pmap(f):
    return jax.pmap(jax.vmap(f, axis_name='chips'), 'workers')

  def mean(params, _):
    return {
      k: np.asarray(x).reshape(4, *START[k].shape).mean(0)
      for k, x in params.items()
    }

  mapped, rows = workers.spmd, (4,)
  if kind == 'pmap':
    mapped, rows = pmap, (axes['workers'], axes.get('chips', 1))
  params = {k: np.broadcast_to(x, rows + x.shape) for k, x in START.items()}
  return (
    mapped(stepper(tx)),
    mapped(lambda x: (x, tx.init(x)))(params),
    rows,
    mean,
  )


@pytest.mark.sampled
@pytest.mark.parametrize('name', RECIPES)
def test_a_recipe_trains_alike_on_each_runtime_and_resumes_exactly(
  name, tmp_path
):
  def train(kind):
    step, start, rows, mean = program(name, kind)

    def run(carry, batches):
      for x in batches:
        carry = jax.block_until_ready(step(*carry, x.reshape(*rows, -1, 16)))
      return carry

    middle = run(start, BATCHES[:11])
    np.savez(tmp_path / 'a.npz', *jax.tree.leaves(middle))
    with np.load(tmp_path / 'a.npz') as file:
      loaded = jax.tree.structure(start).unflatten(file.values())
    loaded = jax.device_put(loaded, jax.tree.map(lambda x: x.sharding, middle))
    end = run(middle, BATCHES[11:])
    chex.assert_trees_all_equal(run(loaded, BATCHES[11:]), end)
    return float(loss(mean(*end), BATCHES[0]))

  first, *others = map(train, ('pmap', 'shard_map', 'wrappers'))
  assert first < 0.4 * loss(START, BATCHES[0])
  assert others == pytest.approx([first] * 2, rel=0.05)


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['gossip_in_rounds', 'vote_in_rounds'])
def test_the_table_measures_the_rounds_of_the_page(name):
  def text(tx):
    trace = jax.make_jaxpr(tx.update, axis_env=[('workers', 4)])
    return str(trace(START, tx.init(START), START))

  assert text(PAGE[name]) == text(
    getattr(compositions, name)(ADAM, axis_name='workers')
  )


def told(tx, count=4):
  with warnings.catch_warnings(record=True, action='always') as caught:
    jax.eval_shape(runtime.emulate(count).wrap_optimizer(tx).init, START)
  return {str(x.message) for x in caught if x.category is UserWarning}


def call(name, optimizer=ADAM, axis_name='workers', **options):
  return getattr(dsgd, name)(optimizer, axis_name=axis_name, **options)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('outer', 'inner'), list(itertools.product(CALLS, CALLS))
)
def test_a_call_around_a_call_gets_one_warning(outer, inner):
  (text,) = told(call(outer, call(inner)))
  assert text.startswith(f'{outer}: its optimizer is itself a method')


def test_a_call_as_the_outer_optimizer_of_a_call_warns():
  (text,) = told(call('local_steps', outer=PAGE['vote']))
  assert 'bytes add up' in text


@pytest.mark.sampled
@pytest.mark.parametrize('name', CALLS)
def test_only_a_group_without_an_exchange_is_refused(name):
  def beside(other):
    groups = optax.partition(
      {'signs': call(name), 'dense': other}, PAGE['labels']
    )
    return optax.chain(
      transforms.clip_by_mean_norm(1.0, axis_name='workers'), groups
    )

  for alone in (ADAM, transforms.local_steps(ADAM, optax.sgd(0.7), 8)):
    with pytest.raises(ValueError, match="'bias' is never exchanged"):
      told(beside(alone))
  assert not told(beside(PAGE['dense'])) | told(beside(optax.set_to_zero()))


def test_rounds_without_a_mean_name_it():
  with pytest.raises(ValueError, match='sends nothing.*mean_over'):
    told(transforms.local_steps(ADAM, optax.sgd(0.7), 8))


def audited(tx, axis_name=None, **axes):
  axes = axes or {'workers': 4, 'chips': 2}
  workers = runtime.on_mesh(runtime.make_mesh(**axes), tuple(axes))
  x = workers.replicate(np.ones(2**14, 'f4'))
  return dsgd.audit(
    workers.spmd(tx.update), x, workers.init(tx, x), x, axis_name=axis_name
  )


@pytest.mark.parametrize(
  'tx',
  [
    optax.chain(MEAN('chips'), MEAN('workers')),
    MEAN(('workers', 'chips')),
    MEAN('workers', inner_axis_name='chips'),
  ],
)
def test_dense_training_saves_1_over_every_axis(tx):
  report = audited(tx)
  for x in (report, report.by_axis['workers'], report.by_axis['chips']):
    assert x.saving == pytest.approx(1) and x.ledger == x.between


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_a_level_inside_the_node_does_not_change_the_saving_across_nodes(
  name, monkeypatch
):
  if (
    name == 'local_steps'
  ):  # Behind another method's quantization, no moment is found.
    monkeypatch.setattr(TracedOptimizer, 'second_moments', lambda _: [])
  inside = {
    'error_feedback': PAGE['two_levels'],
    'local_steps': call(
      name, call('quantized_all_reduce', axis_name='chips'), gain='normalized'
    ),
  }
  report, alone = (
    audited(inside[name], 'workers'),
    audited(call(name), workers=4),
  )
  assert report.saving == pytest.approx(alone.saving, rel=0.01)
  assert report.ledger == pytest.approx(report.between, rel=0.05)


@pytest.mark.slow
def test_audit_spreads_a_round_over_its_steps_and_nested_bytes_add_up():
  vote, rounds, local, nested = (
    PAGE['vote'],
    PAGE['vote_in_rounds'],
    call('local_steps', optax.sgd(0.1)),  # Like the vote, it shares no moments.
    call('local_steps', PAGE['vote']),
  )
  vote, rounds, local = (audited(x, workers=4) for x in (vote, rounds, local))
  assert rounds.saving == pytest.approx(8 * vote.saving)
  with pytest.warns(UserWarning, match='bytes add up'):
    both = audited(nested, workers=4).between
  assert both == pytest.approx(
    (vote.between.step, local.between.round), rel=0.1
  )

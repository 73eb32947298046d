import chex
import jax
import numpy as np
import optax
import pytest

from jax_dsgd import (
  actors,
  algorithms,
  clusters,
  codes,
  simulation,
  topologies,
  transforms,
)
from tests.actors import jobs
from tests.actors.jobs import AXIS


def train(job, policy=None, *, steps=10, outages=(), cluster=None, **records):
  return actors.train(
    job,
    policy,
    steps=steps,
    pool=actors.Emulated(outages),
    cluster=cluster or jobs.cluster(job.workers),
    records=actors.Records(**records),
  )


@jax.jit
def sgd_step(params, batch):
  gradients = jax.grad(jobs.loss)(params, batch, None)
  return optax.tree.add_scale(params, -0.05, gradients)


def mean(*models):
  return jax.tree.map(lambda *x: np.mean(x, axis=0), *models)


@pytest.mark.parametrize(
  'method',
  [
    algorithms.allreduce_sgd(0.05, **AXIS),
    algorithms.prague_sgd(0.05, **AXIS),
    algorithms.fed_avg(0.05, 1, **AXIS),
    jobs.servers.async_sgd(0.05),
  ],
)
def test_one_worker_is_plain_sgd(method):
  params = jobs.PARAMS
  for step in range(10):
    params = sgd_step(params, jobs.read(0, step, jobs.BATCH))
  run = train(jobs.job(method, workers=1))
  chex.assert_trees_all_close(run.params, params, atol=1e-6)


def test_wagma_averages_the_stale_models_of_the_trace():
  run = train(jobs.job(jobs.WAGMA), jobs.SYSTEMS['wagma'][1], steps=9)
  assert run.trace.staleness.max() >= 3
  x = [jobs.PARAMS] * 4
  history = [x]
  for t, staleness in enumerate(run.trace.staleness):
    y = [sgd_step(x[w], jobs.read(w, t, jobs.BATCH)) for w in range(4)]
    history.append(y)
    sent = [history[-1 - staleness[w]][w] for w in range(4)]
    x = [
      mean(sent[w], sent[w ^ (1 << t % 2)], *[y[w]] * bool(staleness[w]))
      for w in range(4)
    ]
    x = [mean(*y)] * 4 if t == 4 else x
  chex.assert_trees_all_close(run.params, mean(*x), atol=1e-6)


@pytest.mark.parametrize(
  'tree', [(2, 2, 1), pytest.param((3, 2, 1), marks=pytest.mark.slow)]
)
def test_coded_reduce_is_exact_without_its_stragglers(tree):
  code = codes.tree_code(*tree, seed=0)
  workers = len(code.weights)
  job = jobs.job(jobs.SGD, workers=workers, code=code)
  # For a while, more children of the root are lost than the code tolerates.
  run = train(job, outages=[(0, 5, 20), (1, 10, 15)])
  assert run.trace.active.sum(axis=1).max() < workers and run.restarts == 2
  plain = train(jobs.job(jobs.SGD, workers=workers))
  chex.assert_trees_all_close(run.params, plain.params, atol=1e-5)
  chex.assert_trees_all_equal(actors.replay(job, run.trace), run.params)

  steady = clusters.with_stragglers(workers, fraction=0.5)
  np.testing.assert_allclose(
    train(job, cluster=steady, steps=2).trace.seconds,
    simulation.simulate_tree(steady, code, rounds=2).seconds,
    rtol=0.02,  # Examples are whole numbers.
  )


def test_an_own_policy_for_the_simulator_runs_unchanged():
  def group(view):
    """Waits a random time after the first arrival, and longer in each round."""
    view.memory.append(view.rng.random())
    end = view.arrivals.min() + sum(view.memory) / 10
    return simulation.Groups(
      np.where(view.arrivals <= end, 0, -1), np.full(4, end)
    )

  policy = simulation.Policy('own', group=group, memory=lambda view: [])
  trace = train(jobs.job(jobs.SGD), policy).trace
  expected = simulation.simulate_rounds(jobs.cluster(), policy, rounds=10)
  np.testing.assert_array_equal(trace.active, expected.active)
  np.testing.assert_allclose(trace.seconds, expected.seconds)


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['dynamic_batching', 'adaptive_fastest', 'aw_psp']
)
def test_a_resumed_policy_decides_as_without_the_interruption(name, tmp_path):
  method, policy = jobs.SYSTEMS[name]
  job = jobs.job(method)
  steady = clusters.Cluster(
    'steady', tuple(map(clusters.constant, (1, 2, 3, 5)))
  )
  train(
    job, policy, cluster=steady, steps=7, checkpoint_every=4, workdir=tmp_path
  )
  (tmp_path / 'checkpoints/7/checksums.json').write_text('cut off')
  with pytest.warns(UserWarning, match='step 7 .* is damaged'):
    resumed = train(job, policy, cluster=steady, workdir=tmp_path)
  whole = train(job, policy, cluster=steady)
  np.testing.assert_array_equal(resumed.trace.examples, whole.trace.examples)
  chex.assert_trees_all_equal(resumed.params, whole.params)
  assert resumed.metrics[-1]['bytes_sent'] == whole.metrics[-1]['bytes_sent']


def test_many_batch_sizes_need_few_compilations():
  traced = []

  def loss(params, batch, key):
    traced.append(1)
    return jobs.loss(params, batch, key)

  policy = simulation.dynamic_batching(192, least=33, most=64, deadband=0)
  run = train(jobs.job(jobs.SGD, loss=loss), policy, steps=20)
  assert np.unique(run.trace.examples).size > 16 and len(traced) == 4


def test_a_workdir_has_the_trace_and_the_measured_cluster(tmp_path):
  job = jobs.job(jobs.SGD, evaluate=lambda params: {'b': params['b'].sum()})
  run = train(job, steps=40, eval_every=25, workdir=tmp_path)
  assert [x['step'] for x in run.metrics if 'b' in x] == [25, 40]
  assert run.metrics[-1]['b'] == run.params['b'].sum()
  assert run.metrics[-1]['bytes_sent'] == 40 * 32
  assert len(simulation.RoundTrace.load(tmp_path / 'trace.npz').seconds) == 40
  laws = clusters.from_yaml(tmp_path / 'measured_cluster.yaml').laws
  np.testing.assert_allclose([x.mean for x in laws], [1, 1, 1, 3], rtol=0.15)

  with pytest.raises(ValueError, match=r'under bulk, .* got .* fastest\(2\)'):
    train(job, simulation.fastest(2), steps=50, workdir=tmp_path)
  with pytest.raises(ValueError, match='steps must be >= 40'):
    train(job, workdir=tmp_path)
  journal = tmp_path / 'journal.npz'
  whole = journal.read_bytes()
  for content in (b'', whole[:200], whole[:700] + b'x' * 99 + whole[799:]):
    journal.write_bytes(content)
    with pytest.raises(ValueError, match='missing or damaged'):
      train(job, steps=50, workdir=tmp_path)
  assert (tmp_path / 'checkpoints' / '40').exists()


def test_a_run_that_diverges_saves_nothing(tmp_path):
  job = jobs.job(algorithms.allreduce_sgd(1e30, **AXIS))
  with pytest.raises(FloatingPointError, match='not finite at step 2'):
    train(job, workdir=tmp_path / 'run')
  assert not (tmp_path / 'run').exists()


MIX = transforms.mix_groups(**AXIS)


@pytest.mark.parametrize(
  ('method', 'policy', 'message'),
  [
    (jobs.SGD, simulation.asp(), 'policy asp: it needs a parameter server'),
    (jobs.PUSHED, simulation.bulk(), 'policy bulk: it needs a transform'),
    (jobs.SGD, simulation.group_generator(2), 'it needs groups'),
    (jobs.SGD, simulation.bulk().with_steps(2), 'a task has 2 steps'),
    (jobs.SGD, simulation.bulk, 'policy must be a policy'),
    (jobs.PRAGUE, simulation.wait_avoiding_groups(2, 5), 'stale models'),
    (jobs.WAGMA, simulation.wait_avoiding_groups(2, 3), 'their groups differ'),
    (jobs.WAGMA, simulation.group_generator(2), 'needs wait_avoiding_groups'),
    (algorithms.topk_sgd(0.1, 0.5, **AXIS), None, 'same model and state'),
    (algorithms.dsgd(0.1, topologies.ring(4), **AXIS), None, 'same model'),
    (optax.sgd(0.1), None, 'same model'),
    (algorithms.scaffold(0.1, 2, **AXIS), None, 'local steps have a psum'),
    (algorithms.decoupled_diloco(optax.sgd(0.1), **AXIS), None, 'fragments'),
    (optax.chain(MIX, optax.sgd(0.1)), None, 'mix_groups must be last'),
    (
      optax.chain(transforms.fold_late(**AXIS), optax.sgd(0.1)),
      None,
      'not active',
    ),
  ],
)
def test_a_method_that_does_not_fit_gets_one_line(method, policy, message):
  with pytest.raises((ValueError, TypeError), match=message) as error:
    train(jobs.job(method), policy)
  assert '\n' not in str(error.value)

"""Laws of all systems on actors, run by the real drivers on a simulated clock."""

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from jax_dsgd import actors, runtime, servers, simulation
from jax_dsgd.actors._policies.programs import choice
from tests.actors import jobs

STEPS = 24
PROGRAMS = {}


@pytest.fixture(autouse=True)
def compile_once(monkeypatch):
  make = choice.program_of

  def program_of(job):
    if id(job.method) not in PROGRAMS:
      PROGRAMS[id(job.method)] = make(job)
    return PROGRAMS[id(job.method)]

  monkeypatch.setattr(choice, 'program_of', program_of)


def every(*exceptions):
  names = [x for x in jobs.SYSTEMS if x not in exceptions]
  return pytest.mark.parametrize('name', names)


def train(
  name, *, steps=STEPS, until=None, outages=(), cluster=None, **records
):
  method, policy = jobs.SYSTEMS[name]
  pool = actors.Emulated(outages)
  if until:
    steps = 10_000
    records['should_stop'] = lambda: pool.now() > until
  return actors.train(
    jobs.job(method),
    policy,
    steps=steps,
    pool=pool,
    cluster=cluster or jobs.cluster(),
    records=actors.Records(**records),
  )


def assert_replays(name, run):
  again = actors.replay(jobs.job(jobs.SYSTEMS[name][0]), run.trace)
  chex.assert_trees_all_equal(again, run.params)
  assert np.abs(run.params['b']).min() > 0.01


def simulate(name, cluster, trace):
  method, policy = jobs.SYSTEMS[name]
  policy = policy.with_steps(PROGRAMS[id(method)].period)
  size = len(trace.seconds)
  if isinstance(trace, simulation.EventTrace):
    return simulation.simulate_events(
      cluster, policy, events=size, batch=jobs.BATCH
    )
  return simulation.simulate_rounds(
    cluster, policy, rounds=size, batch=jobs.BATCH
  )


def deliveries(trace):
  """The worker and the time of each contribution."""
  if isinstance(trace, simulation.EventTrace):
    return trace.worker[trace.pushes], trace.seconds[trace.pushes]
  return np.nonzero(trace.active)[1], trace.finished[trace.active]


# In a simulation, these two release workers before a real server could.
@pytest.mark.sampled
@every('quorum', 'dylu_grace')
@pytest.mark.parametrize('up', [None, 6])
def test_answers_at_each_arrival_give_the_simulated_trace(name, up):
  cluster = jobs.cluster(up=None if name == 'wagma' else up)
  trace = train(name, cluster=cluster).trace
  expected = simulate(name, cluster, trace)
  for column in trace.dtypes:
    np.testing.assert_allclose(
      getattr(trace, column),
      getattr(expected, column),
      rtol=1e-9,
      err_msg=column,
    )


@every()
def test_a_job_can_be_sent_to_an_actor(name):
  cloudpickle = pytest.importorskip('cloudpickle')
  train(name, steps=1)  # Fills the method's caches.
  job = cloudpickle.loads(cloudpickle.dumps(jobs.job(jobs.SYSTEMS[name][0])))
  assert type(job.method) is type(jobs.SYSTEMS[name][0])


def test_a_quorum_interrupts_learners_as_in_the_simulation():
  trace = train('quorum').trace
  expected = simulate('quorum', jobs.cluster(), trace)
  assert trace.steps[0].tolist() == expected.steps[0].tolist()
  assert (trace.steps == 6).sum(axis=1).min() >= 2
  assert {0, 2} <= set(trace.steps[:, 3])


def test_a_grace_period_ends_at_its_deadline():
  trace = train('dylu_grace').trace
  first_push = trace.seconds[trace.pushes][0]
  assert trace.seconds[trace.pulls][4] == pytest.approx(first_push + 0.4)


# Compiled replays give stale work the current model or shard, and keep one stale
# model of WAGMA.
@pytest.mark.sampled
@every('elastic_norm', 'elastic_variance', 'dylu', 'wagma')
def test_actors_compute_what_the_compiled_method_computes(name):
  run = train(name)
  method = jobs.SYSTEMS[name][0]
  params = jax.tree.map(jnp.asarray, jobs.PARAMS)
  if isinstance(method, servers.ParameterServer):
    done = simulation.replay_events(run.trace, method, jobs.gradient, params)
    expected = done.server.params
  else:
    rows, _, _ = simulation.replay_rounds(
      run.trace, method, jobs.gradient, params, runtime.emulate(4)
    )
    expected = runtime.average(rows)
  chex.assert_trees_all_close(run.params, expected, atol=2e-5, rtol=0)


@pytest.mark.sampled
@every()
def test_a_run_with_ten_kills_replays_bit_for_bit(name):
  rng = np.random.default_rng(len(name))
  # Each worker has outages of its own, which may overlap with those of others.
  outages = [
    (worker, *times)
    for worker, count in enumerate(rng.multinomial(10, [0.25] * 4))
    for times in np.sort(rng.uniform(0, 9, 2 * count)).reshape(-1, 2)
  ]
  run = train(name, until=15, outages=outages)
  assert run.restarts == 10
  assert_replays(name, run)


@pytest.mark.sampled
@every()
def test_a_lost_worker_blocks_nobody_and_rejoins(name):
  run = train(name, until=75, outages=[(0, 2.5, 50.0)])
  workers, times = deliveries(run.trace)
  assert not ((workers == 0) & (times > 2.5) & (times < 50)).any()
  assert {1, 2} <= set(workers[(times > 22) & (times < 50)])
  assert 0 in workers[times > 50]


@pytest.mark.sampled
@every()
def test_a_run_resumes_with_the_state_of_its_policy(name, tmp_path):
  first = train(name, steps=17, outages=[(1, 1.5, 4.0)], workdir=tmp_path)
  second = train(name, workdir=tmp_path)
  assert [x['step'] for x in second.metrics] == [20, 24]
  assert second.metrics[-1]['bytes_sent'] > first.metrics[-1]['bytes_sent']
  for before, after in zip(
    deliveries(first.trace), deliveries(second.trace), strict=True
  ):
    np.testing.assert_array_equal(before, after[: len(before)])
  assert_replays(name, second)
  # A second resume repeats the first one, and has nothing left to do.
  chex.assert_trees_all_equal(
    train(name, workdir=tmp_path).params, second.params
  )


@pytest.mark.parametrize('name', ['prague', 'fastest', 'hogbatch'])
def test_the_fitted_cluster_predicts_the_throughput(name):
  run = train(name, steps=150)
  predicted = simulate(name, run.cluster, run.trace)
  speeds = [x.steps.sum() / x.seconds[-1] for x in (predicted, run.trace)]
  assert speeds[0] == pytest.approx(speeds[1], rel=0.15)

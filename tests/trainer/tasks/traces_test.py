import jax
import numpy as np
import optax
import pytest

from jax_dsgd import clusters, servers, simulation, transforms
from jax_dsgd.trainer import training
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.data import feeds
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.results import metrics
from jax_dsgd.trainer.tasks import traces

SERVER = servers.ParameterServer(optax.sgd(0.1), optax.sgd(1.0))
# A second each way at a gigabyte a second.
PARAMS = jax.ShapeDtypeStruct((250_000_000,), np.float32)


def _config(**fields):
  config = base.get_base()
  config.update(workers=2, batch_size=8, steps=6, log_every=2, eval_every=2)
  config.model = {'name': 'mlp', 'hidden': (4,)}
  config.cluster = {'name': 'uniform'}
  for name, value in fields.items():
    config[name] = value
  return config


def test_pushes_and_pulls_cost_their_bytes_and_the_trace_ends_at_the_last_push():
  trace = traces.of_pushes(
    clusters.uniform(2),
    simulation.asp(),
    SERVER,
    params=PARAMS,
    pushes=5,
    batch=4,
    seed=0,
  )
  assert trace.seconds[trace.pushes].tolist() == [3, 3, 6, 6, 9]
  assert trace.pushes[-1]
  assert trace.examples[trace.pushes].tolist() == [4] * 5


def test_seconds_are_those_of_the_end_of_a_round():
  trace = simulation.simulate_rounds(
    clusters.uniform(2), simulation.bulk().with_steps(3), rounds=2
  )
  seconds = [
    traces.measures_at(trace, step, local_steps=3)['simulated_seconds']
    for step in (1, 3, 4, 6)
  ]
  assert seconds == [3, 3, 6, 6]


def test_control_follows_the_trace():
  trace = simulation.simulate_rounds(
    clusters.with_stragglers(2, fraction=0.5), simulation.fastest(1), rounds=2
  )
  feed = feeds.own_parts([np.arange(4), np.arange(4, 8)], 2, workers=2)
  control = traces.follow(feed, trace, local_steps=1).control(0, 3)
  assert control.active.tolist() == [[True, False]] * 3
  assert control.weight.tolist() == [[1, 0]] * 3
  own = feeds.Feed(feed.indices, lambda step, steps=1: transforms.Control())
  with pytest.raises(ValueError, match='config.policy decides who takes part'):
    traces.follow(own, trace, local_steps=1)


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    (
      {'policy': None},
      '^config.policy must be set if config.cluster is, got None$',
    ),
    (
      {'cluster': None},
      '^config.cluster must be set if config.policy is, got None$',
    ),
    (
      {'policy': {'name': 'pps'}},
      "^config.policy.name must be .*got 'pps' .*'psp'",
    ),
    ({'policy': {'name': 'psp', 'sample': 2}}, '^config.policy: psp: .*sample'),
    (
      {'cluster': {'name': 'unifrm'}},
      "^config.cluster.name must be .*got 'unifrm' .*'uniform'",
    ),
    (
      {'cluster': {'name': 'uniform', 'law': {'name': 'x'}}},
      "^config.cluster.law.name .*got 'x'$",
    ),
    (
      {'cluster': {'name': 'tpu_pod', 'slices': 2, 'per_slice': 2}},
      '^config.cluster must .*=2 .*4$',
    ),
    (
      {'runtime': 'mesh'},
      "^config.runtime must be 'emulate' .* async_sgd, got 'mesh'$",
    ),
    (
      {'skip_nonfinite': True},
      '^config.skip_nonfinite must be False .* got True$',
    ),
    ({'local_steps': 0}, '^config.local_steps must be '),
  ],
)
def test_what_cannot_be_is_refused_in_one_line(fields, message):
  given = {'policy': {'name': 'psp', 'sample': 1}, **fields}
  given['algorithm'] = {'name': 'async_sgd', 'learning_rate': 0.1}
  if given.get('runtime') == 'mesh':
    given['workers'] = 1
    given['policy'] = {'name': 'asp'}
  with pytest.raises(errors.ConfigError, match=message):
    build.experiment(_config(**given))


def test_a_method_with_another_period_is_refused():
  config = _config(
    algorithm={'name': 'local_sgd', 'learning_rate': 0.1, 'period': 3},
    policy={'name': 'bulk'},
    local_steps=2,
  )
  with pytest.raises(
    errors.ConfigError, match='^config.algorithm: .* every 2 local steps'
  ):
    build.experiment(config)


# A linear model without noise, so that a run can be repeated in NumPy.
LINEAR = {
  'dataset': {
    'name': 'quadratics',
    'clients': 2,
    'dimension': 3,
    'examples': 40,
  },
  'split': {'name': 'by_client'},
  'model': {'name': 'linear'},
  'cluster': {'name': 'with_stragglers', 'fraction': 0.5, 'factor': 3.0},
}


def _gradient(experiment, x, batch):
  inputs = experiment.task.data.inputs[batch]
  return (
    inputs.T @ (inputs @ x - experiment.task.data.targets[batch]) / len(batch)
  )


def _start(experiment):
  params = experiment.task.init(jax.random.key(0))
  return np.asarray(params['layer_0']['kernel'][:, 0])


def test_workers_train_on_the_batch_sizes_of_the_policy():
  """The mean over all examples of a round, of which the fast worker has more."""
  config = _config(
    **LINEAR,
    algorithm={'name': 'allreduce_sgd', 'learning_rate': 0.1},
    policy={'name': 'dynamic_batching', 'total': 8, 'least': 1, 'most': 7},
  )
  experiment = build.experiment(config)
  examples = experiment.trace.examples
  assert examples.tolist() == [[4, 4]] + [[6, 2]] * 5
  program = spmd.program(experiment)
  rows, _ = program.advance(program.init(), program.feed(0), 2)
  rows, _ = program.advance(rows, program.feed(2), 2)

  x = _start(experiment)
  for t in range(4):
    batches = experiment.feed.indices(t)[0]
    used = [batches[w][: examples[t, w]] for w in range(2)]
    x = x - 0.1 * _gradient(experiment, x, np.concatenate(used))
  for kernel in rows['params']['layer_0']['kernel']:
    np.testing.assert_allclose(kernel[:, 0], x, rtol=1e-4)


def test_pushes_are_computed_on_the_batch_sizes_of_the_policy(tmp_path):
  config = _config(
    **LINEAR,
    steps=12,
    algorithm={'name': 'async_sgd', 'learning_rate': 0.1},
    policy={
      'name': 'adaptive_hogbatch',
      'batches': (4, 4),
      'least': (1, 1),
      'most': (8, 8),
    },
  )
  experiment = build.experiment(config)
  trace = experiment.trace
  assert len(set(trace.examples[trace.pushes].tolist())) > 2
  training.run(config, str(tmp_path))

  x = _start(experiment)
  views = [x, x]
  counts = [0, 0]
  for e in np.flatnonzero(trace.pushes):
    worker = trace.worker[e]
    batch = experiment.feed.indices(counts[worker])[0, worker]
    batch = batch[: trace.examples[e]]
    x = x - 0.1 * _gradient(experiment, views[worker], batch)
    counts[worker] += 1
    views[worker] = x
  data = experiment.task.data
  loss = 0.5 * np.mean((data.inputs @ x - data.targets) ** 2) - data.floor
  assert metrics.read(str(tmp_path))[-1]['loss'] == pytest.approx(
    loss, rel=1e-3
  )


def test_a_server_without_a_cluster_is_refused():
  config = _config(
    cluster=None, algorithm={'name': 'async_sgd', 'learning_rate': 0.1}
  )
  with pytest.raises(
    errors.ConfigError,
    match='^config.cluster must be a cluster .* async_sgd, got None$',
  ):
    build.experiment(config)


@pytest.mark.slow
def test_bulk_rounds_train_as_without_a_cluster_and_say_when(tmp_path):
  plain = training.run(_config(cluster=None), str(tmp_path / 'plain'))
  config = _config(
    cluster={'name': 'with_stragglers', 'fraction': 0.5},
    policy={'name': 'bulk'},
  )
  summary = training.run(config, str(tmp_path / 'cluster'))
  # The slow one's, six times
  assert summary['simulated_seconds'] == pytest.approx(30, abs=0.01)
  for name in ('loss', 'test_loss'):
    assert summary[name] == pytest.approx(plain[name], rel=1e-6)
  # The weights cross too
  assert summary['bytes_sent'] == plain['bytes_sent'] + 6 * 4
  assert (tmp_path / 'cluster' / 'report.png').is_file()
  trace = simulation.RoundTrace.load(
    tmp_path / 'cluster' / 'trace.npz', workers=2
  )
  assert trace.active.all()

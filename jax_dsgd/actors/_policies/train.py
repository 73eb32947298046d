"""Trains a job on a pool of workers, and replays such a run."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np

from jax_dsgd import clusters, simulation
from jax_dsgd._internal import checks
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.actors._policies import drivers, fitting
from jax_dsgd.actors._policies.flows.flow import Flow, rows_of
from jax_dsgd.actors._policies.log import Log
from jax_dsgd.actors._policies.pools.emulated import EmulatedPool
from jax_dsgd.actors._policies.pools.on_ray import RayPool
from jax_dsgd.actors._policies.pools.pool import Pool
from jax_dsgd.actors._policies.programs import central, choice, pushes
from jax_dsgd.actors._policies.store import Store
from jax_dsgd.actors._shared import jobs, speeds
from jax_dsgd.actors._shared.records import Records, Run, Trace


def train(
  job: jobs.Source,
  policy: simulation.Policy | None = None,
  *,
  steps: int,
  pool: Pool | None = None,
  cluster: clusters.Cluster | None = None,
  records: Records | None = None,
) -> Run:
  """Trains on separate workers, which wait for each other only where a policy says so.

  Args:
    job: the job, or a function that builds it in each process.
    policy: the same as for a simulation. None is `asp` for a parameter server, the
      tree of `job.code`, or `bulk`.
    steps: the pushes of a parameter server, or else the rounds of the trace. In
      Prague a round is the average of one group.
    pool: the workers; None starts a local `Ray` for this run.
    cluster: injects stragglers. Each task takes at least the compute time that
      this cluster gives it, and its availability holds. Links stay as they are.
    records: what is logged and stored.

  Returns:
    The model, the trace and the metrics.

  Raises:
    ValueError: a method that does not fit the policy, a workdir of another run, an
      unreachable address, or resources that the cluster lacks.
    FloatingPointError: a loss that is not finite.
    LostError: an actor that cannot be brought back.

  >>> from jax_dsgd import actors, algorithms
  >>> job = actors.Job(  # shard s has the loss (x - s)^2
  ...   method=algorithms.prague_sgd(0.05, axis_name='workers'), params=jnp.zeros(()),
  ...   loss=lambda x, batch, key: jnp.mean((x - batch) ** 2),
  ...   read=lambda shard, step, examples: np.full(examples, shard), workers=4, batch_size=1)
  >>> run = train(job, simulation.group_generator(2), steps=100, pool=actors.Emulated())
  >>> print(run.params.round(1), replay(job, run.trace) == run.params)
  1.5 True
  """
  steps = checks.integer('steps', steps)
  records = records or Records()
  program = choice.program_of(jobs.built(job))
  built = program.job
  for name in ('balance', 'site_weights'):
    if (value := getattr(built, name)) is not None:
      raise ValueError(
        f'Job: {name} must be None under a policy, got {value}: use train_across_sites'
      )
  if cluster is not None:
    clusters.require_cluster('train', cluster)
    if cluster.size != built.workers:
      raise ValueError(
        f'cluster must have {built.workers} workers, got {cluster!r}'
      )
  policy = fitting.completed(program, policy)
  tasks = fitting.expected_tasks(program, policy, cluster)
  name = (
    f'{built.workers} workers under {policy.name}, '
    f'batch size {built.batch_size}, seed {built.seed}'
  )

  with Store(records.workdir, name) as store:
    if store.step > steps:
      raise ValueError(
        f'steps must be >= {store.step}, the step that {records.workdir} is at, got {steps}'
      )
    pool = pool or store.enter_context(RayPool())
    pool.load(job, program)
    flow = fitting.flow_of(program)(program, pool)
    pace = _warm_up(flow, tasks)
    store.pace = pace if store.pace is None else store.pace
    prior = cluster or clusters.Cluster(
      'warm-up', tuple(map(clusters.constant, store.pace))
    )
    is_server = isinstance(program, pushes.Pushes)
    kind = drivers.PushDriver if is_server else drivers.RoundDriver
    driver = kind(flow, prior, policy, _delays(flow, cluster))
    metrics = _run(driver, store, records, steps)

    trace = driver.trace()
    work = {task.split.tier: task.split.work for task in tasks}
    fitted, text = speeds.fitted(
      trace, prior, batch=built.batch_size, work=work
    )
    store.finish(trace, text)
    params = pool.get(pool.call('model', flow.model()))
    # Ray's arrays are views of its shared memory.
    params = jax.tree.map(np.array, params)
    return Run(params, trace, metrics, fitted, pool.restarted)


def replay(job: jobs.Source, trace: Trace) -> PyTree:
  """Returns the parameters of a run, computed in this process in the order of its trace.

  It calls the functions that the actors called. So the result is the same bit for
  bit, on the same kind of device.

  Raises:
    ValueError: the trace is not one of this job.
  """
  program = choice.program_of(jobs.built(job))
  is_server = isinstance(program, pushes.Pushes)
  kind = simulation.EventTrace if is_server else simulation.RoundTrace
  if not isinstance(trace, kind) or trace.workers != program.job.workers:
    raise ValueError(
      f'replay: trace must be one {kind.__name__} of {program.job.workers} workers, got {trace!r}'
    )
  pool = EmulatedPool()
  pool.load(job, program)
  flow = fitting.flow_of(program)(program, pool)
  if isinstance(trace, simulation.EventTrace):
    _replay_pushes(flow, trace)
  else:
    _replay_rounds(flow, trace)
  return pool.call('model', flow.model())


def period_of(job: jobs.Job) -> int:
  """Returns the local steps per round of a job's method; 1 if it has none.

  Raises:
    ValueError: the method cannot run on actors.
  """
  return choice.program_of(job).period


def _run(
  driver: Any, store: Store, records: Records, steps: int
) -> list[dict[str, float]]:
  """Runs from the newest checkpoint to the last step, and returns the metrics."""
  flow = driver.flow
  log = Log(flow, records)
  records.on_start(store.step)
  store.resume(driver)
  for step, _ in zip(
    range(store.step + 1, steps + 1), driver.steps(), strict=False
  ):
    stops = records.should_stop()
    log.step(step, is_last=step == steps)
    is_due = records.workdir and step % records.checkpoint_every == 0
    if stops or is_due or step == steps:
      log.flush()
      records.on_save()
      store.save(step, driver)
    if stops:
      break
  return log.metrics


def _warm_up(flow: Flow, tasks: Sequence[simulation.Assignment]) -> np.ndarray:
  """Compiles on all actors; returns each worker's seconds per nominal batch."""
  evaluation = flow.pool.evaluate(flow.model())
  # Local steps compile a single step, so two of them are enough.
  orders = []
  for task in tasks:
    short = dataclasses.replace(task, steps=min(task.steps, 2))
    is_alike = flow.program.shape_of(short) == flow.program.shape_of(task)
    orders.append(flow.order(short if is_alike else task))
  results = flow.pool.warm_up(orders)
  flow.warm_up(results)
  evaluation(True)
  pace = np.full(flow.size, np.inf)
  for task, report, _ in results:
    seconds = report.seconds / _batches(flow, task)
    pace[task.worker] = min(pace[task.worker], seconds)
  return pace


def _delays(flow: Flow, cluster: clusters.Cluster | None) -> drivers.Delay:
  """Returns the least seconds of each task, as a simulation with the same seed draws them."""
  if cluster is None:
    return lambda task: 0.0
  seed = np.random.SeedSequence(flow.program.job.seed).spawn(1)[0]
  samplers = cluster.samplers(seed)
  return lambda task: samplers[task.worker](
    flow.pool.now(), _batches(flow, task)
  )


def _batches(flow: Flow, task: simulation.Assignment) -> float:
  batches = task.steps * task.examples / flow.program.job.batch_size
  return task.split.work * batches


def _replay_pushes(flow: Flow, trace: simulation.EventTrace) -> None:
  # A task gets its inputs at the pull, but the trace describes it at the push.
  tasks = collections.defaultdict(collections.deque)
  columns = (trace.worker, trace.steps, trace.examples, trace.shard)
  for fields in np.stack(columns, axis=1)[trace.pushes].tolist():
    tasks[fields[0]].append(simulation.Assignment(*fields))
  orders = {}
  for e, worker in enumerate(trace.worker.tolist()):
    if trace.pushes[e]:
      flow.add(*flow.pool.warm_up([orders.pop(worker)]))
    if trace.pulls[e] and tasks[worker]:
      orders[worker] = flow.order(tasks[worker].popleft())


def _replay_rounds(flow: Any, trace: simulation.RoundTrace) -> None:
  # Stale work began with an older model of the server.
  has_server = isinstance(flow.program, central.Central)
  tasks = collections.defaultdict(list)
  for t, w in np.argwhere(trace.active).tolist():
    began = t - has_server * trace.staleness.item(t, w)
    split = simulation.Assignment.split._replace(tier=trace.tier.item(t, w))
    sizes = (trace.steps.item(t, w), trace.examples.item(t, w))
    tasks[began].append(simulation.Assignment(w, *sizes, w, split, began))
  for t, row in enumerate(rows_of(trace)):
    for result in flow.pool.warm_up([flow.order(task) for task in tasks[t]]):
      flow.add(result)
    flow.commit(t, row)

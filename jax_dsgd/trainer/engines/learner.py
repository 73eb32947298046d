"""What one site computes for a config: the step of `steps`, for a single worker."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import numpy as np
import optax

from jax_dsgd import actors, runtime
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer.assembly import build, names, positions, site_data
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.data import feeds
from jax_dsgd.trainer.engines import spmd, steps
from jax_dsgd.trainer.tasks import evaluation, iterates

Members = tuple[int, ...]
Row = dict[str, PyTree]

_OF_SITE = 'fingerprint of config.site_data'


def of_config(
  settings: Mapping[str, Any], history: positions.History | None = None
) -> Learner:
  """Builds the learner on a site, which reads its own copy of the data."""
  experiment, _ = build.without_cluster(settings)
  return Learner(positions.continued(experiment, history) or experiment)


class Learner(actors.Learner):
  """The task and the algorithm of an experiment. A site has the data and keys of its worker.

  Attributes:
    admitted: on the driver, the fingerprint of each site's own data, by name.
  """

  def __init__(self, experiment: build.Experiment):
    self._experiment = experiment
    config = experiment.config
    self.workers = config['workers']
    self.batch_size = config['batch_size'] // self.workers
    self.axis_name = experiment.workers.axis_name
    stats = jax.eval_shape(experiment.task.init_stats)
    self.shapes = {'params': experiment.shapes, 'batch_stats': stats}
    self.gradient_point = experiment.gradient_point
    self.admitted: dict[str, str] = {}
    self._site: int | None = None  # if this is a site with its own data
    self._local = experiment  # with the data that it reads
    self._methods: dict[Any, Any] = {}
    self._is_weighted = 'examples' in names.unset_arguments(
      'algorithm', config['algorithm'], field='config.algorithm'
    )
    # Where sites have weights of their own, another's batch would get the wrong one.
    has_control = experiment.feed.control(0, 1) is not None
    has_weights = self._is_weighted or has_control
    self.takes_over = False if has_weights else config['takeover']
    self.has_own_data = config['takeover'] is False
    self.balance = config['balance']
    self.site_weights = config['site_weights']
    for name in ('balance', 'site_weights'):
      if config[name] is not None and has_weights:
        raise errors.ConfigError(
          f'config.{name} must be None if workers have weights of their own, got {config[name]}'
        )
    if self.batch_size % (self.balance or 1):
      raise errors.ConfigError(
        f"config.balance must divide a site's {self.batch_size} examples, got {self.balance}"
      )
    if config['site_data'] is not None:
      site_data.check(config, has_weights)
      self.takes_over, self.has_own_data = False, True
    # The micro-batches of a step follow each other.
    self._fed = functools.lru_cache(self.workers)(self._micro_batches)

  def on_site(self, site: int) -> Learner:
    if self._experiment.config['site_data'] is None:
      return self
    own = copy.copy(self)  # Emulated sites share their methods.
    own._site = site
    try:
      own._local = site_data.experiment(self._experiment, site)
    except (errors.ConfigError, ValueError) as error:
      raise ValueError(f'config.site_data[{site}]: {error}') from error
    own._fed = functools.lru_cache(1)(own._micro_batches)
    return own

  def admit(self, identity: Mapping[str, Any]) -> None:
    for name in (x for x in identity if x.startswith(_OF_SITE)):
      others = [x for k, x in self.admitted.items() if k != name]
      found = identity[name]
      if found in others or self.admitted.setdefault(name, found) != found:
        rule = 'differ between sites' if found in others else 'not change'
        raise ValueError(
          f'the {name} must {rule}: check the files, and that config.resources pins each site '
          'to its machine'
        )

  def method(self, members: Members) -> optax.GradientTransformationExtraArgs:
    key = members if self._is_weighted else len(members)
    if key not in self._methods:
      self._methods[key] = build.algorithm_of(self._experiment, members)
    return self._methods[key]

  def init(self, sharded: Callable[[PyTree], PyTree]) -> tuple[Row, PyTree]:
    experiment = self._experiment
    task = experiment.task

    def arrays(init):
      like = sharded(jax.eval_shape(init, jax.random.key(0)))
      return experiment.initial(init, like)

    stats = arrays(lambda _: {'batch_stats': task.init_stats()})
    return {'params': arrays(task.init), **stats}, experiment.frozen(sharded)

  def read(self, site: int, step: int, members: Members) -> tuple[Any, Any]:
    experiment = self._experiment
    # With masked targets, a site counts by its share of the members' real ones.
    is_fixed = self._site is not None or self.site_weights is not None
    sees_all = experiment.task.masked and not is_fixed
    sites = members if sees_all else (site,)
    whole_step, part = divmod(step, self.balance or 1)
    row = sites.index(site) * (self.balance or 1) + part
    (batch, examples, control), weights = jax.tree.map(
      lambda x: x[row, 0], self._fed(whole_step, sites)
    )
    (words,) = steps.key_data(experiment, step, 1)
    return batch, (examples, control, words, np.int32(site), weights)

  def gradient(self, frozen: PyTree, row: Row, data: Any) -> tuple[PyTree, Any]:
    if steps.is_sparse(self._experiment):
      return None, None
    loss, batch_stats, gradients = steps.loss_and_gradient(
      self._experiment, frozen, row['params'], *self._inputs(row, data)[0]
    )
    return gradients, (loss, batch_stats)

  def update(
    self, tx: Any, frozen: PyTree, row: Row, data: Any, gradient: Any
  ) -> tuple[Row, jax.Array]:
    experiment = self._experiment._replace(tx=tx)
    inputs = self._inputs(row, data)
    if steps.is_sparse(experiment):
      return steps.sparse_step(experiment, frozen, row, *inputs)
    gradients, (loss, batch_stats) = gradient
    params, state = steps.update(
      experiment, frozen, row['params'], row['state'], gradients, *inputs
    )
    return {'params': params, 'state': state, 'batch_stats': batch_stats}, loss

  def evaluate(self, frozen: PyTree, row: Row) -> Mapping[str, float]:
    # A copy of the whole state might not fit beside it.
    rows = jax.tree.map(lambda x: x[None], {'state': ()} | self.evaluated(row))
    measured = self._measure(rows, frozen)
    del measured['consensus_distance']  # It would take all models.
    return measured

  def evaluated(self, row: Row) -> Row:
    name = self._experiment.config['evaluation']['name']
    is_model = name.startswith('trained_model')
    needs_state = not is_model or iterates.needs_state(row['state'])
    return row if needs_state else super().evaluated(row)

  def metrics(self, row: Row) -> Mapping[str, float]:
    return spmd.state_metrics(row)

  def fingerprints(self) -> Mapping[str, str]:
    found = {'fingerprint of the data': self._experiment.task.fingerprint()}
    if self._site is not None:
      found[f'{_OF_SITE}[{self._site}]'] = self._local.task.fingerprint()
    return found

  def _micro_batches(self, step: int, sites: Members) -> tuple[Any, Any]:
    """Returns the data of a step and the weights of their losses, with a row per micro-batch."""
    parts = sites if self._site is None else [0]
    fed = self._local.stream.read(step, 1, np.array(parts))
    if self.balance:
      shape = len(sites) * self.balance, 1, -1
      batch = jax.tree.map(lambda x: x.reshape(*shape, *x.shape[3:]), fed.batch)
      fed = fed._replace(batch=batch)
    is_masked = self._experiment.task.masked
    return fed, (np.asarray(_loss_weights(fed)),) if is_masked else ()

  def _inputs(self, row: Row, data: Any) -> tuple[tuple[Any, ...], Any]:
    """Returns the arguments of the task's gradient after the parameters, and `control`."""
    batch, (examples, control, words, site, weights) = data
    if examples is not None:
      batch = (*batch, feeds.mask(examples, len(batch[0])))
    key = steps.keys_of(words, self.workers)[site]
    tier = None if control is None else control.tier
    return (batch, row['batch_stats'], key, tier, *weights), control

  @functools.cached_property
  def _measure(self) -> Callable[..., dict[str, float]]:
    experiment = self._local
    return evaluation.measure_function(
      experiment.evaluation,
      workers=runtime.emulate(1),
      task=experiment.task,
      batch_size=experiment.micro_batch,
      most=experiment.test_examples,
    )


_loss_weights = jax.jit(steps.loss_weights)

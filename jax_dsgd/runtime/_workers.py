"""Workers: a function of one worker, run for all of them."""

from __future__ import annotations

import dataclasses
import functools
import traceback
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import NamedSharding, PartitionSpec

from jax_dsgd import collectives
from jax_dsgd._internal import checks, intervals, leaves, membership
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd._internal.optimizers import fronts
from jax_dsgd.runtime import (
  _global_batch,
  _gradients,
  _modules,
  _offload,
  _per_shard,
  _rows,
  _shards,
)
from jax_dsgd.runtime._axis import WorkerAxis
from jax_dsgd.runtime._global_jit import optimizer
from jax_dsgd.runtime._global_jit import rows as rows_lib
from jax_dsgd.runtime._global_jit import step as step_lib
from jax_dsgd.runtime._global_jit.wrapped import WrappedOptimizer


@dataclasses.dataclass(frozen=True)
class Workers(WorkerAxis):
  """W workers. Made by `emulate`, `on_mesh` and `across_sites`.

  Attributes:
    count: W.
    axis_name: the axis that transforms reduce over; a tuple if several axes
      hold the workers together.
    mesh: the mesh that has the workers along the axis of that name; None for
      emulated workers.
    sharding: how rows are distributed over devices; None if JAX chooses.
    sizes: the number of workers along each axis.
  """

  _optimizer = optimizer.Optimizer
  _wrap_step = step_lib.wrap_step

  @property
  def local(self) -> np.ndarray:
    """The workers on the devices of this process, in order."""
    if self.sharding is None:
      return np.arange(self.count)
    rows = self.sharding.addressable_devices_indices_map((self.count,))
    return np.unique(
      np.concatenate([np.arange(self.count)[i] for i in rows.values()])
    )

  @property
  def replicated(self) -> NamedSharding | None:
    """The sharding of arrays that all devices hold completely; None if JAX chooses."""
    if self.sharding is None:
      return None
    return NamedSharding(self.sharding.mesh, PartitionSpec())

  # One model per worker: rows in, rows out.

  def spmd(
    self, function: Callable[..., Any], *, at_once: int | None = None
  ) -> Callable[..., Any]:
    """Turns a function of one worker into a function of all workers, from rows to rows.

    The result is jitted, so make it once, before the loop. Wrap it in `jax.jit`
    again to donate arguments. It also works inside `jax.lax.scan`. Arguments may
    be whole Equinox modules. A function that updates NNX objects must return them.

    Args:
      function: a function of one worker.
      at_once: for functions that do not communicate, such as gradients: how
        many emulated workers to compute at a time, so that their models stay in
        the cache. None for all. Workers on a mesh always run at the same time.

    Raises:
      ValueError: when called, naming a leaf of the arguments without one row
        per worker, or an NNX parameter whose update would be lost; on a mesh,
        communication that one worker's values decide about (see
        `collectives.require_uniform_branches`).
    """
    if at_once is not None:
      at_once = checks.integer('spmd: at_once', at_once)

    @functools.wraps(function, assigned=('__name__',), updated=())
    def of_worker(*row):
      return _modules.hide(_modules.call_pure(function, _modules.show(row)))

    def run(*rows):
      self.require_rows(rows)
      if at_once is not None and self.sharding is None:
        # A batch of one would still turn conditions into computing both sides.
        batch_size = None if at_once == 1 else at_once
        return jax.lax.map(
          lambda row: of_worker(*row), rows, batch_size=batch_size
        )
      return self.run(of_worker, rows)

    # Emulated workers have no mesh in the program, unless results have one.
    shardings = self.sharding if self.mesh is None else None
    return _modules.filtered(jax.jit(run, out_shardings=shardings))

  def scan(
    self, step: Callable[[Any, Any], tuple[Any, Any]]
  ) -> Callable[[Any, Any], Any]:
    """Runs several steps of every worker in one call, such as a round of local steps.

    Args:
      step: the step of one worker, `(carry, x) -> (carry, y)` as for
        `jax.lax.scan`.

    Returns:
      A jitted function `(carry, xs) -> (carry, ys)`. Leaves of carry are [W,
      ...]; those of xs and ys have an axis of T steps after the workers, [W, T,
      ...].

    Raises:
      ValueError: when called, naming a leaf of the arguments without one row
        per worker.

    >>> from jax_dsgd import runtime
    >>> workers = runtime.emulate(2)
    >>> total, sums = workers.scan(lambda total, x: (total + x, total + x))(
    ...   jnp.zeros(2), jnp.array([[1.0, 2.0, 3.0], [4.0, 5.0, 6.0]])
    ... )
    >>> total.tolist(), sums.tolist()
    ([6.0, 15.0], [[1.0, 3.0, 6.0], [4.0, 9.0, 15.0]])
    """

    def body(carry, x):
      return _modules.hide(step(_modules.show(carry), x))

    return self.spmd(
      lambda carry, xs: jax.lax.scan(body, _modules.hide(carry), xs)
    )

  def replicate(self, tree: PyTree, specs: PyTree = None) -> PyTree:
    """Returns W equal rows of a tree of arrays; on a mesh, each worker holds its own row.

    Only the random streams of Flax NNX differ, so that each worker draws its own
    dropout masks. Plain keys are copied: use `jax.random.split(key, W)` instead.

    Args:
      tree: a tree of arrays, such as one model.
      specs: if a worker is a slice of the mesh that shards its model, the
        PartitionSpec of each leaf over the mesh's other axes, or a prefix of
        that tree. No device holds a whole row then.
    """
    copy = functools.partial(_rows.repeat, count=self.count)
    if self.sharding is not None:
      copy = jax.jit(copy, out_shardings=self._shardings(specs))
    return leaves.merge(copy(_modules.arrays(tree)), tree)

  def place(self, rows: PyTree, specs: PyTree = None) -> PyTree:
    """Moves rows to the devices of their workers.

    Args:
      rows: a tree of arrays with one row per worker. Of `ShapeDtypeStruct`s,
        the result describes where such rows would be, for compiling programs
        ahead of time.
      specs: as for `replicate`.
    """
    arrays = _modules.arrays(rows)
    self.require_rows(arrays)
    if _shards.is_described(arrays):
      arrays = _shards.describe(arrays, self._shardings(specs))
    elif self.sharding is None:
      arrays = jax.tree.map(jnp.asarray, arrays)
    else:
      arrays = _shards.put(arrays, self._shardings(specs))
    return leaves.merge(arrays, rows)

  def place_local(self, tree: PyTree) -> PyTree:
    """Joins what each process has: rows of its own workers, or its part of a global batch.

    Args:
      tree: a tree of arrays. Their first axis is that of the workers, or of
        examples, which the workers share evenly. Each process passes the part
        of the workers on its own devices.
    """
    if self.sharding is None:
      return jax.tree.map(jnp.asarray, tree)
    return jax.tree.map(
      lambda x: jax.make_array_from_process_local_data(
        self.sharding, np.asarray(x)
      ),
      tree,
    )

  def split(self, batch: PyTree) -> PyTree:
    """Cuts a global batch into rows: [B, ...] becomes [W, B/W, ...].

    Raises:
      ValueError: naming a leaf whose first axis is not a multiple of W.

    >>> from jax_dsgd import runtime
    >>> runtime.emulate(2).split(jnp.arange(6)).tolist()
    [[0, 1, 2], [3, 4, 5]]
    """
    return self.place(_rows.cut(batch, self.count))

  def init(
    self,
    tx: optax.GradientTransformation,
    params: PyTree,
    *,
    offload: bool = False,
  ) -> PyTree:
    """Returns the state of a transform, sharded as the parameters are.

    It equals `spmd(tx.init)(params)`. If workers shard their models, moments
    are born in shards too, so that no device holds whole ones.

    Args:
      tx: the transform.
      params: one row of parameters per worker, as from `replicate`; or their
        shapes, as from `place`, for those of the state.
      offload: whether the anchor and outer state of `local_steps` stay in host
        memory between synchronizations. Only for workers on a mesh.

    Raises:
      ValueError: for one of the six methods with a clipping before it, or with workers that
        have each drawn their own initial weights.
    """
    params = _modules.parameters(params)
    init_one = functools.partial(fronts.checked_init, tx)
    if self.mesh is None:
      init = self.spmd(init_one)
      shardings = self.sharding
    else:
      self.require_rows(params)
      # The `init` of `optax.adafactor` fails on types that record what varies.
      init = jax.jit(lambda rows: self.run(init_one, (rows,), check_vma=False))
      shardings = _shards.like_params(jax.eval_shape(init, params), params)
      init = jax.jit(init, out_shardings=shardings)
    is_described = _shards.is_described(params)
    if offload:
      state = _offload.init(self, init, params)
    elif is_described:
      state = _shards.describe(jax.eval_shape(init, params), shardings)
    else:
      state = init(params)
    if not is_described and membership.has_builtin_method(state):
      collectives.require_same_rows(params)
    return state

  def per_shard(
    self,
    tx: optax.GradientTransformation,
    specs: PyTree,
    *,
    whole_leaves: bool | None = None,
  ) -> optax.GradientTransformationExtraArgs:
    """Runs the exchange of a transform on each device's own shard of the model.

    Use it if a worker is a slice of the mesh, with its model sharded over the
    other axes. Without it, a transform that flattens a sharded leaf makes XLA
    gather the leaf, and send all of it from every device. With it, each device
    sends the payload of its own shard. Blocks, scales and k are then those of a
    shard, and the state has one row per shard, along a second leading axis.
    `ledger.bytes_sent` counts per device.

    Everything else computes what it does on whole leaves, such as clipping,
    trust ratios and Muon. Dion, and lazy, robust and group means send whole
    leaves. Your own code that is not entrywise sees whole leaves too.

    Args:
      tx: a mean, or a whole algorithm.
      specs: the PartitionSpec of each parameter over the mesh's other axes, or
        a prefix of that tree.
      whole_leaves: False runs all of `tx` on each shard, as your own compression
        needs; norms are then those of a shard. True always keeps whole
        leaves. None runs a transform on shards if it cannot run on whole leaves,
        and raises if that would change its result.

    Raises:
      ValueError: emulated workers, or a mesh without another axis. In `init`, a
        transform that needs whole leaves and cuts them up before its exchange,
        such as `distributed_muon`, or a global norm chained with `demo`.
    """
    return _per_shard.per_shard(
      tx, specs, self.mesh, self.axis_name, whole_leaves
    )

  # A program with one global `jit`: its step stays as it is.

  def wrap_optimizer(
    self,
    method: optax.GradientTransformation,
    *,
    specs: PyTree = None,
    refresh: int = intervals.REFRESH,
    flat: bool = False,
  ) -> WrappedOptimizer:
    """Turns a method into an optimizer for use inside `wrap_step`.

    Your program keeps a single copy of the parameters. With local steps and gossip,
    each worker also has its own model, which is stored in the optimizer state and
    used for its gradient. Your parameters then hold the model from the end of the
    last round, or with gossip the mean of the models at the last refresh.

    Args:
      method: a transform such as `dsgd.error_feedback(optimizer, axis_name=...)`. It
        receives the parameters without Flax's boxes, and no `grad_fn`. A scalar extra
        argument, such as `value` or `loss`, has its value on the global batch where
        that can be computed, and is otherwise averaged over the workers. A clipping that is
        chained before one of the six methods runs inside its optimizer, unless noise is added too.
      specs: if a worker has several devices, the PartitionSpec or sharding of each
        parameter, or a prefix of that tree. The method runs on each shard, as with
        `per_shard`. By default, the specs come from Explicit sharding types or from Flax
        annotations that name mesh axes. Without either, the largest dimensions are
        sharded. If your model is sharded differently, XLA reshards the gradients and
        updates inside each worker.
      refresh: with gossip, the number of steps between refreshes. A refresh is a four-bit
        all-reduce that sets your parameters to the mean of the workers' models, and leaves
        those models unchanged. During the first interval, it also runs after 1, 2, 4, ...
        steps. The ledger counts its bytes.
      flat: whether the state is a list of plain arrays, for a framework that would shard
        it by the parameters' axis names. The result's `unflatten` gives the `WorkerState`.

    Returns:
      A transform whose state is a `WorkerState`. Its `mean_model` returns the current
      mean of the workers' models.

    Raises:
      ValueError: when the state is initialized, for a method that does not communicate, for
        a chain that scales the updates of gossip or local steps, or for a clipping that cannot
        move into its method.
    """
    method = checks.transform('wrap_optimizer: method', method)
    caller = traceback.extract_stack(limit=2)[0]
    wrapped = self._optimizer(
      self,
      fronts.clipping_inside(method),
      specs,
      checks.integer('wrap_optimizer: refresh', refresh),
      f'{caller.filename}:{caller.lineno}',
      flat,
    )
    return WrappedOptimizer(wrapped.init, wrapped.update)

  def wrap_step(
    self,
    step: Callable[..., Any] | None = None,
    *,
    batch: str | Sequence[str] = 'batch',
    batch_axis: int = 0,
    metrics: str | Mapping[str, str] | None = None,
    exact: bool = True,
    local_statistics: bool = False,
    donate: str | Sequence[str] = (),
  ) -> Callable[..., Any]:
    """Runs the unchanged step of a global `jit` on each worker's part of the batch.

    The step must call `update` on an optimizer from `wrap_optimizer`. The mean of the workers'
    gradients is the gradient of the unwrapped step, or else the step is refused. Counts, statistics
    such as those of batch normalization, and metrics cover the global batch, at the cost of small
    all-reduces. A norm of the gradient is an estimate, as in `transforms.clip_by_mean_norm`.
    Each worker draws the random numbers for its own examples. NNX objects are updated in place.

    A loss that compares examples may call `jax.lax.all_gather(x, axis_name, tiled=True)`.

    >>> import jax_dsgd as dsgd
    >>> workers = dsgd.runtime.emulate(2)
    >>> tx = workers.wrap_optimizer(dsgd.algorithms.allreduce_sgd(0.5, axis_name='workers'))
    >>> def step(x, state, batch):
    ...   loss, grads = jax.value_and_grad(lambda x: 0.5 * jnp.mean((x - batch) ** 2))(x)
    ...   updates, state = tx.update(grads, state, x)
    ...   return x + updates, state, loss
    >>> step = workers.wrap_step(step)
    >>> x, state, loss = step(jnp.zeros(()), tx.init(jnp.zeros(())), jnp.arange(4.0))
    >>> x.tolist(), loss.tolist()
    (0.75, 1.75)

    Args:
      step: your training step, without its `jit`. If it is omitted, the result is a
        decorator, as in `@workers.wrap_step(batch='tokens')`.
      batch: the names of the step's arguments that hold the batch.
      batch_axis: the axis of those arrays that runs over the examples. Its length must be a
        multiple of the number of workers.
      metrics: how to combine results that are not built from sums, maxima or minima over
        the batch, such as a median: 'mean', 'sum', 'max' or 'min'. To choose per result, pass a
        mapping whose keys are names or glob patterns; the first match applies. You can apply 'max'
        and 'min' to any other result too, for example to get the worst worker's loss.
      exact: False puts the whole step under `runtime.vouched`. Prefer that context around the one
        place that needs it, and run `verify`.
      local_statistics: whether each worker uses the statistics of its own examples, which saves
        their round trips and changes the gradient. With `dsgd.local_steps`, counts and metrics also
        stay local until the last step of a round, unless the step carries one on or decides by one.
      donate: the names of the arguments that the step may overwrite, if it has no outer `jit`.

    Returns:
      A function with the same arguments and results. It needs no `jit` around it.

    Raises:
      ValueError: during tracing, if the step cannot be wrapped. The message says what to change.
    """
    options = step_lib.Options(
      batch=tuple(jax.tree.leaves(batch)),
      batch_axis=checks.integer(
        'wrap_step: batch_axis', batch_axis, at_least=0
      ),
      patterns=step_lib.results.patterns_of(metrics),
      exact=exact,
      local_statistics=local_statistics,
      donate=tuple(jax.tree.leaves(donate)),
    )
    wrap = functools.partial(self._wrap_step, options)
    return wrap if step is None else wrap(step)

  def steps(self, stop: int) -> Iterable[int]:
    """Returns the steps of your loop, from 0 up to `stop`. Across sites, they may jump."""
    return range(checks.integer('steps: stop', stop, at_least=0))

  def shard_rows(self, shardings: PyTree, state: PyTree = None) -> PyTree:
    """Corrects the shardings that a program pins, for the state of `wrap_optimizer`.

    Without it, XLA would gather the state of all workers in every step. The variables
    of an `nnx.Optimizer` carry their sharding, so `nnx.get_named_sharding` needs no correction.

    Args:
      shardings: shardings or PartitionSpecs of your training state.
      state: that state or its shapes, if `shardings` is only a prefix of it, or if it
        holds the list of `flat=True`.

    Returns:
      The same tree, in which every `WorkerState` is sharded by worker.
    """
    return rows_lib.shard_rows(self, shardings, state)

  # One model for all workers, with one gradient per worker.

  def value_and_grad(
    self,
    loss: Callable[..., Any],
    *,
    has_aux: bool = False,
    averaged: bool = False,
    weighted: bool = False,
    micro_batches: int = 1,
  ) -> Callable[..., Any]:
    """Returns the loss of a global batch, and the gradient of each worker's part of it.

    It takes the place of `jax.value_and_grad` in a program with one copy of the
    parameters and a batch that is sharded over a mesh. `reduce` makes one
    gradient of the rows:

    >>> from jax_dsgd import runtime, transforms
    >>> workers = runtime.emulate(2)
    >>> mean = transforms.mean_over(workers.axis_name)
    >>> tx = optax.chain(workers.reduce(mean), optax.sgd(0.5))
    >>> def loss(x, batch):
    ...   return 0.5 * jnp.mean((x - batch) ** 2)
    >>> x = jnp.zeros(())
    >>> value, gradients = workers.value_and_grad(loss)(x, jnp.arange(4.0))
    >>> value.tolist(), gradients.tolist()
    (1.75, [-0.5, -2.5])
    >>> tx.update(gradients, tx.init(x), x)[0].tolist()
    0.75

    Args:
      loss: `loss(params, batch, *others)`, the mean over the examples of a
        batch. All leaves of `batch` begin with the axis of examples; `others`
        are the same on all workers. Random numbers that shall differ between
        workers need `jax.random.fold_in(key, jax.lax.axis_index(axis_name))`;
        the random streams of NNX among the arguments get it here.
      has_aux: whether the loss returns `(loss, aux)`.
      averaged: whether the loss passes all parameters through `mean_gradient`.
        Then there is one gradient instead of rows, and no need for `reduce`.
      weighted: whether the loss is `(total, count)` of the real tokens. Use it
        for padded batches: a mean of the workers' masked means is biased.
      micro_batches: how many parts of its batch a worker computes one after the
        other. See `runtime.value_and_grad` for both.

    Returns:
      A function of the same arguments. It returns `(loss, gradients)`, or
      `((loss, aux), gradients)`: the mean loss, and one row of aux and of
      gradients per worker. `runtime.average` makes one tree of aux, such as
      batch statistics.

    Raises:
      ValueError: when called with `averaged`, naming a parameter that was not
        passed through `mean_gradient`.
    """
    gradient = _gradients.value_and_grad(
      loss,
      axis_name=self.axis_name,
      has_aux=has_aux,
      weighted=weighted,
      micro_batches=micro_batches,
    )
    return _global_batch.value_and_grad(self, gradient, has_aux, averaged)

  def mean_gradient(
    self, params: PyTree, *, dtype: str | None = None
  ) -> PyTree:
    """Averages the gradient of a layer inside the backward pass.

    Use it in a model that scans its layers, on workers that are far apart: the
    mean of each layer is then on its way while the next one is computed. Without
    a scan XLA does so by itself, as soon as a leaf's gradient is known.

    >>> from jax_dsgd import runtime
    >>> workers = runtime.emulate(2)
    >>> def loss(layers, batch):
    ...   def layer(x, scale):
    ...     return x * workers.mean_gradient(scale), None
    ...   return jnp.mean(jax.lax.scan(layer, batch, layers)[0])
    >>> step = workers.value_and_grad(loss, averaged=True)
    >>> step(jnp.array([2.0, 3.0]), jnp.arange(4.0))[1].tolist()
    [4.5, 3.0]

    Args:
      params: the parameters of a layer, where the loss uses them.
      dtype: 'bfloat16' to send half of float32's bytes; None for the dtype of
        each leaf.

    Returns:
      The same parameters. Their gradient is the mean over workers. What it sends
      is in the compiled program (`ledger.collectives`), and not in a state.
    """
    return _global_batch.mean_gradient(self, params, dtype)

  def reduce(
    self, tx: optax.GradientTransformation
  ) -> optax.GradientTransformationExtraArgs:
    """Makes one gradient of one per worker, in a program with one copy of the parameters.

    Put it first in a chain: what follows sees one mean gradient. With top-k or
    signs, put an adaptive optimizer into `tx`, before the compressed mean.
    The state of `tx` has one row per worker; the rest of the state is as
    usual. Clipping of each worker's own gradient goes into `tx`. Flax's annotations
    of the state begin with the workers' axis, and `update` warns under a `jit`
    that does not shard it by worker. Prefer `wrap_step`, which takes all methods.

    Args:
      tx: a transform after which all workers hold the same updates, such as
        `transforms.compressed_mean`.

    Returns:
      A transform that takes gradients with one row per worker, as from
      `value_and_grad`. On a mesh only the payloads of `tx` are sent.

    Raises:
      ValueError: in `update`, for gradients without rows, and for a transform
        that leaves workers with different updates, such as gossip.
    """
    return _global_batch.reduce(
      self, fronts.clipping_inside(checks.transform('reduce: tx', tx))
    )

  def _shardings(self, specs: PyTree) -> PyTree:
    """Returns how rows are distributed, for leaves with these specs inside a worker."""
    if specs is None:
      return self.sharding
    return _shards.row_shardings(specs, self.mesh, self.axis_name)

"""Runs one training step on all workers: emulated on one device, on a mesh, or across sites.

* Workers: `emulate`, `on_mesh`, `across_sites`; all return `Workers`.
* Meshes: `make_mesh`, `make_placed_mesh`; `fsdp_specs` shards a model on one.
* Gradients: `value_and_grad` weights padded batches, and accumulates.
* Rounds: `one_round` runs a whole round of local steps as one program.
* Bytes: `audit` reports what a compiled step sends between workers.
* Meaning: `verify` compares a wrapped step with the unwrapped one.
* Results: `average`, `consensus_distance`.

There are two ways to use workers. Write the step of ONE worker and run it with
`Workers.spmd`, as below. Or keep a program with one global `jit`, and wrap its
optimizer and its step: `Workers.wrap_optimizer` and `Workers.wrap_step`.

The step of one worker calls transforms that were built with the workers' axis
name. Outside of the step, everything that belongs to workers is
stored as *rows*: each leaf has a leading axis of size W, with one entry per
worker. The same step also runs under a `pmap` of your own.

The loss is that of this worker's batch: transforms average the gradients. With
padding, or with a collective in the loss, use `value_and_grad`. After a `pmean`,
`jax.grad` gives W times smaller gradients on a mesh than for emulated workers.

On a mesh all workers must communicate together. `spmd` refuses a branch that
communicates and is chosen by the values of one worker, as in
`optax.apply_if_finite`; use `transforms.skip_nonfinite`.

>>> import optax
>>> from jax_dsgd import algorithms
>>> workers = emulate(4)
>>> tx = algorithms.allreduce_sgd(0.5, axis_name=workers.axis_name)
>>> def step(params, state, target):
...   gradient = jax.grad(lambda x: 0.5 * (x - target) ** 2)(params)
...   updates, state = tx.update(gradient, state, params)
...   return optax.apply_updates(params, updates), state
>>> params = workers.replicate(jnp.zeros(()))
>>> state = workers.spmd(tx.init)(params)
>>> params, state = jax.jit(workers.spmd(step))(params, state, jnp.arange(4.0))
>>> params.tolist()
[0.75, 0.75, 0.75, 0.75]
"""

from jax_dsgd.runtime._audit.report import Audit, audit
from jax_dsgd.runtime._global_jit.rows import WorkerState
from jax_dsgd.runtime._global_jit.rules import vouched
from jax_dsgd.runtime._global_jit.verify import Verification, verify
from jax_dsgd.runtime._global_jit.wrapped import WrappedOptimizer
from jax_dsgd.runtime._gradients import value_and_grad
from jax_dsgd.runtime._make import emulate, make_mesh, make_placed_mesh, on_mesh
from jax_dsgd.runtime._round import one_round
from jax_dsgd.runtime._rows import average, consensus_distance
from jax_dsgd.runtime._shards import fsdp_specs
from jax_dsgd.runtime._sites.workers import across_sites
from jax_dsgd.runtime._workers import Workers

__all__ = (
  'Audit',
  'Verification',
  'WorkerState',
  'Workers',
  'WrappedOptimizer',
  'across_sites',
  'audit',
  'average',
  'consensus_distance',
  'emulate',
  'fsdp_specs',
  'make_mesh',
  'make_placed_mesh',
  'on_mesh',
  'one_round',
  'value_and_grad',
  'verify',
  'vouched',
)

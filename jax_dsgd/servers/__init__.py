"""Asynchronous methods: workers push to a parameter server and never wait for each other.

A method is a `ParameterServer`, which is data, not an optax transform.
`simulation.replay_events` runs it on a trace (a schedule of pushes and pulls)
in one program, and `actors.train` runs it on real processes.

* Methods: `async_sgd`, `dc_asgd`, `async_local_sgd`, `fed_buff`; with a
  proximal step `dap_sgd`, `tap_sgd`; with sparse messages `dgs`; one fragment
  of the model at a time `async_decoupled_diloco`.
* The steps of a run, for those who write a runtime: `init_server`,
  `init_worker`, `init_shard`, `compute`, `apply`, `answer`, `receive`;
  `message_bytes` counts what they send.
"""

from jax_dsgd.servers._decoupled import async_decoupled_diloco
from jax_dsgd.servers._methods import (
  async_local_sgd,
  async_sgd,
  dap_sgd,
  dc_asgd,
  dgs,
  fed_buff,
  tap_sgd,
)
from jax_dsgd.servers._server import (
  Gradient,
  ParameterServer,
  ServerState,
  ShardState,
  Work,
  WorkerState,
  answer,
  apply,
  compute,
  init_server,
  init_shard,
  init_worker,
  message_bytes,
  receive,
)

__all__ = (
  'Gradient',
  'ParameterServer',
  'ServerState',
  'ShardState',
  'Work',
  'WorkerState',
  'answer',
  'apply',
  'async_decoupled_diloco',
  'async_local_sgd',
  'async_sgd',
  'compute',
  'dap_sgd',
  'dc_asgd',
  'dgs',
  'fed_buff',
  'init_server',
  'init_shard',
  'init_worker',
  'message_bytes',
  'receive',
  'tap_sgd',
)

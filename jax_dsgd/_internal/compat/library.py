"""The library's names and arguments of earlier releases. `import jax_dsgd` installs them."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable
from typing import Any

from jax_dsgd._internal.compat import adapters
from jax_dsgd._internal.formats import aliases, configs, deprecation
from jax_dsgd._internal.formats.deprecation import find


def _moved(module: str, names: str) -> dict[str, str]:
  return {name: f'{module}.{name}' for name in names.split()}


def _private(module: str, names: str, advice: str) -> dict[str, Any]:
  return {name: (advice, getattr(find(module), name)) for name in names.split()}


# Module of `transforms` -> its classes that were public.
_STATES = {
  '_gossip.dual': 'DualState',
  '_gossip.push_sum': 'PushSumState',
  '_gossip.tracking': 'QuasiGlobalState TrackState',
  '_gossip.wait_avoiding': 'WaitAvoidingState',
  '_gradients.nonfinite': 'SkipState',
  '_gradients.proximal': 'SvrgState',
  '_gradients.stages': 'StagesState',
  '_local.blocks': 'BlockAverageState ChainsState',
  '_local.drift': 'DriftState ProximalState RecursiveState',
  '_local.units': 'LocalUnitsState',
  '_mean.dense': 'MeanState',
  '_mean.frozen_adam': 'FrozenAdamState',
  '_mean.lazy': 'LazyState',
  '_mean.residual': 'AverageResidualState',
  '_uneven.coded': 'CodedState',
  '_uneven.groups': 'GroupsState',
  '_uneven.late': 'LateState',
  '_uneven.staleness': 'DelayedNesterovState',
}

NAMES: dict[str, dict[str, Any]] = {
  'algorithms': {
    'dgs_sgd': 'algorithms.synchronous_dgs',
    **_moved(
      'servers',
      'async_local_sgd async_sgd dap_sgd dc_asgd dgs fed_buff tap_sgd',
    ),
  },
  'codes': {'decode_weights': ('codes.decode_table', adapters.decode_weights)},
  'collectives': {
    'crossing': 'leaves.communicated',
    'cut': ('leaves.to_rows', adapters.cut),
    'fill': ('leaves.merge', adapters.fill),
    'is_crossing': 'leaves.is_communicated',
    'leaf_name': 'leaves.path_text',
    'own_entry': 'collectives.worker_entry',
    'require_same_leaves': (
      'leaves.require_same_leaves',
      adapters.require_same_leaves,
    ),
    'trade_rows': 'collectives.all_to_all',
    'vary_with': 'collectives.vary_like_any',
    'whole': ('leaves.from_rows(rows, like)', adapters.whole),
    'widened': 'leaves.at_least_float32',
  },
  'compressors': {
    'sum_of_decoded': (
      'decode_sum of the leaves of compressors.for_tree',
      adapters.sum_of_decoded,
    ),
  },
  'exchange': {
    'Choice': 'compressors.CompressorOrPolicy',
    'mean_of_workers': 'exchange.mean_channel',
    'mix_of_neighbors': 'exchange.mixing_channel',
    'send': ('exchange.update', adapters.send),
    'squared_length': 'leaves.squared_norm',
    'two_phase_mean': 'exchange.two_phase_mean_channel',
  },
  'ledger': _moved('planning', 'link_bytes'),
  'memories': {
    'Through': ('Memory.prepare and record', Callable[[Any], tuple[Any, Any]]),
  },
  'runtime': {'simulate': 'runtime.emulate'},
  'simulation': {
    'Meeting': 'simulation.Groups',
    **_moved(
      'planning',
      'best_step best_worker_count contraction dap_throughput dominant_root '
      'elastic_constant error_feedback_bound layered_seconds '
      'overlapped_seconds stability_threshold staleness_bound tap_throughput',
    ),
    **_private(
      'planning._theory.staleness',
      'BestStep WorkerCount',
      'the results of planning.best_step and planning.best_worker_count',
    ),
  },
  'topologies': _moved('planning', 'TopologyPlan plan_topology'),
  'transforms': {
    'AtMeeting': 'transforms.OnSync',
    'DiffusionState': ('optax.tree.get(state, FIELD)', adapters.DiffusionState),
    'keep': ('on_sync=None', adapters.keep),
  },
}
for _module, _classes in _STATES.items():
  NAMES['transforms'] |= _private(
    f'transforms.{_module}', _classes, 'optax.tree.get(state, FIELD)'
  )

# Function -> its renamed keywords.
_ARGUMENTS = {
  **{f'algorithms.{name}': x for name, x in configs.ARGUMENTS.items()},
  'collectives.mean_of_payloads': {'tree': 'payloads'},
  'transforms.local_steps': {
    'at_meeting': 'on_sync',
    'meet_before_step': 'sync_before_step',
  },
}
# Named tuple -> its renamed field.
_FIELDS = {
  'exchange.Channel': ('sends', 'sends_leaf'),
  'simulation.Policy': ('meet', 'group'),
  'transforms._gossip.dual.DualState': ('ahead', 'ascended'),
  'transforms._gossip.push_sum.PushSumState': ('weight', 'push_sum_weight'),
}
# Attribute -> its replacement, and how to compute it unless it was only renamed.
_ATTRIBUTES = {
  'exchange.Delivery.sent': (
    'nbytes and index',
    lambda delivery: (delivery.nbytes, *delivery.index),
  ),
  'memories.Memory.send': (
    'prepare and record',
    lambda memory: functools.partial(adapters.send_through, memory),
  ),
  'servers.ParameterServer._asdict': ('vars', lambda server: vars(server).copy),
  'servers.ParameterServer._replace': (
    'dataclasses.replace',
    lambda server: functools.partial(dataclasses.replace, server),
  ),
  'topologies.Round.given': ('weights_by_sender', None),
  'topologies.Topology.sends': ('message_counts', None),
}
# Function -> what recognizes and translates its old calls.
_CALLS = {
  'compressors.Compressor.__new__': adapters.new_compressor,
  'exchange.Delivery.__new__': adapters.new_delivery,
  'exchange.Delivery._replace': adapters.new_delivery,
  'memories.Memory.__new__': adapters.new_memory,
  'memories.Memory._replace': adapters.new_memory,
  'memories.reference': adapters.reference,
  'simulation.RoundTrace.__init__': adapters.new_round_trace,
  'simulation.View.__init__': adapters.new_view,
  'simulation.replay_rounds': adapters.replay_rounds,
  'transforms.correct_diffusion': adapters.correct_diffusion,
}


@functools.cache
class _Exports(tuple[str, ...]):
  """An `__all__` with which `import *` also binds `keras`, as in 0.6.0, if that name is free."""

  def __getitem__(self, index: Any) -> Any:
    # `import *` counts up until an IndexError.
    if index == len(self) and 'keras' not in sys._getframe(1).f_locals:
      return 'keras'
    return super().__getitem__(index)


def install() -> None:
  """Attaches the tables to the library, once."""
  aliases.install('jax_dsgd')
  top = vars(sys.modules['jax_dsgd'])
  top['__all__'] = _Exports(top['__all__'])
  for path, renamed in _ARGUMENTS.items():
    deprecation.rename_arguments(*_split(path), renamed)
  for path, (old, new) in _FIELDS.items():
    cls = find(path)
    deprecation.add_attribute(cls, old, new)
    deprecation.rename_arguments(cls, '__new__', {old: new})
    deprecation.rename_arguments(cls, '_replace', {old: new})
  for path, (new, get) in _ATTRIBUTES.items():
    deprecation.add_attribute(*_split(path), new, get)
  for path, adapter in _CALLS.items():
    deprecation.adapt(*_split(path), adapter)
  for module, names in NAMES.items():
    deprecation.add_names(find(module), names)


def _split(path: str) -> tuple[Any, str]:
  owner, _, name = path.rpartition('.')
  return find(owner), name

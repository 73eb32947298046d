"""Planning: a cost model, and decisions that are made before training.

A planner is a function `plan_...` of described machines and of what a step
computes and sends. It returns a plan, whose `seconds` are the prediction of one
cost model. The first five items are its layers, from the strategy of a step to
the network.

* Schedules: what a step sends, and what computation hides. `plan_schedule`
  merges a `Message` with others, `plan_phases` spreads layers over local steps;
  `gradient_messages` finds those of a model; `overlapped_seconds`,
  `layered_seconds`.
* Meshes: `plan_mesh` decides which devices an axis connects, the `Placement`;
  `enumerate_placements`.
* Reduction programs: `plan_program`, `plan_torus`, `torus`; `Program`,
  `Instruction`, `enumerate_programs`, `program_seconds`.
* Algorithms of a collective: `plan_algorithm`, `collective_seconds`; for links
  that differ `ring_seconds`, `link_bytes`.
* Machines: `Hierarchy`, from a cluster by `hierarchy_of` or measured by
  `calibrate`; `measure_program`, `devices_in_order`.
* Methods: `plan_method` ranks dense training and the six methods by their time
  to the dense loss on a network.
* Clients of uneven speed: `plan_tiers` splits a model between each of them and a
  server.
* Graphs: `plan_topology` for gossip, `plan_tree` for gradient codes.
* Parameter servers: `tap_throughput`, `dap_throughput`.
* Stale gradients: `stability_threshold`, `best_step`, `best_worker_count`,
  `contraction`, `dominant_root`; how far workers may be apart:
  `elastic_constant`, `staleness_bound`, `error_feedback_bound`.
* Large models: `plan_shardings` splits a training step over a mesh,
  `plan_pipelines` over machines of several kinds; `pipeline_passes` says when
  each of them computes; `plan_recovery` when machines leave.

Times are seconds, sizes bytes, and bandwidths bytes per second.
"""

from jax_dsgd._internal.costs import (
  Instruction,
  Placement,
  Program,
  devices_in_order,
  enumerate_placements,
  enumerate_programs,
  link_bytes,
  ring_seconds,
)
from jax_dsgd.planning._methods.plan import (
  MethodPlan,
  PlannedMethod,
  plan_method,
)
from jax_dsgd.planning._model.algorithms import (
  AlgorithmPlan,
  collective_seconds,
  plan_algorithm,
)
from jax_dsgd.planning._model.calibrate import (
  Machine,
  calibrate,
  measure_program,
)
from jax_dsgd.planning._model.formulas import (
  dap_throughput,
  layered_seconds,
  overlapped_seconds,
  tap_throughput,
)
from jax_dsgd.planning._model.hierarchy import Hierarchy, hierarchy_of
from jax_dsgd.planning._overlap.gradients import gradient_messages
from jax_dsgd.planning._overlap.phases import PhasesPlan, plan_phases
from jax_dsgd.planning._overlap.schedules import (
  Message,
  SchedulePlan,
  plan_schedule,
)
from jax_dsgd.planning._pipelines.passes import Pass, pipeline_passes
from jax_dsgd.planning._pipelines.plan import (
  Pipeline,
  PipelinePlan,
  Stage,
  plan_pipelines,
)
from jax_dsgd.planning._pipelines.recovery import (
  RecoveryPlan,
  Transfer,
  plan_recovery,
)
from jax_dsgd.planning._pipelines.rows import Layers
from jax_dsgd.planning._reductions.meshes import MeshPlan, plan_mesh
from jax_dsgd.planning._reductions.plan import (
  ProgramPlan,
  TorusPlan,
  plan_program,
  plan_torus,
  program_seconds,
  torus,
)
from jax_dsgd.planning._reductions.trees import TreePlan, plan_tree
from jax_dsgd.planning._shardings.plan import (
  PlannedCollective,
  ShardingPlan,
  plan_shardings,
)
from jax_dsgd.planning._theory.consistency import (
  elastic_constant,
  error_feedback_bound,
  staleness_bound,
)
from jax_dsgd.planning._theory.staleness import (
  best_step,
  best_worker_count,
  contraction,
  dominant_root,
  stability_threshold,
)
from jax_dsgd.planning._tiers import TiersPlan, plan_tiers
from jax_dsgd.planning._topologies import TopologyPlan, plan_topology

__all__ = (
  'AlgorithmPlan',
  'Hierarchy',
  'Instruction',
  'Layers',
  'Machine',
  'MeshPlan',
  'Message',
  'MethodPlan',
  'Pass',
  'PhasesPlan',
  'Pipeline',
  'PipelinePlan',
  'Placement',
  'PlannedCollective',
  'PlannedMethod',
  'Program',
  'ProgramPlan',
  'RecoveryPlan',
  'SchedulePlan',
  'ShardingPlan',
  'Stage',
  'TiersPlan',
  'TopologyPlan',
  'TorusPlan',
  'Transfer',
  'TreePlan',
  'best_step',
  'best_worker_count',
  'calibrate',
  'collective_seconds',
  'contraction',
  'dap_throughput',
  'devices_in_order',
  'dominant_root',
  'elastic_constant',
  'enumerate_placements',
  'enumerate_programs',
  'error_feedback_bound',
  'gradient_messages',
  'hierarchy_of',
  'layered_seconds',
  'link_bytes',
  'measure_program',
  'overlapped_seconds',
  'pipeline_passes',
  'plan_algorithm',
  'plan_mesh',
  'plan_method',
  'plan_phases',
  'plan_pipelines',
  'plan_program',
  'plan_recovery',
  'plan_schedule',
  'plan_shardings',
  'plan_tiers',
  'plan_topology',
  'plan_torus',
  'plan_tree',
  'program_seconds',
  'ring_seconds',
  'stability_threshold',
  'staleness_bound',
  'tap_throughput',
  'torus',
)

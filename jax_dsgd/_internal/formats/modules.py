"""The import paths of earlier releases, and where their names are now.

`experiments` also reads this module and `aliases` where JAX is not installed.
"""

from __future__ import annotations

from typing import Any

from jax_dsgd._internal.formats import configs

_INTERNAL = (
  'checks compat costs devices entrywise float32 formats fragments leaves '
  'matrices membership paths shards'
)
_METHODS = 'jax_dsgd.transforms._methods'
_LINKS = 'experiments.benchmarks.slow_links'
# Old module -> the same module today. A package stands for the modules in it too.
RENAMED = {
  **{f'jax_dsgd.{x}': f'jax_dsgd._internal.{x}' for x in _INTERNAL.split()},
  'jax_dsgd.lines': 'jax_dsgd._internal.plot_labels',
  'jax_dsgd.compat.ray_actors': 'experiments.compat.ray_actors',
  'jax_dsgd.compat.ray_program': 'experiments.compat.ray_program',
  'jax_dsgd.trainer.aot.kernels': 'experiments.benchmarks.kernels',
  # Users' pickled states name the module of their classes.
  f'{_METHODS}.step_size': f'{_METHODS}.step_gain',
  'experiments.benchmarks.network': f'{_LINKS}.network',
  'experiments.benchmarks.network_finetune': f'{_LINKS}.finetune',
  'experiments.benchmarks.network_finetune_jax': f'{_LINKS}.finetune_jax',
  'experiments.benchmarks.network_finetune_torch': f'{_LINKS}.finetune_torch',
  'experiments.benchmarks.network_jax': f'{_LINKS}.network_jax',
  'experiments.benchmarks.network_recipes': f'{_LINKS}.recipes',
  'experiments.benchmarks.network_tasks': f'{_LINKS}.tasks',
  'experiments.benchmarks.network_torch': f'{_LINKS}.network_torch',
  'experiments.lenet': 'experiments.niid.lenet',
  'experiments.meta_compare': 'experiments.meta.compare',
  'experiments.meta_tasks': 'experiments.meta.tasks',
  'experiments.meta_train': 'experiments.meta.train',
  'experiments.meta_tuning': 'experiments.meta.tuning',
  'experiments.niid_bench': 'experiments.niid.bench',
  'experiments.rounds': 'experiments.meta.rounds',
}
# Like `MOVED`, for the paths that only release 60c01fe had. These warn.
DEPRECATED = {
  'experiments.launch.actors': ['experiments.compat.ray_actors'],
  'experiments.launch.asynchronous': ['engines.on_ray', 'cli.serve'],
  'experiments.launch.program': ['experiments.compat.ray_program'],
  'experiments.simulate': ['tasks.traces'],
}
# Old module -> the modules that have its names, below `jax_dsgd.trainer` or in
# `experiments`. A package stands for the modules in it too.
MOVED = {
  **DEPRECATED,
  'configs.base': ['config.base', 'config.errors', 'config.loading'],
  'experiments.build': ['assembly.build'],
  'experiments.clients': ['cli.clients'],
  'experiments.command': ['cli.command', 'config.errors'],
  'experiments.data': ['data'],
  'experiments.evaluation': ['tasks.evaluation'],
  'experiments.fields': ['assembly.fields'],
  'experiments.launch.aot': ['cli.aot'],
  'experiments.launch.local': ['cli.launch'],
  'experiments.launch.pods': ['aot.pods'],
  'experiments.launch.schedule': ['aot.schedule'],
  'experiments.launch.traffic': ['aot.traffic'],
  'experiments.launch.work': ['aot.work'],
  'experiments.loop': ['engines.spmd'],
  'experiments.metrics': ['results.metrics'],
  'experiments.models': ['models'],
  'experiments.names': ['assembly.names'],
  'experiments.plan': ['cli.plan'],
  'experiments.replay': ['engines.replay'],
  'experiments.report': ['results.report', 'cli.report'],
  'experiments.servers.actors': ['experiments.compat.ray_actors'],
  'experiments.servers.program': ['experiments.compat.ray_program'],
  'experiments.servers.run': ['engines.on_ray', 'cli.serve'],
  'experiments.sweep': ['sweeps', 'cli.sweep'],
  'experiments.task': ['tasks.task'],
  'experiments.timeline': ['results.timeline'],
  'experiments.traces': ['tasks.traces'],
  'experiments.train': ['training', 'cli.train'],
}
# Old packages that had no names of their own.
EMPTY = ('configs.launch', 'experiments.launch', 'experiments.servers')
# Old module -> the command of `jax-dsgd` that `python -m` runs for it.
COMMANDS = {
  'experiments.clients': 'clients',
  'experiments.launch.aot': 'aot',
  'experiments.launch.asynchronous': 'serve',
  'experiments.launch.local': 'launch',
  'experiments.plan': 'plan',
  'experiments.report': 'report',
  'experiments.servers.run': 'serve',
  'experiments.sweep': 'sweep',
  'experiments.train': 'train',
}


def current_name(name: Any) -> Any:
  """Returns a config's `'module:function'` with today's path; other values as they are.

  >>> current_name('experiments.data.splits:iid')
  'jax_dsgd.trainer.data.splits:iid'
  >>> current_name('experiments.meta_tasks:small_fashion_mnist')
  'experiments.meta.tasks:small_fashion_mnist'
  """
  module, colon, function = str(name).partition(':')
  new = renamed(module) or next(iter(targets_of(module)), None)
  return f'{new}:{function}' if colon and new else name


def renamed(name: str) -> str | None:
  """Returns today's path of a module that was renamed as a whole.

  >>> renamed('jax_dsgd.formats.stored')
  'jax_dsgd._internal.formats.stored'
  """
  if name in RENAMED:
    return RENAMED[name]
  package, _, module = name.rpartition('.')
  new = renamed(package) if package else None
  return new and f'{new}.{module}'


def targets_of(name: str) -> list[str]:
  """Returns the modules that have the names of an old one; none if it is not old."""
  if name in configs.FILES:
    return [configs.FILES[name][0]]
  if name in MOVED:
    return [
      x if x.startswith('experiments.') else f'jax_dsgd.trainer.{x}'
      for x in MOVED[name]
    ]
  package, _, module = name.rpartition('.')
  return [f'{x}.{module}' for x in targets_of(package)] if package else []

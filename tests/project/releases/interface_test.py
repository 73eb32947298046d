"""Every name, signature, command, flag and config field of a release still exists."""

import collections
import importlib
import json
import pathlib
import pkgutil
import warnings

import pytest

from jax_dsgd._internal.formats import configs
from jax_dsgd.trainer.assembly import names
from tests.project.releases import interface

FILES = sorted(pathlib.Path(__file__).parent.glob('*/interface.jsonl'))

# Of 0bd8b73: the modules that no page, config, warning or earlier path led to.
# All other recorded names are public.
INTERNAL = {
  'jax_dsgd.compat': 'adapters compression_config configs deprecation experiments '
  'library modules ray_config stored stored_matrices stored_shards stored_states '
  'stored_tiles',
  'jax_dsgd.trainer': 'extras',
  'jax_dsgd.trainer.aot': 'kernels memory',
  'jax_dsgd.trainer.assembly': 'jobs pipelines plans sharded_plans sizes tasks',
  'jax_dsgd.trainer.config': 'layouts schema',
  'jax_dsgd.trainer.engines': 'pacing pipelined steps throughput',
  'jax_dsgd.trainer.results': 'figures inputs progress runs sinks stages weights',
  'jax_dsgd.trainer.tasks': 'initial placement sampling',
}
# Of 60c01fe: calls and attributes of instances that work, but that today's
# signatures and classes do not show. See `old_calls_test.py`.
ADAPTED = {
  'jax_dsgd.algorithms': 'local_sgd slow_mo',
  'jax_dsgd.collectives': 'mean_of_payloads',
  'jax_dsgd.compressors': 'Compressor',
  'jax_dsgd.exchange': 'Channel Channel.sends Delivery Delivery.sent',
  'jax_dsgd.memories': 'Memory Memory.send',
  'jax_dsgd.servers': 'ParameterServer.inner ParameterServer.outer',
  'jax_dsgd.simulation': 'Policy Policy.meet RoundTrace View replay_rounds',
  'jax_dsgd.topologies': 'Round.given Topology.sends',
  'jax_dsgd.transforms': 'DualState DualState.ahead PushSumState '
  'PushSumState.weight correct_diffusion local_steps',
  'experiments.build': 'Experiment.dataset Experiment.model',
  'experiments.launch.asynchronous': 'main',
  'experiments.loop': 'train',
  'experiments.report': 'Run Run.lines Run.reached load',
  'experiments.sweep': 'main',
  'experiments.train': 'main',
}
# Of 60c01fe: what is not restored, see docs/upgrading.md.
CHANGED = {
  'jax_dsgd.simulation': 'Task',
  'jax_dsgd.transforms': 'QuasiGlobalState',
  'experiments.build': 'Experiment',
  'experiments.launch.actors': 'Message Message.whole',
  'experiments.launch.program': 'Program',
  'experiments.loop': 'Program',
}
# Defaults that were corrected on purpose, see CHANGELOG.md.
CORRECTED = {
  ('jax_dsgd.algorithms:streaming_diloco', 'pull!=0.5'): 'pull!=None',
  ('jax_dsgd.algorithms:cd_adam', 'eps!=1e-08'): 'eps!=1e-16',
  ('jax_dsgd.transforms:scale_by_rowwise_adagrad', 'eps!=1e-08'): 'eps!=1e-16',
  ('jax_dsgd.transforms:geometric_median', 'smoothing!=0.1'): 'smoothing!=None',
  ('jax_dsgd.processes:start', 'seconds!=60'): 'seconds!=300',
  ('experiments.data.readers:arrays', 'regression!=False'): 'regression!=None',
}


@pytest.fixture(scope='module', params=FILES, ids=lambda file: file.parent.name)
def released(request):
  sections = collections.defaultdict(dict)
  for kind, name, value in map(
    json.loads, request.param.read_text().splitlines()
  ):
    sections[kind][name] = value
  is_first = request.param.parent.name == '60c01fe'
  return {**sections, 'is_first': is_first}


@pytest.fixture
def only_the_first_release_warns(released):
  action = 'ignore' if released['is_first'] else 'error'
  with warnings.catch_warnings(action=action, category=DeprecationWarning):
    yield


def accepts(new, old):
  """Whether every call of the old signature means the same to the new one."""

  def defaults(signature):
    return {x.split('=')[0].rstrip('!'): x.partition('=')[2] for x in signature}

  def positional(signature):
    names = (x.split('=')[0] for x in signature)
    return [name for name in names if not name.endswith(('!', '**'))]

  before, now = defaults(old), defaults(new)
  return (
    positional(new)[: len(positional(old))] == positional(old)
    and all(x in now and before[x] in ('', now[x]) for x in before)
    and all(now[x] or x.endswith('*') for x in now.keys() - before.keys())
  )


@pytest.mark.parametrize(
  ('new', 'expected'),
  [
    ('a=0 b=1 c d=2 rest**', True),
    ('a b=1 c! d!', False),
    ('a b=2 c!', False),
    ('a b!=1 c!', False),
    ('a d=0 b=1 c!', False),
    ('a b=1', False),
  ],
)
def test_which_signatures_are_compatible(new, expected):
  assert accepts(new.split(), ['a', 'b=1', 'c!']) == expected


@pytest.mark.usefixtures('only_the_first_release_warns')
def test_names_and_signatures(released):
  broken = {}
  for name, old in released['names'].items():
    package, _, module = name.partition(':')[0].rpartition('.')
    if module in INTERNAL.get(package, '').split():
      continue
    if released['is_first'] and name.startswith('experiments.benchmarks'):
      continue  # Only their commands are kept.
    try:
      new = interface.signature(pkgutil.resolve_name(name))
    except (AttributeError, ImportError) as error:
      broken[name] = error
      continue
    old = old and [CORRECTED.get((name, x), x) for x in old]
    if old is not None and (new is None or not accepts(new, old)):
      broken[name] = new
  known = [*ADAPTED.items(), *CHANGED.items()] if released['is_first'] else []
  expected = {f'{module}:{x}' for module, text in known for x in text.split()}
  assert broken.keys() == expected, broken


@pytest.fixture(scope='module')
def found():
  """Today's flags of the commands that were started so far."""
  return {}


@pytest.mark.slow
def test_commands_and_flags(released, found):
  commands = released['commands']
  assert commands
  found |= interface.commands(sorted(commands.keys() - found))
  for command, flags in commands.items():
    assert flags.items() <= found[command].items(), command


@pytest.mark.usefixtures('only_the_first_release_warns')
def test_config_fields_and_variants(released):
  defaults = importlib.import_module('configs.base').get_base().to_dict()
  assert defaults | configs.upgrade(released['defaults']) == defaults
  for kind, choices in released.get('choices', {}).items():
    assert set(choices) <= names.candidates(kind).keys(), kind
  for choice, old in released.get('arguments', {}).items():
    kind, name = choice.split(':')
    new = interface.signature(names.candidates(kind)[name])
    assert accepts(new, old), choice
  for choice, fields in released['configs'].items():
    module, variant = choice.split(':')
    config = importlib.import_module(module).get_config(variant)
    if released['is_first'] and module == 'configs.shakespeare':
      # Its algorithms were tuned again, and the old arguments can still be set.
      fields = [x for x in fields if not x.startswith('algorithm.')]
    assert set(fields) <= set(interface.fields(config.to_dict())), choice

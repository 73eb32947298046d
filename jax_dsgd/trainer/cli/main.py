"""`jax-dsgd`: picks a command. Each is a module here, with its flags and `execute`."""

from __future__ import annotations

import importlib
import os
import sys
from types import ModuleType
from typing import NamedTuple

from absl import flags

import jax_dsgd
from jax_dsgd._internal import checks
from jax_dsgd.trainer import extras
from jax_dsgd.trainer.cli import status


class Command(NamedTuple):
  """What the help says of a command, and which shared flags it lists."""

  summary: str
  shared_flags: tuple[str, ...] = ()


_RUN = ('config', 'workdir')
_PROCESSES = (
  'coordinator',
  'processes',
  'process',
  'initialization_timeout',
  'heartbeat_timeout',
  'shutdown_timeout',
  'preemption_exit_code',
)
COMMANDS = {
  'train': Command(
    'Train a config, or resume its run.',
    (*_RUN, 'dry_run', *_PROCESSES, 'patience'),
  ),
  'sweep': Command(
    "Run all settings of a config's sweep, and compare them.",
    (*_RUN, 'dry_run', *_PROCESSES),
  ),
  'export': Command(
    'Write the averaged model of a run, for others to load.', ('workdir',)
  ),
  'configs': Command('List the shipped configs, or describe one.'),
  'report': Command('Compare runs in a table and a figure.'),
  'clients': Command(
    'Show the labels and the accuracy of each client of a run.'
  ),
  'choose': Command(
    'Predict which method trains fastest on your network.',
    ('config', 'coordinator', 'processes', 'process'),
  ),
  'plan': Command(
    'Plan which machines of a cluster train a config.', ('config',)
  ),
  'aot': Command(
    'Compile a config ahead of time for a TPU pod or GPUs.', ('config',)
  ),
  'selfcheck': Command(
    "Compare the methods and kernels on this machine's devices with the CPU."
  ),
  'launch': Command('Start a command on several processes of this machine.'),
  'head': Command('Keep the checkpoints of your own loop across sites.'),
  'node': Command('Keep the Ray node of this machine alive, for sites.'),
  'driver': Command('Keep the driver of a run across sites alive.'),
  'serve': Command('Train on Ray, or replay the trace of such a run.', _RUN),
}
_HELP = {'-h', '--help', '-help', '--helpshort'}
_USAGE = """\
usage: jax-dsgd COMMAND [FLAGS]

Trains with compressed, decentralized and asynchronous SGD. For example:

  jax-dsgd sweep --config=methods --workdir=runs/methods
  jax-dsgd train --config=methods:local_steps --workdir=runs/local_steps

commands:
{commands}

`jax-dsgd COMMAND --help` shows its flags, and `jax-dsgd --version` the version."""


def main() -> None:
  """Runs the command that the first argument names."""
  name = sys.argv.pop(1) if sys.argv[1:] else '--help'
  if name in _HELP:
    rows = (f'  {name:11}{x.summary}' for name, x in COMMANDS.items())
    print(_USAGE.format(commands='\n'.join(rows)))
  elif name == '--version':
    print(f'jax-dsgd {jax_dsgd.__version__}')
  else:
    # As under `python -m`, a config may name modules of the current folder.
    sys.path.insert(0, os.getcwd())
    execute(name)


def execute(name: str) -> None:
  """Runs a command with the flags of `sys.argv`."""
  try:
    checks.choice('the command', name, COMMANDS)
  except ValueError as error:
    status.fail(error)
  try:
    _execute(name)
  except extras.MissingExtraError as error:
    status.fail(error)


def _execute(name: str) -> None:
  # These also serve users' own programs, and pass flags on.
  if name not in ('launch', 'node', 'head'):
    extras.require('experiments')
  module = importlib.import_module(f'{__package__}.{name}')
  if name == 'launch':
    module.main(subcommands=COMMANDS)
  elif name in ('node', 'driver', 'head'):
    module.main()
  elif _HELP.intersection(sys.argv[1:]):
    print(_help(module, COMMANDS[name]))
  else:
    module.execute()


def _help(module: ModuleType, command: Command) -> str:
  """Returns the docstring of a command, and the flags that it reads."""
  shown = [flags.FLAGS[name] for name in command.shared_flags]
  shown += flags.FLAGS.get_flags_for_module(module)
  lines = [module.__doc__ or '']
  for flag in shown:
    default = '' if flag.default is None else f' (default: {flag.default})'
    lines.append(f'  --{flag.name}{default}')
    lines.append(flags.text_wrap(flag.help or '', 80, indent=' ' * 6))
  return '\n'.join(lines)

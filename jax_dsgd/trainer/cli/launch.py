"""Starts a command on several CPU processes of this machine, to try what a cluster does.

It takes a command of jax-dsgd, a module or a .py file, and then its flags:

  jax-dsgd launch --processes=2 --devices=4 train --config=digits --config.runtime=mesh --workdir=a
  jax-dsgd launch --processes=2 my_program.py
"""

from __future__ import annotations

import argparse
import concurrent.futures
import functools
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Container
from typing import IO

from jax_dsgd.trainer.cli import status

# The default and the help of each flag
FLAGS = {
  'processes': (2, 'The number of processes.'),
  'devices': (1, 'The virtual CPU devices of each process.'),
}


def start(
  words: list[str], *, processes: int, devices: int
) -> list[subprocess.Popen[str]]:
  """Starts a command on several processes that find each other; see `commands`."""
  return [
    run() for run in commands(words, processes=processes, devices=devices)
  ]


def commands(
  words: list[str], *, processes: int, devices: int
) -> list[Callable[[], subprocess.Popen[str]]]:
  """Returns a function for each process that starts it, or starts it again.

  Args:
    words: a module, or the path of a program, and its flags.
    processes: how many.
    devices: the virtual CPU devices of each.
  """
  with socket.socket() as free:
    free.bind(('127.0.0.1', 0))
    port = free.getsockname()[1]
  environment = os.environ | {
    'JAX_PLATFORMS': 'cpu',  # Each process would take all accelerators.
    'JAX_NUM_CPU_DEVICES': str(devices),
    # `jax_dsgd.processes.start` reads these.
    'JAX_COORDINATOR_ADDRESS': f'127.0.0.1:{port}',
    'JAX_COORDINATOR_BIND_ADDRESS': f'127.0.0.1:{port}',
    'JAX_NUM_PROCESSES': str(processes),
  }
  module = [] if words[0].endswith('.py') else ['-m']
  return [
    functools.partial(
      subprocess.Popen,
      [sys.executable, *module, *words],
      env=environment | {'JAX_PROCESS_ID': str(index)},
      stdout=subprocess.PIPE,
      stderr=subprocess.STDOUT,
      text=True,
    )
    for index in range(processes)
  ]


def _show(index: int, lines: IO[str]) -> None:
  """Prints the output of one process, with its number."""
  for line in lines:
    print(f'[{index}] {line}', end='', flush=True)
  lines.close()


def main(subcommands: Container[str] = ()) -> None:
  """Starts the command, shows all output, and ends with the first error.

  Args:
    subcommands: names that mean a command of jax-dsgd, and not a module.
  """
  parser = argparse.ArgumentParser(
    prog='jax-dsgd launch',
    description=__doc__,
    formatter_class=argparse.RawDescriptionHelpFormatter,
  )
  for name, (default, text) in FLAGS.items():
    text += f' (default: {default})'
    parser.add_argument(f'--{name}', type=int, default=default, help=text)
  parser.add_argument(
    'words', nargs=argparse.REMAINDER, help='what to start, and its flags'
  )
  arguments = parser.parse_args()
  words = arguments.words
  if not words:
    sys.exit('error: launch needs a command, a module or a .py file to start')
  if min(arguments.processes, arguments.devices) < 1:
    sys.exit('error: --processes and --devices must be at least 1')
  if words[0] in subcommands:
    words = ['jax_dsgd.trainer', *words]
  children = start(
    words, processes=arguments.processes, devices=arguments.devices
  )

  def pass_on(number, _):
    for child in children:
      child.send_signal(number)

  signal.signal(signal.SIGTERM, pass_on)
  # A terminal sends Ctrl-C to all processes itself.
  signal.signal(signal.SIGINT, signal.SIG_IGN)
  with concurrent.futures.ThreadPoolExecutor(len(children)) as pool:
    outputs = [child.stdout for child in children]
    list(pool.map(_show, range(len(children)), outputs))
  # As in a shell, a process that signal N has ended counts as 128 + N.
  codes = [child.wait() for child in children]
  failures = [x if x > 0 else 128 - x for x in codes if x]
  # The others have only lost the process that knows the cause.
  sys.exit(
    status.PERMANENT if status.PERMANENT in failures else [*failures, 0][0]
  )

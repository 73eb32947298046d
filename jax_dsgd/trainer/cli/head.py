"""Keeps the checkpoints of your own loop across sites, and passes on their messages.

  jax-dsgd head --workdir=runs/sites

Each site runs your script with `runtime.across_sites`. The same command resumes, and a SIGTERM
saves first. At its first start, the head writes a token to ~/.ray/auth_token. Copy that file to
the sites with `scp -p`. Whoever has it can run code on the head and on all sites.
"""

from __future__ import annotations

import argparse
import logging
import signal
import sys
import threading

import jax

from jax_dsgd import actors
from jax_dsgd.trainer.cli import status

# The default and the help of each flag
FLAGS = {
  'workdir': (None, 'The folder for the checkpoints.'),
  'address': ('127.0.0.1:10001', 'The HOST:PORT at which the head listens.'),
  'timeout': (120.0, 'Seconds after which a silent or stuck site is dropped.'),
  'min_sites': (None, 'The sites with which training starts and goes on.'),
  'checkpoint_every': (1000, 'The most steps between two checkpoints.'),
  'shared_state': (False, 'Save only the state that a joiner copies.'),
}


def main() -> None:
  """Parses the command line, and serves one run."""
  parser = argparse.ArgumentParser(
    'jax-dsgd head',
    description=__doc__,
    formatter_class=argparse.RawTextHelpFormatter,
  )
  kinds = {
    'workdir': {'required': True},
    'min_sites': {'type': int},
    'shared_state': {'action': 'store_true'},
  }
  for name, (default, text) in FLAGS.items():
    kind = kinds.get(name, {'type': type(default)})
    parser.add_argument(f'--{name}', default=default, help=text, **kind)
  options = vars(parser.parse_args())
  options['whole_state'] = not options.pop('shared_state')
  jax.config.update(
    'jax_platforms', 'cpu'
  )  # A site may need this machine's GPU.
  logging.basicConfig(format='%(asctime)s %(message)s', datefmt='%X')
  logging.getLogger('jax_dsgd.actors').setLevel(logging.INFO)
  stops = threading.Event()

  def stop(number, _):
    stops.set()
    signal.signal(number, signal.SIG_DFL)  # A second signal ends it at once.

  for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, stop)
  try:
    has_ended = actors.serve_sites(**options, should_stop=stops.is_set)
  except (ValueError, OSError, ArithmeticError, RuntimeError) as error:
    status.fail(error)
  sys.exit(0 if has_ended else status.STOPPED)

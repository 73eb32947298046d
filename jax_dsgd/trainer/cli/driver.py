"""Keeps the driver of a run across sites alive, through restarts of the head.

Ray ends a driver that has lost the head. This command runs `jax-dsgd train` again, which
resumes, until the run is finished or fails with an error that no restart can mend. It takes
the flags of that command:

  jax-dsgd driver --config=methods --config.runtime=ray --config.address=auto --workdir=runs/sites
"""

from __future__ import annotations

import sys

from jax_dsgd.trainer.cli import services, status

# The default and the help of each flag
FLAGS = services.FLAGS


def main() -> None:
  """Parses the command line, and supervises the driver or prints its service."""
  is_service, words = services.parse('driver', __doc__)
  given = {x.partition('=')[0] for x in words}
  if not given >= {'--config', '--workdir'}:
    sys.exit(
      'error: driver needs the --config and --workdir of `jax-dsgd train`'
    )
  if is_service:
    # Only the driver gets a SIGTERM, and it has time for its checkpoint.
    settings = ('KillMode=mixed', 'TimeoutStopSec=infinity')
    settings += (f'SuccessExitStatus={status.STOPPED}',)
    words = ['driver', *words]
    print(
      services.unit('Driver of jax-dsgd', words, status.PERMANENT, *settings)
    )
  else:
    command = [sys.executable, '-u', '-m', 'jax_dsgd.trainer', 'train', *words]
    final = (0, status.PERMANENT)
    sys.exit(services.supervise('the driver', command, final, {}))

"""The runs: a file each, with the claim it shows, the number to expect and the command."""

import contextlib

# Only a checkout has the old modules. In a wheel, this package has another name.
if __name__ == 'configs':
  with contextlib.suppress(ModuleNotFoundError):
    from experiments.compat import finder

    finder.install(__name__)

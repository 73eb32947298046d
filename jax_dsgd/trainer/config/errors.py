"""The errors that end a run with one line."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from jax_dsgd.trainer import extras


class ConfigError(Exception):
  """An error that a user can fix in a config or a command: one line that names the field.

  Not a ValueError, which the flags of ml_collections would wrap into a
  traceback.
  """


class TransientError(ConfigError):
  """An error after which the same command may succeed, such as a lost process."""


class VariantError(ConfigError):
  """An unknown variant of a config; `variants` are those that it has."""

  def __init__(self, message: str, variants: tuple[str, ...] = ()):
    super().__init__(message)
    self.variants = variants


@contextlib.contextmanager
def config_errors(field: str | None = None) -> Iterator[None]:
  """Turns errors about values and files into a `ConfigError`.

  Args:
    field: the dotted field that the line begins with; None if the message names
      it already.

  >>> from jax_dsgd._internal import checks
  >>> with config_errors():
  ...   checks.integer('config.steps', 0)
  Traceback (most recent call last):
  jax_dsgd.trainer.config.errors.ConfigError: config.steps must be an integer >= 1, got 0
  """
  try:
    yield
  except (TypeError, ValueError, OSError, extras.MissingExtraError) as error:
    text = ' '.join(str(error).split())
    raise ConfigError(text if field is None else f'{field}: {text}') from error


class StoppedError(Exception):
  """The run was told to end before its last step."""

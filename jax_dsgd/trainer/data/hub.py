"""Finds the files of a pretrained model, in a folder or on the Hugging Face Hub."""

from __future__ import annotations

import contextlib
import logging
import pathlib
import re
from typing import Any

from jax_dsgd.trainer import extras


def is_folder(source: str) -> bool:
  """Whether a source is a local folder."""
  return pathlib.Path(source).expanduser().is_dir()


def commit(source: str, revision: str = '', name: str = 'config.json') -> str:
  """Returns the commit at which to read all files of a model; '' for a folder.

  Args:
    source: a folder, or a name on the Hub.
    revision: a branch, tag or commit; '' for the newest.
    name: a file that the model has, and that is downloaded.

  Raises:
    ValueError: a revision of a folder.
    OSError: as `file` does.
  """
  if not isinstance(revision, str):
    raise ValueError(f'revision must be a string in quotes, got {revision!r}')
  if is_folder(source):
    if revision:
      raise ValueError(
        f'the folder {source!r} has no revision, got {revision!r}'
      )
    return ''
  if re.fullmatch('[0-9a-f]{40}', revision):
    return revision
  # The cache has a folder per commit.
  found = file(source, name, revision)
  return found.parent.name if found else revision


def file(source: str, name: str, revision: str = '') -> pathlib.Path | None:
  """Returns the local path of a model's file; None if the model has no such file.

  Without a network, the answer comes from the cache of `huggingface_hub`.

  Args:
    source: a folder, or a name on the Hub such as 'distilbert/distilgpt2'.
    name: the name of the file.
    revision: a branch, tag or commit on the Hub; '' for the newest.

  Raises:
    FileNotFoundError: there is no such folder or model, or no access to it.
    ConnectionError: the file is not cached, and cannot be downloaded.
  """
  folder = pathlib.Path(source).expanduser()
  if folder.is_dir():
    return folder / name if (folder / name).is_file() else None
  extras.require('lm')
  import huggingface_hub
  from huggingface_hub import constants, errors

  # Under absl, its HTTP client would log every request.
  for client in ('httpx', 'httpx2'):
    if not logging.getLogger(client).level:
      logging.getLogger(client).setLevel(logging.WARNING)
  cached = None
  at: Any = {'revision': revision or None}
  try:
    cached = huggingface_hub.try_to_load_from_cache(source, name, **at)
    if not isinstance(cached, str):
      # Fails at once without a network, where a download retries for 23 s.
      with contextlib.suppress(errors.HfHubHTTPError):
        url = huggingface_hub.hf_hub_url(source, name, **at)
        huggingface_hub.get_hf_file_metadata(
          url, timeout=constants.HF_HUB_ETAG_TIMEOUT
        )
    return pathlib.Path(huggingface_hub.hf_hub_download(source, name, **at))
  except errors.RemoteEntryNotFoundError:
    return None
  except errors.HFValidationError as error:
    raise FileNotFoundError(
      f'{source!r} is neither a folder nor a Hugging Face name'
    ) from error
  except (
    errors.HTTPError,  # pyright: ignore[reportPrivateImportUsage]
    errors.LocalEntryNotFoundError,
    errors.OfflineModeIsEnabled,
  ) as error:
    if cached is not None and not isinstance(cached, str):
      return None  # the cache has recorded that the file does not exist
    cause = error if hasattr(error, 'response') else error.__cause__ or error
    status = getattr(getattr(cause, 'response', None), 'status_code', None)
    # A mirror answers a missing file as it answers a missing model.
    if (
      status == 404
      and name != 'config.json'
      and file(source, 'config.json', revision)
    ):
      return None
    at_revision = f'{name} at {revision}' if revision else name
    raise _explain(source, at_revision, status, cause) from error


def _explain(
  source: str, name: str, status: int | None, cause: BaseException
) -> OSError:
  """Returns an error of one line for a download that failed."""
  if status in (401, 403, 404):
    return FileNotFoundError(
      f'{source!r} is no folder, and the Hugging Face Hub does not serve its {name} '
      f'(HTTP {status}): check the name, or run `hf auth login` for a private or gated model'
    )
  reason = f'HTTP {status}' if status else type(cause).__name__
  return ConnectionError(
    f'{name} of {source!r} is not cached, and the Hugging Face Hub cannot be reached '
    f'({reason}): check the network, or pass a local folder'
  )

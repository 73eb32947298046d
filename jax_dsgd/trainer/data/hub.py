"""Finds the files of a pretrained model, in a folder or on the Hugging Face Hub."""

from __future__ import annotations

import pathlib

from jax_dsgd.trainer import extras


def file(source: str, name: str) -> pathlib.Path | None:
  """Returns the local path of a model's file; None if the model has no such file."""
  folder = pathlib.Path(source).expanduser()
  if folder.is_dir():
    return folder / name if (folder / name).is_file() else None
  extras.require('lm')
  import huggingface_hub
  from huggingface_hub import errors

  try:
    return pathlib.Path(huggingface_hub.hf_hub_download(source, name))
  except errors.RemoteEntryNotFoundError:
    return None

"""Data sets that need no network: arrays in memory, where each example has a natural client.

A config names a constructor of this module (see `__all__`) and its keyword
arguments. Constructors are pure functions of their arguments and of the files
that they read, so every process of a run builds the same arrays.
"""

from __future__ import annotations

import contextlib
import dataclasses
import gzip
import math
import os
import pathlib
from collections.abc import Sequence

import numpy as np

from jax_dsgd._internal import checks, paths
from jax_dsgd.trainer.data import idx

__all__ = (
  'Dataset',
  'digits',
  'fashion_mnist',
  'mnist',
  'shakespeare',
)

MASKED = -100  # A target of a sequence that the loss ignores

_FILES = pathlib.Path(__file__).parent / 'files'
_FASHION_SYSTEM = '/usr/share/datasets/fashion-mnist'
_FASHION_KERAS = '~/.keras/datasets/fashion-mnist'
_IDX_NAMES = (
  'train-images-idx3-ubyte.gz',
  'train-labels-idx1-ubyte.gz',
  't10k-images-idx3-ubyte.gz',
  't10k-labels-idx1-ubyte.gz',
)


@dataclasses.dataclass(frozen=True, eq=False)
class Dataset:
  """A training set, a test set, and the natural client of each training example.

  Attributes:
    name: the name of the constructor.
    inputs: float32 features [N, ...], or int32 tokens [N, T].
    targets: int32 classes [N] or [N, T], or float32 values [N] or [N, K]. With `classes`, the
      latter are several labels.
    test_inputs: like `inputs`.
    test_targets: like `targets`.
    outputs: the number of classes, or of symbols; 1 for regression.
    clients: int32 [N], the natural client of each training example; all 0 if
      there are no clients.
    client_names: the name of each client.
    floor: the least possible mean training loss if it is known, else 0. Reports
      show loss - floor.
    classes: the name of each class, if they were numbered.
    columns: `(name,)` or `(name, category)` of each feature and then of the target, if known.
    scaling: the mean and the scale with which the features were standardized, if they were.
  """

  name: str
  inputs: np.ndarray
  targets: np.ndarray
  test_inputs: np.ndarray
  test_targets: np.ndarray
  outputs: int
  clients: np.ndarray
  client_names: tuple[str, ...]
  floor: float = 0.0
  _: dataclasses.KW_ONLY
  classes: tuple[str, ...] = ()
  columns: tuple[tuple[str | int, ...], ...] = ()
  scaling: tuple[np.ndarray, np.ndarray] | None = None


def digits(*, test_fraction: float = 0.2, seed: int = 0) -> Dataset:
  """Returns the 1,797 handwritten digits of scikit-learn, 8 x 8 pixels, scaled to [-1, 1].

  The split is stratified: `round(test_fraction * n)` of the n examples of a
  class are for testing.

  Args:
    test_fraction: the fraction of each class that is held out, in (0, 1).
    seed: the seed of the choice of test examples.

  Returns:
    float32 images [N, 8, 8, 1] and int32 classes [N].

  Raises:
    ValueError: if the fraction is outside (0, 1), or leaves the training set or
      the test set without some class.

  >>> data = digits()
  >>> data.inputs.shape, data.test_inputs.shape, data.outputs
  ((1438, 8, 8, 1), (359, 8, 8, 1), 10)

  Reference: Alpaydin and Kaynak, "Cascading Classifiers", Kybernetika 34(4),
    1998.
  """
  checks.number('test_fraction', test_fraction, above=0, below=1)
  with np.load(_FILES / 'digits8x8.npz') as archive:
    images = archive['images']
    labels = archive['labels'].astype(np.int32)

  # Hold out the same fraction of every class.
  rng = np.random.default_rng(checks.integer('seed', seed, at_least=0))
  is_test = np.zeros(labels.size, bool)
  for label in range(10):
    members = rng.permutation(np.flatnonzero(labels == label))
    held_out = round(test_fraction * members.size)
    if not 0 < held_out < members.size:
      raise ValueError(
        f'test_fraction must leave examples of class {label} in both sets, got {test_fraction}'
      )
    is_test[members[:held_out]] = True

  inputs = images[..., None].astype(np.float32) / 8 - 1
  return _ten_classes(
    'digits',
    inputs[~is_test],
    labels[~is_test],
    inputs[is_test],
    labels[is_test],
  )


def shakespeare(
  *,
  sequence_length: int = 64,
  test_fraction: float = 0.1,
  roles: int = 0,
  numbered: bool = False,
  next_only: bool = False,
) -> Dataset:
  """Returns the text of the roles in Shakespeare's plays, to predict the next character.

  Each role is a client. The vocabulary is every symbol of all texts in sorted
  order, whatever `roles` is. The text of a role is cut into windows of
  `sequence_length` inputs that do not overlap; the targets are the same window
  one character later. Of each role, the last `floor(test_fraction * windows)`
  windows are for testing. Roles shorter than one window are left out.

  Args:
    sequence_length: L, the number of inputs per window.
    test_fraction: the fraction of each role's windows that is held out, in (0,
      1).
    roles: the number of roles to use, longest first; 0 for all.
    numbered: whether the number of the window stands before its tokens, for
      models that remember every example.
    next_only: whether an example has one target, the character after its
      window. Then there is a window for every character.

  Returns:
    int32 tokens [N, L], or [N, 1 + L] if numbered, and int32 next tokens [N,
    L], or [N] with `next_only`; `client_names` are `play/ROLE`.

  Raises:
    ValueError: if an argument is out of range, or if a set would have no
      window.

  >>> data = shakespeare(roles=2)
  >>> data.inputs.shape[1], data.outputs, data.client_names
  (64, 79, ('hamlet/HAM', 'othello/IAGO'))
  """
  checks.number('test_fraction', test_fraction, above=0, below=1)
  length = checks.integer('sequence_length', sequence_length)
  names, texts, symbols = _read_roles()
  if checks.integer('roles', roles, at_least=0) > len(names):
    raise ValueError(
      f'roles must be at most {len(names)}, the roles in the file, got {roles}'
    )

  # The longest roles, in the order of the file.
  by_length = sorted(
    range(len(names)), key=lambda role: (-texts[role].size, role)
  )
  chosen = [
    role
    for role in sorted(by_length[: roles or None])
    if texts[role].size > length
  ]

  # The first windows of each role are for training, the last ones for testing.
  # each [2, windows, length]
  stride = 1 if next_only else length
  windows = [_windows(texts[role], length, stride) for role in chosen]
  counts = [pair.shape[1] for pair in windows]
  # The small number is for products such as 0.29 * 100, which is 28.99...
  train_counts = [n - math.floor(test_fraction * n + 1e-9) for n in counts]
  if sum(train_counts) == sum(counts):
    raise ValueError(
      f'sequence_length {length} and test_fraction {test_fraction} leave no test window in the '
      f'{len(chosen)} roles that are long enough'
    )
  train = [pair[:, :n] for pair, n in zip(windows, train_counts, strict=True)]
  test = [pair[:, n:] for pair, n in zip(windows, train_counts, strict=True)]
  inputs, targets = np.concatenate(train, axis=1)
  test_inputs, test_targets = np.concatenate(test, axis=1)
  if numbered:
    inputs = _numbered(inputs)
    test_inputs = _numbered(test_inputs)
  if next_only:
    targets = targets[:, -1]
    test_targets = test_targets[:, -1]
  return Dataset(
    name='shakespeare',
    inputs=inputs,
    targets=targets,
    test_inputs=test_inputs,
    test_targets=test_targets,
    outputs=symbols,
    clients=np.repeat(np.arange(len(chosen), dtype=np.int32), train_counts),
    client_names=tuple(names[role] for role in chosen),
  )


def fashion_mnist(*, directory: str = '') -> Dataset:
  """Returns Fashion-MNIST: 60,000 + 10,000 gray images of 10 classes, scaled to [-1, 1].

  The four IDX files, gzipped or not, are read from the first of these folders
  that has all of them: `directory`, `$JAX_DSGD_DATA/fashion-mnist`,
  `/usr/share/datasets/fashion-mnist`, `~/.keras/datasets/fashion-mnist`.

  Args:
    directory: the first folder to try, local or `gs://...`.

  Returns:
    float32 images [N, 28, 28, 1] and int32 classes [N].

  Raises:
    FileNotFoundError: if no folder has the files.
    ValueError: if a file is damaged; the message names it.

  Reference: Xiao, Rasul and Vollgraf, "Fashion-MNIST", arXiv:1708.07747.
  """
  return _idx_images('fashion_mnist', _fashion_files(directory))


def mnist(*, directory: str = '') -> Dataset:
  """Returns MNIST: 60,000 + 10,000 gray images of handwritten digits, scaled to [-1, 1].

  Args:
    directory: the folder of the four IDX files, gzipped or not, local or
      `gs://...`. By default `$JAX_DSGD_DATA/mnist`; no other folder is tried.

  Returns:
    float32 images [N, 28, 28, 1] and int32 classes [N].

  Raises:
    FileNotFoundError: if a file is missing.
    ValueError: if a file is damaged, or is that of Fashion-MNIST.

  Reference: LeCun, Bottou, Bengio and Haffner, "Gradient-Based Learning Applied
    to Document Recognition", Proceedings of the IEEE 86(11), 1998.
  """
  root = os.environ.get('JAX_DSGD_DATA', '')
  if not (directory or root):
    raise FileNotFoundError(
      'mnist: directory must name the folder of the four IDX files, or '
      'JAX_DSGD_DATA a folder that holds mnist/'
    )
  folder = paths.of(directory or os.path.join(root, 'mnist'))
  data = _idx_images('mnist', [idx.find(folder, x) for x in _IDX_NAMES])
  # Both have the same file names, but only Fashion-MNIST has equal classes.
  if np.bincount(data.targets).tolist() == [6000] * 10:
    raise ValueError(
      f'mnist: {folder} holds Fashion-MNIST, which is the data set fashion_mnist'
    )
  return data


def _idx_images(name: str, files: Sequence[pathlib.Path]) -> Dataset:
  """Reads the files of `_IDX_NAMES`."""
  parts = []
  for image_file, label_file in (files[:2], files[2:]):
    images = idx.read(image_file, ndim=3)
    labels = idx.read(label_file, ndim=1)
    if len(images) != len(labels) or labels.max(initial=0) > 9:
      raise ValueError(
        f'{image_file.parent}: {len(images)} images do not match {len(labels)} labels in 0..9'
      )
    parts.append(images[..., None] / np.float32(127.5) - 1)
    parts.append(labels.astype(np.int32))
  return _ten_classes(name, *parts)


def _ten_classes(
  name: str,
  inputs: np.ndarray,
  targets: np.ndarray,
  test_inputs: np.ndarray,
  test_targets: np.ndarray,
) -> Dataset:
  """Returns a data set of ten classes whose examples all belong to one client."""
  clients = np.zeros(len(inputs), np.int32)
  return Dataset(
    name, inputs, targets, test_inputs, test_targets, 10, clients, ('all',)
  )


def _read_roles() -> tuple[list[str], list[np.ndarray], int]:
  """Returns the names `play/ROLE`, the texts as int32 tokens, and the number of symbols."""
  content = gzip.decompress((_FILES / 'shakespeare_roles.txt.gz').read_bytes())
  records = [record.split(b'\n', 1) for record in content.split(b'\x1e')[1:]]
  # The file is plain ASCII
  texts = [np.frombuffer(text, np.uint8) for _, text in records]
  symbols = np.unique(np.concatenate(texts))
  token_of = np.zeros(256, np.int32)
  token_of[symbols] = np.arange(symbols.size)
  names = [name.decode() for name, _ in records]
  return names, [token_of[text] for text in texts], symbols.size


def _windows(tokens: np.ndarray, length: int, stride: int) -> np.ndarray:
  """Cuts a text into inputs and next tokens [2, windows, length], one every `stride` tokens."""
  windows = np.lib.stride_tricks.sliding_window_view(tokens, length)
  return np.stack([windows[:-1:stride], windows[1::stride]])


def _numbered(tokens: np.ndarray) -> np.ndarray:
  """Returns windows with their numbers before the tokens."""
  numbers = np.arange(len(tokens), dtype=tokens.dtype)
  return np.concatenate([numbers[:, None], tokens], axis=1)


def _fashion_files(directory: str) -> list[pathlib.Path]:
  """Returns the files of Fashion-MNIST in the first folder that has all."""
  root = os.environ.get('JAX_DSGD_DATA', '')
  keras = os.path.expanduser(_FASHION_KERAS)
  candidates = (
    directory,
    root and os.path.join(root, 'fashion-mnist'),
    _FASHION_SYSTEM,
    keras,
  )
  folders = [paths.of(folder) for folder in candidates if folder]
  for folder in folders:
    with contextlib.suppress(FileNotFoundError):
      return [idx.find(folder, name) for name in _IDX_NAMES]
  raise FileNotFoundError(
    f'Fashion-MNIST is in none of {", ".join(map(str, folders))}: install the Debian package '
    'dataset-fashion-mnist (apt-get install dataset-fashion-mnist) or set JAX_DSGD_DATA to a '
    'folder that holds fashion-mnist/'
  )

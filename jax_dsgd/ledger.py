"""Counts the bytes that workers send: while they train, and in compiled programs.

Transforms count the bytes of their payloads in their state; `bytes_sent` reads
them. `collectives` reads the operands of every collective from the text of a
compiled program, which checks the first count. `payload_bytes` is the size of
one payload. `audit` compares both counts for your step.

Both count what a worker hands to the network, once per message. The network may
carry it more often: on a ring of W workers an all-reduce of b bytes puts 2 b
(W-1)/W bytes on every link, and an all-gather b (W-1). `bytes_on_link` counts
those, which is what a slow network feels.

The counts differ for sums in bfloat16 on virtual CPU devices: transforms count 2
bytes per entry, as real devices and processes send, but XLA widens such sums to
4 there.

Some methods save bytes only between separate programs, and count what these would
send. `is_modeled` tells whether a state has such a count.

For authors of transforms: `new_meter` and `add` make the counter, a field named
`bytes_sent`.
"""

from __future__ import annotations

import math
import re
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import leaves, shards, tags
from jax_dsgd._internal.leaves import PyTree

__all__ = (
  'Collective',
  'add',
  'bytes_on_link',
  'bytes_sent',
  'collectives',
  'is_modeled',
  'mark_modeled',
  'new_meter',
  'payload_bytes',
)


_WORD = 1 << 32
# A flag in the third word of a meter, so that meters still sort by bytes sent
_MODELED = 1 << 31


def bytes_sent(state: PyTree) -> np.ndarray | int:
  """Returns the bytes that workers have sent so far, over all transforms of an optimizer.

  For some methods they are modeled instead of transferred, see `is_modeled`.

  Args:
    state: any state of this library's transforms, of one worker or with a
      leading axis of workers; also that of a Flax `nnx.Optimizer`.

  Returns:
    An int, or int64 [W] for a state with one row per worker; 0 if no transform
    counts. If workers are on several processes, the rows are those of this
    process.

  >>> from jax_dsgd import runtime, transforms
  >>> tx = transforms.mean_over('workers')
  >>> step = runtime.emulate(2).spmd(lambda x: tx.update(x, tx.init(x))[1])
  >>> bytes_sent(step(jnp.ones((2, 3)))).tolist()
  [12, 12]
  """
  return _read(state, 0)


def bytes_on_link(state: PyTree) -> np.ndarray | int:
  """Returns the bytes that each worker has put on its link so far, in one direction.

  Collectives run as a ring, see `planning.link_bytes`.

  Args:
    state: as for `bytes_sent`.

  Returns:
    As `bytes_sent`.

  >>> from jax_dsgd import compressors, memories, runtime, transforms
  >>> tx = transforms.compressed_mean(
  ...   compressors.top_k(k=1), axis_name='workers', memory=memories.residual())
  >>> step = runtime.emulate(4).spmd(lambda x: tx.update(x, tx.init(x))[1])
  >>> state = step(jnp.ones((4, 3)))  # each sends one value and its place to three others
  >>> bytes_sent(state).tolist(), bytes_on_link(state).tolist()
  ([6, 6, 6, 6], [18, 18, 18, 18])
  """
  return _read(state, 2)


def is_modeled(state: PyTree) -> bool:
  """Returns whether some bytes of a state are modeled instead of transferred.

  A compiled program has fixed shapes, so it sends more than is counted for
  `control.mask`, `mix_groups` and late gradients, and once a worker has withheld
  a compressed message because it was lazy or inactive. It ignores
  uncounted scalars, and skipped steps, which change no state.

  Args:
    state: as for `bytes_sent`.

  >>> from jax_dsgd import runtime, transforms
  >>> tx = transforms.mean_over('workers')
  >>> step = runtime.emulate(2).spmd(
  ...   lambda x, mask: tx.update(x, tx.init(x), control=transforms.Control(mask=mask))[1])
  >>> x = jnp.eye(2)
  >>> is_modeled(step(x, None)), is_modeled(step(x, x > 0))
  (False, True)
  """
  return any(
    (_rows_of_this_process(leaf)[..., 2] >= _MODELED).any()
    for leaf in _meters(state)
  )


def mark_modeled(state: PyTree, where: jax.Array | bool = True) -> PyTree:
  """Returns a state for which `is_modeled` holds from now on, if `where` is true.

  >>> state = mark_modeled({'bytes_sent': add(new_meter(), 5)})
  >>> bytes_sent(state), is_modeled(state)
  (5, True)
  """
  flag = jnp.where(where, np.array([0, 0, _MODELED, 0], np.uint32), 0)
  return jax.tree.map_with_path(
    lambda path, x: (
      x | jnp.broadcast_to(flag, x.shape) if leaves.is_meter(path, x) else x
    ),
    state,
  )


def _meters(state: PyTree) -> list[jax.Array]:
  if any(
    map(leaves.is_flat_state, jax.tree.leaves(state, leaves.is_flat_state))
  ):
    raise ValueError(
      'ledger: a flat state does not name its counters: pass tx.unflatten(state)'
    )
  return leaves.meters(state)


def _read(state: PyTree, start: int) -> np.ndarray | int:
  """Returns the sum of the counters that begin at this word of each meter."""
  counts = []
  for leaf in _meters(state):
    meter = _rows_of_this_process(leaf).astype(np.int64)
    high = meter[..., start] % leaves.FIRST_ROW
    counts.append(high * _WORD + meter[..., start + 1])

  # A transform may have several rows of states itself, such as one per block of
  # data: sum over all axes but those that all counters have.
  shared_axes = min((count.ndim for count in counts), default=0)
  total = sum(
    count.sum(axis=tuple(range(shared_axes, count.ndim))) for count in counts
  )
  return total if np.ndim(total) else int(total)


def _rows_of_this_process(x: jax.Array) -> np.ndarray:
  """Returns an array, without the rows that only other processes hold."""
  if not isinstance(x, jax.Array) or x.is_fully_addressable:
    return np.asarray(x)
  rows = {
    shard.index[0].start: np.asarray(shard.data)
    for shard in x.addressable_shards
  }
  return np.concatenate([rows[start] for start in sorted(rows)])


def payload_bytes(payload: PyTree) -> int:
  """Returns the bytes of a payload, from the shapes and dtypes of its arrays.

  >>> payload_bytes({'bits': jnp.zeros(2, jnp.uint8), 'scale': jnp.zeros(())})
  6
  """
  return sum(
    math.prod(shards.on_device(path, x).shape) * x.dtype.itemsize
    for path, x in jax.tree.leaves_with_path(payload)
  )


def new_meter() -> jax.Array:
  """Returns a byte counter at zero, uint32 [4].

  It holds two 64-bit numbers, each as its high and its low word: the bytes sent,
  and the bytes on the worker's link. The top two bits of these are flags, such as `is_modeled`.
  """
  return jnp.zeros(4, jnp.uint32)


def add(
  meter: jax.Array,
  nbytes: int | np.ndarray | jax.Array,
  *index: jax.Array,
  on_link: float | np.ndarray | jax.Array | None = None,
) -> jax.Array:
  """Returns the counter after `nbytes` more bytes.

  Args:
    meter: the counter.
    nbytes: a number, or a table of numbers; or a traced uint32, and then
      `on_link` too.
    index: the entry of the table to add.
    on_link: what the worker's link carries, from `planning.link_bytes`; None if
      every message crosses it once.

  >>> add(new_meter(), 2**32 + 5, on_link=7).tolist()
  [1, 5, 0, 7]
  """
  if isinstance(nbytes, jax.Array):
    amounts = jnp.stack([nbytes, nbytes if on_link is None else on_link])
    with tags.tag_bytes(tags.MODELED, 0):
      low = meter[1::2] + amounts
    carry = (low < amounts).astype(jnp.uint32)
    return jnp.stack([meter[::2] + carry, low], axis=1).reshape(4)

  words = []
  for start, amount in (
    (0, nbytes),
    (2, nbytes if on_link is None else on_link),
  ):
    table = np.ceil(amount).astype(np.int64)
    high = jnp.asarray((table // _WORD).astype(np.uint32))[index]
    low = jnp.asarray((table % _WORD).astype(np.uint32))[index]
    with tags.tag_bytes(tags.LEDGER, table.max() if start else 0):
      new_low = meter[start + 1] + low
    carry = (new_low < low).astype(jnp.uint32)
    words += [meter[start] + high + carry, new_low]
  return jnp.stack(words)


class Collective(NamedTuple):
  """One collective instruction of a compiled program."""

  # 'all-reduce', 'all-gather', 'collective-permute', 'all-to-all',
  # 'reduce-scatter'
  kind: str
  operands: tuple[str, ...]  # such as ('u8[128]', 'f32[]')
  nbytes: int  # of all operands, on one device
  # the HLO computation that has it, to tell branches and loop bodies apart
  computation: str
  # Whether it leaves the slice of a TPU, over the slower network
  between_slices: bool = False
  name: str = ''  # of the instruction that starts it


_KINDS = (
  'all-reduce|all-gather|collective-permute|all-to-all|reduce-scatter|'
  'collective-broadcast|ragged-all-to-all|send'
)
# What a TPU sends to other slices, through its host
_BETWEEN_SLICES = re.compile(r'_xla_megascale_transfer_type="(\w+)"')
_INSTRUCTION = re.compile(
  rf'^\s*(?:ROOT )?%?(\S+) = (.+?) ({_KINDS})(?:-start)?\((.*?)\)(?:,|$)'
)
# The computations that continue and end a fused collective on TPU
_CONTINUES = 'async_collective_fusion'
_ENDS = re.compile(r'async-collective-done\S* = .* calls=%?([\w.\-]+)')
_SHAPE = re.compile(r'\b([a-z]+\d*[a-z0-9]*)\[([\d,]*)\]')
_COMPUTATION = re.compile(r'^(?:ENTRY )?%?([\w.\-]+) \(.*\{\s*$')
_DEFINITION = re.compile(r'^\s*(?:ROOT )?%?([\w.\-]+) = (\(.*?\)|\S+) ')


def collectives(hlo_text: str) -> list[Collective]:
  """Returns the collectives of a compiled program, with their bytes on one device.

  An instruction in a loop body is listed once, however often the loop runs.
  Both branches of a conditional are listed. TPU repeats an overlapped collective
  in the fusions that continue and end it; only its start is listed. A ragged
  all-to-all counts with its whole buffer.

  Args:
    hlo_text: `jax.jit(f).lower(...).compile().as_text()`.
  """
  shapes: dict[str, str] = {}
  found = []
  computation = ''
  ends = set(_ENDS.findall(hlo_text))
  for line in re.sub(r'/\*.*?\*/', '', hlo_text).splitlines():
    if header := _COMPUTATION.match(line):
      computation = header.group(1)
    if definition := _DEFINITION.match(line):
      shapes[definition.group(1)] = definition.group(2)
    if computation in ends or computation.startswith(_CONTINUES):
      continue
    if instruction := _INSTRUCTION.match(line):
      name, _, kind, arguments = instruction.groups()
      transfer = _BETWEEN_SLICES.search(line)
      if kind == 'send':
        if transfer is None and 'source_target_pairs=' not in line:
          continue
        kind = transfer[1] if transfer else 'collective-permute'
        kind = kind.lower().replace('_', '-')
      # Newer versions of XLA print operands by name only, older ones print
      # their shapes.
      names = re.findall(r'%?([\w.\-]+)', arguments)
      by_name = ' '.join(shapes[name] for name in names if name in shapes)
      operands = tuple(
        f'{dtype}[{dims}]'
        for dtype, dims in _SHAPE.findall(by_name or arguments)
      )
      if instruction[3] in ('send', 'ragged-all-to-all'):
        operands = operands[:1]  # The others are a token, or offsets.
      nbytes = sum(_shape_bytes(operand) for operand in operands)
      found.append(
        Collective(
          kind, operands, nbytes, computation, transfer is not None, name
        )
      )
  return found


def _shape_bytes(shape: str) -> int:
  """Returns the bytes of an array such as 'f32[8,3]'; entries below a byte are packed."""
  dtype, dims = shape.rstrip(']').split('[')
  digits = re.match(r'[a-z]+(\d+)', dtype)
  if dtype == 'pred':
    bits = 8
  else:
    bits = int(digits.group(1)) if digits else 0
  entries = math.prod(int(d) for d in dims.split(',') if d)
  return -(-entries * bits // 8)

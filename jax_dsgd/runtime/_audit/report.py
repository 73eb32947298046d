"""`audit`, its report, and the causes that it names."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Iterable
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding

from jax_dsgd._internal import costs, hlo, tags
from jax_dsgd.collectives import Axes, axis_names
from jax_dsgd.runtime._audit import traffic
from jax_dsgd.runtime._audit.traffic import Transfer
from jax_dsgd.runtime._global_jit.step import JITTED

_TOLERANCE = 1.2
_METRICS = 256  # bytes, for the means of a few scalars
_SHOWN = 5  # collectives
_ALONE = (
  'The step sends nothing between devices: its workers are emulated, or there is only one. '
  'To see what several would send, put them on a mesh, and run the program with JAX_PLATFORMS=cpu '
  'JAX_NUM_CPU_DEVICES=8. ledger.bytes_on_link(state) counts the bytes of emulated workers.'
)


class LinkBytes(NamedTuple):
  """The bytes of one worker: in every step, and in addition at the end of a round."""

  step: int
  round: int


@dataclasses.dataclass(frozen=True)
class Audit:
  """What a compiled step sends. `str` gives the report that `audit` prints.

  Attributes:
    workers: the number of workers.
    between: the bytes on a worker's link to the others.
    ledger: what `ledger.bytes_on_link` counts for all its devices; None if no transform
      counts, or if the count depends on values.
    dense: the link bytes of a float32 all-reduce of what the method exchanges; None if unknown.
    inside: the bytes that a worker's devices send to each other.
    transfers: the collectives, from the most bytes between workers on.
    findings: for each excess of `between` over 1.2 times `ledger`, a line with its likely cause.
    leaves: for each of the six methods in the step, its number of leaves, and how many are
      frozen, normalized, decayed and Muon's; see `transforms.describe_optimizer`.
    saving: `dense` over the bytes between workers in an average step. A round counts as one
      step, unless it is one of `local_steps` or a refresh. None if either is unknown or 0.
    collectives: their number between workers, in every step and in addition in a round.
    chain: the most of these that wait for each other, likewise. Each costs at least one latency.
    remarks: a line for each instruction that may communicate and is not counted, and for each
      choice between branches that both communicate; and one for synchronized statistics.
    by_axis: if transforms exchange over several mesh axes, the audit of each.
    memory: the peak bytes of one device, by the compiler's estimate.
    dense_memory: the same with an all-reduce in place of the six methods; None without them.
  """

  workers: int
  between: LinkBytes
  ledger: LinkBytes | None
  dense: int | None
  inside: LinkBytes
  transfers: tuple[Transfer, ...] = dataclasses.field(repr=False)
  findings: tuple[str, ...]
  leaves: tuple[dict[str, int], ...] = dataclasses.field(default=(), hash=False)
  saving: float | None = None
  collectives: tuple[int, int] = (0, 0)
  chain: tuple[int, int] = (0, 0)
  remarks: tuple[str, ...] = ()
  by_axis: dict[str, Audit] = dataclasses.field(
    default_factory=dict, hash=False, repr=False
  )
  memory: int = dataclasses.field(default=0, compare=False)
  dense_memory: int | None = dataclasses.field(default=None, compare=False)

  @classmethod
  def of(cls, lowered: Any, axis_name: Axes | None = None) -> Audit:
    """Compiles a `jax.stages.Lowered`, and audits it without printing."""
    compiled = lowered.compile()
    source = lowered.as_text('hlo', debug_info=True)
    audit_of = functools.partial(cls._of, compiled, source)
    used = {name for names in tags.read_axes(source) for name in names}
    sizes = {k: n for x in _meshes(compiled) for k, n in x.shape.items()}
    levels = {k: n for k, n in sizes.items() if k in used and n > 1}
    if len(levels) < 2:
      return audit_of(axis_name, levels)
    by_axis = {name: audit_of(name, levels) for name in levels}
    result = audit_of(axis_name or tuple(levels), levels)
    return dataclasses.replace(result, by_axis=by_axis)

  @classmethod
  def _of(
    cls,
    compiled: Any,
    source: str,
    axis_name: Axes | None,
    levels: dict[str, int],
  ) -> Audit:
    worker_of, slice_of = _places_of_devices(compiled, axis_name)
    workers = len(set(worker_of))
    shares = functools.partial(_shares, axis_name, levels, workers)
    if (text := compiled.as_text()) is None:
      raise ValueError(
        'audit: this runtime does not show its compiled programs'
      )
    sent = traffic.read(text, worker_of, slice_of)
    transfers = sent.transfers

    # The notes are sums over all devices.
    program = hlo.read(text := source)
    counts = traffic.noted(program, tags.LEDGER)
    ledger = None
    if counts and not traffic.noted(program, tags.MODELED):
      ledger = _sum((n * shares(x)[0], when) for n, when, x in counts)
    dense = sum(
      n * shares(x)[1] for n, _, x in traffic.noted(program, tags.DENSE)
    )
    results = sum(x['bytes'] for x in tags.read_counts(tags.RESULT, text))
    results = round(costs.link_bytes('all-reduce', results, workers))
    sums = traffic.noted(program, tags.STATISTIC)
    ring = costs.link_bytes('all-reduce', 1, workers) / workers
    synced = _sum((n * ring, when) for n, when, _ in sums)
    if any(synced):
      sent.remarks.append(
        f'In a {"step" if synced.step else "round"}, a device sends up to {sum(synced):,} bytes in '
        f'{traffic.noted_chain(program, tags.STATISTIC)} round trips for statistics, norms and '
        'gathered examples of the global batch. The ledger does not count them.'
      )
    devices = len(worker_of) // workers
    return cls(
      workers=workers,
      between=_sum((x.between, x.every_step) for x in transfers),
      ledger=ledger,
      dense=round(dense) or None,
      inside=_sum((x.inside, x.every_step) for x in transfers),
      transfers=tuple(transfers),
      findings=_findings(transfers, ledger, devices, results, synced),
      leaves=tuple(tags.read_counts(tags.LEAVES, text)),
      saving=dense / sent.per_step if dense and sent.per_step else None,
      collectives=sent.collectives,
      chain=sent.chain,
      remarks=tuple(sent.remarks),
      memory=_peak(compiled),
    )

  def __str__(self) -> str:
    if self.workers == 1 and not any(self.inside):
      return _ALONE

    def row(name, nbytes):
      return f'{name:<28}' + ''.join(f'{x:>15,}' for x in nbytes)

    lines = [
      f'{f"Bytes per worker, of {self.workers}":<28}{"every step":>15}{"per round":>15}',
      row('between workers', self.between),
    ]
    if self.ledger is not None:
      lines.append(row('the ledger', self.ledger))
    if self.dense is not None:
      lines.append(row('a dense all-reduce', [self.dense]))
    if any(self.inside):
      lines.append(row('inside a worker', self.inside))
    if any(self.collectives):
      lines.append(row('Collectives between workers', self.collectives))
      lines.append(row('their longest chain', self.chain))
    if self.saving is not None:
      lines.append(f'Saving over the dense all-reduce: {self.saving:.1f} times')
    for name, level in self.by_axis.items():
      saving = f', a saving of {level.saving:.1f}' if level.saving else ''
      lines.append(row(f'over {name!r}', level.between) + saving)
    if self.dense_memory:
      lines.append(
        f'Peak memory of a device: {self.memory / self.dense_memory:.1f} times that of the dense '
        f'step ({self.memory:,} bytes against {self.dense_memory:,})'
      )
    for counts in self.leaves:
      (_, total), *kinds = counts.items()
      found = ', '.join(f'{count} {kind}' for kind, count in kinds)
      lines.append(f'Leaves of the method: {total} ({found})')
    if largest := [x for x in self.transfers[:_SHOWN] if x.between]:
      lines.append('Largest between workers:')
    for x in largest:
      when = 'step' if x.every_step else 'round'
      lines.append(f'{x.between:>15,} per {when:<6}{x}')
    return '\n'.join([*lines, *self.remarks, *self.findings])


def audit(
  step: Any,
  /,
  *args: Any,
  axis_name: Axes | None = None,
  **kwargs: Any,
) -> Audit:
  """Prints how many bytes a compiled step sends between workers.

  The report compares them with dense training, and with the ledger, which counts what the
  method intends to send. A program can send more than that: it may contain a forgotten
  `pmean`, its pinned shardings may gather the state, or every device of a worker may send
  the same payload. The step is compiled but not run, so nothing is donated.

  The figures are link bytes, assuming ring algorithms for the collectives. The column "per
  round" counts the collectives inside a conditional or a loop of unknown length. A collective
  inside a `scan` counts once per iteration. Memory is the compiler's estimate for these devices,
  and is lowest if the step donates its parameters and state.

  Args:
    step: a function from `Workers.wrap_step`, `jax.jit`, `jax.pmap`, `nnx.jit` or `eqx.filter_jit`.
    args: its arguments, or their shapes with shardings.
    axis_name: the mesh axis of the workers, or several; None if there is only one, or for all
      over which the transforms exchange.
    kwargs: its keyword arguments.

  Returns:
    The figures of the report.

  Raises:
    ValueError: a step that is not jitted, or that does not run on a mesh with that axis
      although there are several devices.

  >>> def step(x):
  ...   return jax.lax.pmean(x, 'workers')
  >>> result = audit(jax.pmap(step, 'workers'), jnp.ones((4, 100)))  # doctest: +ELLIPSIS
  Bytes per worker, of 4           every step      per round
  between workers                         600              0
  ...
  """
  step = step if hasattr(step, 'lower') else getattr(step, JITTED, step)
  if not hasattr(step, 'lower'):
    raise ValueError(
      'audit: step must be a function from jax.jit or jax.pmap, or from wrap_step on a mesh, '
      f'got {step!r}'
    )
  lowered = step.lower(*args, **kwargs)
  result = Audit.of(getattr(lowered, 'lowered', lowered), axis_name)
  if result.leaves and result.workers > 1:
    with tags.is_dense_trace(True):
      dense = step.lower(*args, **kwargs)
    memory = _dense_peak(getattr(dense, 'lowered', dense))
    result = dataclasses.replace(result, dense_memory=memory)
  print(result)
  return result


def _peak(compiled: Any) -> int:
  """Returns the bytes of a device's arguments, results and temporaries."""
  sizes = compiled.memory_analysis()
  results = sizes.output_size_in_bytes - sizes.alias_size_in_bytes
  return sizes.argument_size_in_bytes + results + sizes.temp_size_in_bytes


def _dense_peak(lowered: Any) -> int:
  """Returns the peak of a dense trace, without the method's state that it passes on."""
  compiled = lowered.compile()
  program = hlo.read(lowered.as_text('hlo', debug_info=True))
  unused = sum(n for n, *_ in traffic.noted(program, tags.UNUSED))
  unused //= _meshes(compiled)[0].size
  is_donated = compiled.memory_analysis().alias_size_in_bytes >= unused
  return _peak(compiled) - unused * (1 if is_donated else 2)


def _shares(
  axis_name: Axes | None, levels: dict[str, int], workers: int, line: str
) -> tuple[float, float]:
  """Returns what a worker's link carries of a noted byte of the ledger, and of a dense tree."""
  ring = functools.partial(costs.link_bytes, 'all-reduce', 1)
  if not (levels and (found := tags.read_axes(line))):
    return 1 / workers, ring(workers) / workers
  names, audited = found[-1], axis_names(axis_name or tuple(levels))
  members = math.prod(levels.get(x, 1) for x in names)
  crossing = math.prod(levels.get(x, 1) for x in names if x in audited)
  # The members of a group that are in one worker send their sum once.
  copies = 1 if names[0] in audited else members // crossing
  dense = ring(crossing) / copies / workers
  return dense and dense / ring(members), dense


def _meshes(compiled: Any) -> list[Any]:
  shardings = (compiled.input_shardings, compiled.output_shardings)
  return [
    x.mesh
    for x in jax.tree.leaves(shardings)
    if isinstance(x, NamedSharding) and x.mesh.size > 1
  ]


def _places_of_devices(
  compiled: Any, axis_name: Axes | None
) -> tuple[np.ndarray, np.ndarray | None]:
  """Returns the worker of each device in the program's order, and its TPU slice if they differ."""
  meshes = _meshes(compiled)
  if not meshes and jax.device_count() == 1:
    return np.zeros(1, int), None
  if not meshes:
    raise ValueError(
      'audit: the step must run on a mesh of several devices, got none; emulated workers '
      'send nothing'
    )
  for mesh in meshes:
    names = tuple(name for name, size in mesh.shape.items() if size > 1)
    if axis_name is not None:
      names = axis_names(axis_name)
    if set(names) <= set(mesh.axis_names) and (axis_name or len(names) == 1):
      places = np.indices(mesh.axis_sizes).reshape(len(mesh.axis_names), -1)
      along = [places[mesh.axis_names.index(name)] for name in names]
      workers = np.unique(along, axis=1, return_inverse=True)[1].ravel()
      devices = mesh.devices.flat if isinstance(mesh, Mesh) else ()
      slices = [getattr(x, 'slice_index', 0) for x in devices]
      return workers, np.array(slices) if len(set(slices)) > 1 else None
  raise ValueError(
    f"audit: axis_name must name the workers' axis among {meshes[0].axis_names}, got "
    f'{axis_name!r}'
  )


def _sum(parts: Iterable[tuple[float, bool]]) -> LinkBytes:
  totals = [0.0, 0.0]
  for nbytes, every_step in parts:
    totals[not every_step] += nbytes
  return LinkBytes(*map(round, totals))


def _findings(
  transfers: list[Transfer],
  ledger: LinkBytes | None,
  devices: int,
  results: int,
  synced: LinkBytes,
) -> tuple[str, ...]:
  """Names the cause where a step, or a round, sends more than the ledger counts."""
  if ledger is None:
    return ()
  findings = []
  every_step = sum(x.between for x in transfers if x.every_step)
  for when, counted in ledger._asdict().items():
    part = [x for x in transfers if x.every_step == (when == 'step')]
    sent = sum(x.between for x in part)
    if when == 'round':  # A method may count outside of the branch that sends.
      counted += max(ledger.step - every_step, 0)
    excess = sent - counted - devices * getattr(synced, when)
    if counted + excess > _TOLERANCE * counted + _METRICS:
      cause = _cause(part, excess, devices)
      if when == 'step' and 2 * results > excess:
        cause = (
          f'about {results:,} average the results of the wrapped step, such as a returned '
          'gradient; drop those that you do not need inside the jit'
        )
      findings.append(
        f'Each {when} sends {sent:,} bytes where the ledger counts {counted:,}: {cause}.'
      )
  return tuple(findings)


def _cause(transfers: list[Transfer], excess: int, devices: int) -> str:
  """Explains an excess of bytes, for workers of so many devices."""
  others = [x for x in transfers if not x.of_method]
  is_method = 2 * sum(x.between for x in others) < excess
  if is_method and devices > 1:
    return (
      f"the {devices} devices of a worker repeat the method's payload; use Workers.per_shard "
      'or Workers.wrap_optimizer'
    )
  largest = transfers[0] if is_method else others[0]
  advice = {
    'all-reduce': 'if it averages gradients, remove that pmean, also an axis_name of '
    'DynamicScale; under a global jit, use Workers.wrap_step',
    'all-gather': "if it gathers the optimizer's state, shard that by worker, as "
    'Workers.shard_rows does',
  }.get(
    largest.kind,
    'check the shardings there, or whether the step cuts its batch into parts',
  )
  return f'see the {largest}; {advice}'

"""Compiles the training steps of a config ahead of time (AOT), for TPU pods and GPUs.

  jax-dsgd aot --topology=v5e:4x4 --slices=4 --config=billion:pod

It shows what one device needs and does in a step:
memory (also of evaluation and of a resume), work, the share of the peak by the compiler's
estimate, messages, and how much is computed while these are on their way. It
needs libtpu (`pip install '.[tpu]'`), runs on any machine, and computes nothing.

`--topology=h100:8 --slices=4` stands for four hosts with eight GPUs each; the
others are `a100` (40 GB) and `t4`. It needs JAX's CUDA plugin (`pip install
'.[cuda]'`), and shows memory, kernels and messages, and whether the config fits.
"""

from __future__ import annotations

import collections

import jax
from absl import flags

from jax_dsgd import ledger
from jax_dsgd.trainer.aot import (
  gpus,
  launches,
  memory,
  pods,
  schedule,
  traffic,
  work,
)
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.cli import command
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines import ahead_of_time, steps
from jax_dsgd.trainer.results import metrics

flags.DEFINE_string(
  'topology',
  'v5e:4x4',
  'The chips of a slice, such as v5e:16x16, or the GPUs of a host: h100:8, a100:4, t4:1.',
)
flags.DEFINE_integer(
  'slices', 1, 'How many slices or hosts there are.', lower_bound=1
)

# Of a GPU's memory: what JAX takes by default, and what CUDA and NCCL leave.
_DEFAULT_SHARE = 0.75
_MOST_SHARE = 0.95


def _described(
  traced: jax.stages.Traced,
  compiled: jax.stages.Compiled,
  devices: int,
  device_kind: str,
) -> str:
  """Returns what one device needs, does and sends, as text.

  Messages in a loop count as often as it runs.

  Args:
    traced: the program.
    compiled: the same, compiled.
    devices: the number of its devices.
    device_kind: their kind, for the share of their peak.
  """
  text = compiled.as_text() or ''
  program = schedule.read(text)
  platform = 'cuda' if gpus.named(device_kind) else None
  flops = work.flops(traced.jaxpr.jaxpr, platform=platform) // devices
  lines = [
    'On one device:',
    f'  memory            {_memory(compiled)}',
    f'  matrix products   {metrics.quantity(flops)}FLOP',
  ]
  inside = 'between GPUs'
  # Only the compiler for TPUs says where arrays are, and how long work takes.
  if program.cycles:
    inside = 'inside the slice'
    nbytes = metrics.quantity(traffic.total(program))
    lines.append(f'  memory traffic    {nbytes}B')
    if peak := pods.FLOPS_PER_CYCLE.get(device_kind):
      useful = work.flops(traced.jaxpr.jaxpr, remat=False) // devices
      lines += _share_of_peak(program, useful / peak, flops / peak)
  elif gpus.named(device_kind):
    lines += _launches(text)
  return '\n'.join(lines + _messages(text, program, inside))


def _launches(text: str) -> list[str]:
  found = launches.read(text)
  kernels = launches.count(found, 'kernel', 'product', 'attention')
  fused = launches.count(found, 'attention')
  return [
    f'  memory traffic    {metrics.quantity(launches.traffic(found))}B',
    f"  kernels           {kernels}, of which {fused} are cuDNN's attention",
  ]


def _messages(text: str, program: schedule.Schedule, inside: str) -> list[str]:
  """Returns one line for each kind of collective of a compiled program."""
  lines = []
  groups = collections.defaultdict(list)
  for collective in ledger.collectives(text):
    dtypes = {operand.partition('[')[0] for operand in collective.operands}
    key = (collective.between_slices, collective.kind, ' '.join(sorted(dtypes)))
    groups[key].append(collective)
  for (between_slices, kind, dtypes), members in sorted(groups.items()):
    place = 'between slices' if between_slices else inside
    starts = [program.start_of(x.computation, x.name) for x in members]
    runs = sum(count for _, count in starts)
    line = (
      f'  {place:16}  {kind:18} {runs:5} x {dtypes:9} '
      f'{metrics.quantity(program.bytes_of(members))}B'
    )
    if program.cycles:
      share = program.share_during({name for name, _ in starts})
      line = f'{line:66} during {share:.0%} of the computation'
    lines.append(line)
  return lines


def _memory(compiled: jax.stages.Compiled) -> str:
  sizes = memory.of(compiled)
  return (
    f'{metrics.quantity(sizes.held)}B held, '
    f'{metrics.quantity(sizes.temporary)}B temporary'
  )


def _share_of_peak(
  program: schedule.Schedule, useful: float, total: float
) -> list[str]:
  """Compares XLA's estimate with the cycles that matrix products take at the peak."""
  omitted = 'waiting for messages and for the host'
  if program.kernel_calls:
    omitted += f', and time and FLOP of {program.kernel_calls} kernel calls'
  return [
    f'  share of peak     {useful / program.cycles:.0%} '
    f"({total / program.cycles:.0%} counting remat), by XLA's estimate of "
    f'{program.cycles:,} cycles',
    f'  not estimated     {omitted}',
  ]


def main(choice: command.Choice) -> None:
  """Compiles the steps of a config and prints what they cost."""
  chips = pods.devices(flags.FLAGS.topology, flags.FLAGS.slices)
  config = choice.config()
  if len(chips) == 1 and config.runtime == 'emulate':
    config.runtime = 'emulate_on_mesh'  # The same program, on that device
  with errors.config_errors('config.runtime'):
    experiment = build.experiment(config, devices=chips)
  sharding = experiment.workers.sharding
  if sharding is None:
    raise errors.ConfigError(
      "config.runtime must be 'mesh' or 'emulate_on_mesh' to use the chips of "
      f'--topology, got {config.runtime!r}'
    )
  used = sharding.num_devices
  if used < len(chips):
    print(f'The config uses only {used} of {len(chips)} devices.')
  kind = chips[0].device_kind
  try:
    programs = ahead_of_time.programs(experiment, chips[0])
  except jax.errors.JaxRuntimeError as error:
    if 'RESOURCE_EXHAUSTED' not in str(error):
      raise
    reason = str(error).splitlines()[0]
    raise errors.ConfigError(
      f'the config does not fit on the device: {reason}'
    ) from error
  print(_described(programs.traced, programs.training, used, kind))
  needed = metrics.quantity(programs.evaluation_bytes)
  print(f'  evaluation        {needed}B temporary')
  same, halved = map(metrics.quantity, programs.resume_bytes)
  print(f'  resume            {same}B held; {halved}B from twice the workers')
  if gpu := gpus.named(kind):
    if experiment.workers.mesh is not None and experiment.workers.count > 1:
      steps.warn_of_excess(programs.lowered, experiment.workers)
    print(_fit(programs.most_bytes, gpu))


def _fit(needed: int, gpu: gpus.Gpu) -> str:
  """Says whether a config fits on a GPU."""
  share = needed / gpu.memory
  amount = (
    f'it needs {metrics.quantity(needed)}B of the '
    f'{metrics.quantity(gpu.memory)}B of one {gpu.name}'
  )
  if share > _MOST_SHARE:
    return f'It does not fit: {amount}.'
  if share > _DEFAULT_SHARE:
    return f'It fits only with XLA_PYTHON_CLIENT_MEM_FRACTION={_MOST_SHARE}: {amount}.'
  return f'It fits: {amount}.'


def execute() -> None:
  """Parses the command line, and runs `main`."""
  command.run(main, needs_workdir=False, connects=False)

"""Figures that compare methods: curves over several seeds, and topologies.

* `curves` draws a measure against steps, bytes or seconds, one line per method,
  with its range over seeds. `styles` gives each method its color and marker.
* `network` draws a topology as what it is: a ring, a grid, a star, a cube.
* `pipelines` draws a step of planned pipelines, one row per machine.
* `plus_minus` writes the mean of several seeds and its spread, for tables.

They draw on axes of matplotlib, which is imported at the first call. It comes
with the extra `colab`.
"""

from __future__ import annotations

import math
import re
import zlib
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from jax_dsgd import planning, topologies
from jax_dsgd._internal import plot_labels

__all__ = (
  'curves',
  'network',
  'pipelines',
  'plus_minus',
  'styles',
)


if TYPE_CHECKING:
  from matplotlib.axes import Axes
  from matplotlib.axis import Axis

# Okabe and Ito's colors, which everyone can tell apart. A method whose name
# contains one of these parts has that color; the longest part decides.
_COLORS = {
  '#000000': ('allreduce', 'dense', 'synchronous', 'everystep', 'bsp'),
  '#0072B2': ('compression', 'top', 'scaffold', 'psp'),
  '#D55E00': ('sign', 'asp'),
  '#009E73': ('tracking', 'local', 'fedavg'),
  '#CC79A7': (
    'diloco',
    'powersgd',
    'lowrank',
    'asynchronous',
    'quantizedallreduce',
  ),
  '#56B4E9': ('gossip', 'dsgd'),
  '#E69F00': (
    'errorfeedback',
    'choco',
    'slowmo',
    'quasiglobal',
    'partialallreduce',
  ),
  '#7F7F7F': (),
}
_KNOWN = {part: i for i, parts in enumerate(_COLORS.values()) for part in parts}
_MARKERS = 'osD^vPX*'
_MOST_BANDS = 3  # More of them mix to gray where they overlap.
_MOST_BARS = 5  # A line with more points has an error bar only at its end.
_AXES = {'steps': 'step', 'bytes': 'sent per worker', 'seconds': 'seconds'}


def styles(names: Iterable[str]) -> dict[str, dict[str, Any]]:
  """Returns the color and the marker of each method, the same in every figure.

  If two names of one figure have the same color, the second gets the next free
  one. Black is only for synchronous training, with which others are compared.

  >>> styles(['all-reduce', 'top_k'])['top_k']
  {'color': '#0072B2', 'marker': 's'}
  """
  colors = list(_COLORS)
  others = range(1, len(colors))
  taken: list[int] = []
  result = {}
  for name in names:
    letters = re.sub(r'[^a-z0-9]', '', name.lower())
    index = 1 + zlib.crc32(letters.encode()) % len(others)
    known = [part for part in _KNOWN if part in letters]
    if known:
      index = _KNOWN[max(known, key=len)]
    while taken.count(index) > min(map(taken.count, others)):
      index = index % len(others) + 1
    # A color that comes again has another marker.
    marker = _MARKERS[(index + taken.count(index)) % len(_MARKERS)]
    taken.append(index)
    result[name] = {'color': colors[index], 'marker': marker}
  return result


def curves(
  axes: Axes,
  results: Mapping[str, tuple[Any, Any]],
  *,
  along: str = 'steps',
  measure: str = 'loss',
  log: bool = True,
  floor: float = 0.0,
  labels: bool = True,
) -> None:
  """Draws a measure of several methods, one line each.

  With several seeds, the line is their mean, and a band reaches from the lowest
  to the highest; with more than three methods, an error bar at its end does, or
  at each of up to five points. A line that would hide another one is dashed.

  Args:
    axes: where to draw.
    results: for each method its x [points] and y [points], or both with a
      leading axis of seeds.
    along: what x is: 'steps', 'bytes' or 'seconds', or the text of its axis.
    measure: what y is, for the axis. An 'accuracy' is shown in percent.
    log: whether y has a logarithmic axis. Subtract the best possible loss
      first: then a straight line is a constant rate.
    floor: on a logarithmic axis, values that are not above it are left out.
    labels: whether to name the lines in a legend. It is beside the axes if the
      figure has a `layout`, and otherwise inside them.
  """
  drawn = []
  seeds = []
  style = styles(results)
  for i, (name, (x, y)) in enumerate(results.items()):
    x = np.atleast_2d(np.asarray(x, float)).mean(0)
    y = np.atleast_2d(np.asarray(y, float))
    mean = y.mean(0)
    shown = np.isfinite(mean) & (not log or mean > floor)
    if along == 'bytes':
      shown &= x > 0  # One worker alone sends nothing.
    if not shown.any():
      continue
    x = x[shown]
    y = y[:, shown]
    mean = mean[shown]

    # Lines on top of one another stay visible: their markers are at different
    # places, in fractions of the figure.
    marks = (0.25 * (i + 0.5) / len(results), 0.25) if len(x) > 1 else None
    drawn += axes.plot(
      x, mean, **style[name], markevery=marks, markersize=5, label=name
    )
    if len(y) > 1:
      seeds.append((x, y, style[name]['color']))
  _draw_ranges(axes, seeds)

  axes.set(xlabel=_AXES.get(along, along), ylabel=measure)
  axes.grid(True, which='major', color='#e5e5e5', linewidth=0.8)
  axes.set_axisbelow(True)
  axes.spines[['top', 'right']].set_visible(False)
  _set_scales(axes, along, measure, log)
  if log and floor > 0:
    # The floor of another panel may have fixed a shared axis below these lines.
    top, highest = axes.get_ylim()[1], axes.dataLim.y1
    axes.set_ylim(floor, 2 * highest if highest > top else top)
  plot_labels.dash_covering(axes, drawn)
  if labels:
    plot_labels.label(axes, drawn)


def _draw_ranges(
  axes: Axes, seeds: list[tuple[np.ndarray, np.ndarray, str]]
) -> None:
  """Draws the range over seeds of each x [points], y [seeds, points] and color."""
  from matplotlib import transforms

  ends = [x[-1] for x, _, _ in seeds]
  for i, (x, y, color) in enumerate(seeds):
    low, high = y.min(0), y.max(0)
    if len(seeds) <= _MOST_BANDS:
      axes.fill_between(x, low, high, color=color, alpha=0.2, lw=0)
      continue
    at = slice(None) if len(x) <= _MOST_BARS else slice(-1, None)
    bars = axes.vlines(x[at], low[at], high[at], color=color, lw=1)
    # Bars at the same x stand side by side, 2 points apart.
    place = ends[:i].count(x[-1]) - (ends.count(x[-1]) - 1) / 2
    shift = transforms.ScaledTranslation(
      2 * place / 72, 0, axes.figure.dpi_scale_trans
    )
    bars.set_transform(axes.transData + shift)


def _set_scales(axes: Axes, along: str, measure: str, log: bool) -> None:
  from matplotlib import ticker

  if log:
    axes.set_yscale('log', nonpositive='mask')
    _set_log_ticks(axes.yaxis)
  elif 'accuracy' in measure:
    axes.yaxis.set_major_formatter(ticker.PercentFormatter(1.0))
  if along == 'bytes':
    axes.set_xscale('log', nonpositive='mask')
    _set_log_ticks(axes.xaxis)
    axes.xaxis.set_major_formatter(ticker.EngFormatter(unit='B', sep=' '))


def _set_log_ticks(axis: Axis) -> None:
  """Writes plain numbers at powers of 10, and between them if there are few."""
  from matplotlib import ticker

  low, high = axis.get_view_interval()
  few = high < 100 * low
  axis.set_major_locator(ticker.LogLocator(subs=(1, 2, 5) if few else (1,)))
  axis.set_major_formatter(ticker.FormatStrFormatter('%g'))
  axis.set_minor_formatter(ticker.NullFormatter())


def network(axes: Axes, topology: topologies.Topology) -> None:
  """Draws the workers of a topology, and who sends to whom.

  A torus is a grid whose lines go on at the other side. Edges of a topology
  that changes over time have one color per round.

  Args:
    axes: where to draw.
    topology: at most some 64 workers, to be readable.
  """
  places = _places(topology)  # [workers, 2]
  is_torus = topology.name == 'torus'
  arrow = '-' if topology.symmetric else '-|>'
  colors = ['#999999'] if topology.period == 1 else list(_COLORS)[1:]

  def draw_edge(start, end, color):
    line = {'arrowstyle': arrow, 'color': color, 'shrinkA': 6, 'shrinkB': 6}
    axes.annotate('', tuple(end), tuple(start), arrowprops=line)

  for t in range(topology.period):
    color = colors[t % len(colors)]
    for receiver, sender in np.argwhere(topology.matrix(t) > 0):
      if receiver == sender or (topology.symmetric and receiver < sender):
        continue
      start = places[sender]
      end = places[receiver]
      if is_torus and np.abs(end - start).max() > 1:
        # The line leaves the grid, and comes back at the other side.
        outward = 0.5 * np.sign(start - end)
        draw_edge(start, start + outward, color)
        draw_edge(end, end - outward, color)
      else:
        draw_edge(start, end, color)

  axes.scatter(places[:, 0], places[:, 1], s=110, color='#0072B2', zorder=3)
  for worker, (x, y) in enumerate(places):
    text = {'color': 'white', 'fontsize': 7, 'ha': 'center', 'va': 'center'}
    axes.text(x, y, str(worker), zorder=4, **text)
  axes.margins(0.25 if is_torus else 0.12)
  axes.set_title(topology.name)
  axes.set_aspect('equal')
  axes.set_axis_off()


def _places(topology: topologies.Topology) -> np.ndarray:
  """Returns where to draw each worker, [workers, 2]."""
  n = topology.size
  workers = np.arange(n)
  if topology.name == 'torus':
    for columns in range(1, n + 1):
      if n % columns == 0 and np.array_equal(
        topologies.torus(n // columns, columns).matrix(), topology.matrix()
      ):
        return np.stack([workers % columns, -(workers // columns)], 1) * 1.0
  if topology.name == 'hypercube':
    # One direction per bit: a square, a cube, and a second cube beside it.
    bits = (workers[:, None] >> np.arange(max(1, n.bit_length() - 1))) & 1
    directions = [(1, 0), (0, 1), (0.42, 0.3), (2, 0.5), (0.5, -2), (5, 1)]
    return bits @ np.array(directions)[: bits.shape[1]]
  # All others are a circle, the first worker on top; a star has it inside.
  inside = int(topology.name == 'star' and n > 1)
  angles = 2 * np.pi * (workers - inside) / (n - inside)
  places = np.stack([np.sin(angles), np.cos(angles)], 1)
  places[:inside] = 0
  return places


def pipelines(axes: Axes, plan: planning.PipelinePlan) -> None:
  """Draws when each machine computes in a step of planned pipelines.

  Machines that wait, or take no part, have no bar there.

  Args:
    axes: where to draw.
    plan: from `planning.plan_pipelines`.
  """
  # One row per bar: the machine, the direction, the start and the end.
  bars = np.array(
    [
      (machine, each.is_forward, each.start, each.end)
      for pipeline in plan.pipelines
      for each in planning.pipeline_passes(pipeline, plan.message_seconds)
      for machine in pipeline.stages[each.stage].machines
    ]
  )
  for is_forward, color in ((True, '#56B4E9'), (False, '#0072B2')):
    machines, _, start, end = bars[bars[:, 1] == is_forward].T
    axes.barh(
      machines,
      end - start,
      left=start,
      color=color,
      edgecolor='white',
      linewidth=0.3,
      label='forward' if is_forward else 'backward',
    )
  _messages(axes, plan)
  computed = max(bars[:, 3].max(), *(x.seconds for x in plan.pipelines))
  if plan.seconds > computed * (1 + 1e-9):  # not a rounding error
    axes.barh(
      np.unique(bars[:, 0]),
      plan.seconds - computed,
      left=computed,
      color='#D55E00',
      label='average of the layers',
    )

  machines = len(plan.weights)
  axes.set(
    xlabel='predicted seconds of a step',
    ylabel='machine',
    yticks=range(machines),
    ylim=(machines - 0.4, -0.6),
  )
  axes.spines[['top', 'right']].set_visible(False)
  axes.legend(
    ncols=4, frameon=False, loc='lower center', bbox_to_anchor=(0.5, 1)
  )


def _messages(axes: Axes, plan: planning.PipelinePlan) -> None:
  """Draws when stages send activations and their gradients."""
  if plan.message_seconds is None:
    return
  bars = []
  for pipeline in plan.pipelines:
    for each in planning.pipeline_passes(pipeline, plan.message_seconds):
      neighbor = each.stage + (1 if each.is_forward else -1)
      if 0 <= neighbor < len(pipeline.stages):
        target = pipeline.stages[neighbor].machines[0]
        for source in pipeline.stages[each.stage].machines:
          bars.append((source, plan.message_seconds[source, target], each.end))
  machines, seconds, start = np.reshape(bars, (-1, 3)).T
  if seconds.any():
    axes.barh(machines, seconds, left=start, color='#E69F00', label='send')


def plus_minus(values: Any) -> str:
  """Returns the mean and the standard deviation of several seeds, as text.

  The last digit of the mean is that of the deviation: what a reader may compare.

  >>> plus_minus([0.1234, 0.1264, 0.1249])
  '0.125 ± 0.002'
  """
  values = np.asarray(values, float)
  mean = values.mean()
  if values.size < 2:
    return f'{mean:.4g}'
  deviation = values.std(ddof=1)
  if not deviation > 0:
    return f'{mean:.4g} ± {deviation:g}'
  if deviation < 1e-5:
    return f'{mean:.1e} ± {deviation:.0e}'
  decimals = max(0, -math.floor(math.log10(deviation)))
  return f'{mean:.{decimals}f} ± {deviation:.{decimals}f}'

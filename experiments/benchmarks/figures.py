"""Draws the benchmarks' figures of the docs from experiments/results.

python -m experiments.benchmarks.figures
"""

from __future__ import annotations

import argparse
import pathlib
from collections.abc import Mapping, Sequence

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from experiments import records

# The lines of the network figure, and their colors and markers. The tables have
# all methods.
_STYLES = {
  'DDP allreduce': ('#000000', 'o'),
  'DDP float16': ('#777777', 'D'),
  'DDP local': ('#56B4E9', 's'),
  'DDP PowerSGD': ('#D55E00', '^'),
  'PowerSGD': ('#CC79A7', 'v'),
  'signs': ('#009E73', 'P'),
  'local signs': ('#0072B2', 'X'),
}
SHOWN = tuple(_STYLES)


def network(panels: Mapping[str, records.Record]) -> Figure:
  """Draws the seconds to the target against the link speed, one panel per title."""
  image = Figure(figsize=(10, 4.2), layout='constrained', dpi=110)
  every_axes = image.subplots(1, len(panels), squeeze=False)[0]
  for axes, (title, record) in zip(every_axes, panels.items(), strict=True):
    _draw_methods(axes, record)
    axes.set_title(title, loc='left')
  lines = {x.get_label(): x for axes in every_axes for x in axes.get_lines()}
  image.legend(
    handles=[lines[name] for name in SHOWN if name in lines],
    loc='outside right center',
    frameon=False,
    handlelength=3.5,
  )
  return image


def _draw_methods(axes: Axes, record: records.Record) -> None:
  """Draws means with bars of one standard deviation. PyTorch's lines are dashed."""
  titles = [x.title for x in record.columns if x.title.startswith('Time at ')]
  rates = [int(title.split()[2].replace(',', '')) for title in titles]
  for name in (row[0] for row in record.rows if row[0] in SHOWN):
    cells = [record.cell(name, title) or np.nan for title in titles]
    mean, std = np.transpose([records.mean_and_std(x) for x in cells])
    color, marker = _STYLES[name]
    line = '--' if name.startswith('DDP') else '-'
    axes.plot(rates, mean, line, color=color, marker=marker, label=name)
    axes.vlines(rates, mean - std, mean + std, color=color)
  axes.set(xscale='log', yscale='log')
  axes.set(xlabel='link speed (Mbit/s)', ylabel='seconds')
  axes.set_xticks(rates, [f'{x:,}' for x in rates])
  axes.yaxis.get_major_locator().set_params(subs=(1, 3))  # pyright: ignore[reportCallIssue]
  axes.yaxis.set_major_formatter('{x:g}')
  axes.minorticks_off()
  axes.grid(color='#e5e5e5')
  axes.set_axisbelow(True)
  axes.spines[['top', 'right']].set_visible(False)


def stragglers(record: records.Record) -> Figure:
  """Draws each system's measured seconds per 1,000 examples, and their prediction."""
  names = sorted(
    (row[0] for row in record.rows), key=lambda x: record.cell(x, 'Measured')
  )
  measured = [1000 / record.cell(x, 'Measured') for x in names]
  simulated = [1000 / record.cell(x, 'Simulated') for x in names]
  image = Figure(figsize=(7, 4.6), layout='constrained', dpi=110)
  axes = image.subplots()
  axes.barh(names, measured, color='#56B4E9', label='measured on Ray')
  axes.plot(simulated, names, 'k|', markersize=12, label='simulated')
  axes.set_xlabel('seconds per 1,000 examples, with one worker 5 times slower')
  axes.spines[['top', 'right']].set_visible(False)
  axes.legend(frameon=False)
  return image


def main(argv: Sequence[str] | None = None) -> None:
  """Writes network.png and stragglers.png."""
  parser = argparse.ArgumentParser(description=__doc__)
  static = records.ROOT / 'docs' / '_static'
  parser.add_argument('--folder', type=pathlib.Path, default=static)
  folder = parser.parse_args(argv).folder
  folder.mkdir(parents=True, exist_ok=True)
  tasks = [records.read(f'network_{task}') for task in ('digits', 'text')]
  panels = {record.note.removesuffix('.'): record for record in tasks}
  network(panels).savefig(folder / 'network.png')
  stragglers(records.read('ray_throughput')).savefig(folder / 'stragglers.png')


if __name__ == '__main__':
  main()

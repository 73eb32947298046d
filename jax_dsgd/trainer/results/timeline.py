"""Figures and tables of runs on a cluster: what happened when, and loss against time.

All seconds here are simulated, and labeled so.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import numpy as np
from matplotlib import ticker
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from jax_dsgd import simulation
from jax_dsgd.trainer.config import errors, schema
from jax_dsgd.trainer.results import figures, metrics, papers, report
from jax_dsgd.trainer.tasks import traces

_BUSY = '#56B4E9'
_CANCELED = '#D0D0D0'
_MARK = '#D55E00'
_SECONDS = 'simulated_seconds'
_LABEL = 'simulated seconds'
# The chart in a report ends when the first worker has done so many
_SHOWN_TASKS = 8


def gantt(
  axes: Axes, trace: traces.Trace, *, until: float | None = None
) -> None:
  """Draws who is busy when: one bar per task, from its start to its end; gaps are waiting.

  At a parameter server each push is a dot. In rounds a line joins the workers
  that are averaged, at the time when the last of them is done, and canceled
  work is gray.

  Args:
    axes: where to draw.
    trace: a trace of events or rounds.
    until: the simulated seconds to show; all if None.
  """
  end = until or float(trace.seconds[-1])
  if isinstance(trace, simulation.EventTrace):
    _draw_pushes(axes, trace, end)
  else:
    _draw_rounds(axes, trace, end)
  axes.set(
    xlim=(0, end),
    ylim=(trace.workers - 0.4, -0.6),
    xlabel=_LABEL,
    ylabel='worker',
  )
  axes.yaxis.set_major_locator(ticker.MaxNLocator(integer=True))
  for side in ('top', 'right'):
    axes.spines[side].set_visible(False)


def _draw_pushes(axes: Axes, trace: simulation.EventTrace, end: float) -> None:
  shown = trace.pushes & (trace.started < end)
  worker = trace.worker[shown]
  seconds = trace.seconds[shown]
  _draw_bars(axes, worker, trace.started[shown], seconds, _BUSY)
  inside = seconds <= end
  axes.plot(
    seconds[inside],
    worker[inside],
    'o',
    color=_MARK,
    markersize=3,
    linestyle='none',
  )


def _draw_rounds(axes: Axes, trace: simulation.RoundTrace, end: float) -> None:
  # [rounds, workers]
  shown = np.isfinite(trace.started) & (np.nan_to_num(trace.started) < end)
  for mask, color in (
    (shown & trace.active, _BUSY),
    (shown & ~trace.active, _CANCELED),
  ):
    _draw_bars(
      axes,
      np.nonzero(mask)[1],
      trace.started[mask],
      trace.finished[mask],
      color,
    )

  # Join the members of each group when the last of them is done.
  for groups, finished in zip(trace.group, trace.finished, strict=True):
    for group in np.unique(groups[groups >= 0]):
      members = np.flatnonzero(groups == group)
      seconds = finished[members].max()
      if seconds <= end:
        x = np.full(members.size, seconds)
        axes.plot(x, members, '.-', color=_MARK, markersize=4, linewidth=1)


def _draw_bars(
  axes: Axes, worker: np.ndarray, start: np.ndarray, end: np.ndarray, color: str
) -> None:
  axes.barh(
    worker,
    end - start,
    left=start,
    height=0.7,
    color=color,
    edgecolor='w',
    linewidth=0.5,
  )


def figure(run: report.Run, trace: traces.Trace) -> Figure:
  """Returns the report of one run: loss against time, and the start of its trace."""
  canvas = Figure(
    figsize=(10, 3.4 + 0.12 * min(trace.workers, 40)),
    layout='constrained',
    dpi=120,
  )
  losses, chart = canvas.subplots(1, 2)
  config = run.config
  along, label = _clock(run)
  place = 'Ray'
  if not schema.is_on_ray(config):
    place = f'the simulated cluster {config["cluster"]["name"]}'
  objects = filter(None, map(config.get, ('algorithm', 'policy')))
  method = ' under '.join(x['name'] for x in objects)
  canvas.suptitle(f'{method}, {config["workers"]} workers on {place}')
  columns = {
    'training loss': run.column('loss', along=along),
    'test loss': run.column('test_loss', along=along),
  }
  report.draw(losses, columns, along=along, label='loss')
  losses.legend(frameon=False)
  if np.isfinite(run.last('members')).all():
    gantt(chart, trace)
    chart.set_ylabel('')
    sites = range(trace.workers)
    chart.set_yticks(sites, [_describe_site(run, site) for site in sites])
  else:
    gantt(chart, trace, until=_seconds_shown(trace))
  for axes in (losses, chart):
    axes.set_xlabel(label)
  return canvas


def _describe_site(run: report.Run, site: int) -> str:
  sent, waited, share = (
    np.nan_to_num(run.last(f'site{site}_{x}')).item()
    for x in ('bytes', 'waiting_seconds', 'share')
  )
  text = f'site {site}: sent {metrics.quantity(sent)}B\nwaited {waited:.3g} s'
  return f'{text}\n{share:.0%} of the work' if share else text


def save_figure(workdir: str) -> None:
  """Writes `report.png` into the workdir of a run on a cluster, from the first process."""
  if jax.process_index() != 0:
    return
  (run,) = report.load([workdir])
  figures.save(
    figure(run, traces.load(workdir)), os.path.join(workdir, 'report.png')
  )


def compare(workdirs: report.Workdirs, output: str) -> None:
  """Draws test loss against time and against bytes, one line per setting.

  Losses far above the first loss of the first run are cut off.

  Args:
    workdirs: runs on one problem and on a cluster.
    output: the file; matplotlib takes the format from its ending.
  """
  runs = _load_timed(workdirs)
  clock, label = _clock(runs[0])
  canvas = Figure(figsize=(12, 4.8), layout='constrained', dpi=100)
  by_seconds, by_bytes = canvas.subplots(1, 2, sharey=True)
  for axes, along in (
    (by_seconds, clock),
    (by_bytes, report.bytes_of(runs)),
  ):
    columns = {run.name: run.column('test_loss', along=along) for run in runs}
    report.draw(axes, columns, along=along, label='test loss')
    axes.label_outer()
  _, losses = runs[0].column('test_loss')
  by_seconds.set(
    xlabel=label,
    xlim=(0, _common_end(runs)),
    ylim=(None, 1.5 * losses[:, 0].mean()),
  )
  config = runs[0].config
  title = f'{config["dataset"]["name"]}: {config["workers"]} workers, {label}'
  report.add_legend(canvas, by_seconds, runs, title=title)
  figures.save(figures.for_paper(canvas, output), output)


def rows_of(workdirs: report.Workdirs) -> list[dict[str, str]]:
  """Returns a table's cells, one row per setting, at the last second that all runs have.

  With several seeds it shows the mean ± the standard deviation: rows whose
  difference is smaller cannot be ranked. `useful` is the share of all workers'
  time in which they did work that was used. The last column shows when each run
  first reached the final test loss that the first run has with the same seed;
  it is empty if a seed never did.

  Args:
    workdirs: runs on one problem and on a cluster.
  """
  runs = _load_timed(workdirs)
  own = report.own_metrics(runs)
  clock, _ = _clock(runs[0])
  # Runs are compared within the time that all of them have.
  end = _common_end(runs)
  evaluations = [
    {seed: _evaluations(lines, clock, end) for seed, lines in run.seeds.items()}
    for run in runs
  ]
  targets = {
    seed: lines[-1]['test_loss'] for seed, lines in evaluations[0].items()
  }

  counter = report.bytes_of(runs)
  rows = []
  for run, seeds in zip(runs, evaluations, strict=True):
    last = {
      name: np.array([lines[-1].get(name) for lines in seeds.values()], float)
      for name in (
        'test_loss',
        'accuracy',
        counter,
        'step',
        'useful_time',
        clock,
        *own,
      )
    }
    useful = last['useful_time']
    rows.append(
      {
        'run': run.name,
        'test loss': report.spread(
          'test_loss', last['test_loss'], run.diverged
        ),
        'accuracy': report.spread('accuracy', last['accuracy'])
        if run.measure == 'accuracy'
        else '-',
        report.MEGABYTES[counter]: report.megabytes(last[counter]),
        'steps': f'{last["step"].mean():.0f}',
        'sim. s' if clock == _SECONDS else 's': f'{last[clock].mean():.1f}',
        'useful': papers.cell(f'{100 * useful.mean():.0f} %', useful)
        if clock == _SECONDS
        else '-',
        f'to {runs[0].name}': _time_to(targets, seeds, clock),
        'seeds': str(len(seeds)),
        **{x: report.spread(x, last[x]) for x in own},
      }
    )
  return rows


def _time_to(
  targets: Mapping[int, float], seeds: Mapping[int, Any], clock: str
) -> str:
  """Returns when the seeds of a run reached their target loss; '-' if one never did."""
  reached = [
    next((x[clock] for x in lines if x['test_loss'] <= targets[seed]), None)
    for seed, lines in seeds.items()
    if seed in targets
  ]
  if not reached or None in reached:
    return '-'
  return report.spread('', np.array(reached))


def _evaluations(
  lines: Sequence[Mapping[str, Any]], clock: str, end: float
) -> list[Mapping[str, Any]]:
  """Returns the evaluations up to a second whose loss is finite."""
  return [
    x for x in lines if x.get('test_loss') is not None and x[clock] <= end
  ]


def _seconds_shown(trace: traces.Trace) -> float:
  """Returns the seconds after which the first worker has done some tasks."""
  if isinstance(trace, simulation.EventTrace):
    ends = [
      trace.seconds[trace.pushes & (trace.worker == w)]
      for w in range(trace.workers)
    ]
  else:
    ends = [column[np.isfinite(column)] for column in trace.finished.T]
  return min(
    (float(x[_SHOWN_TASKS - 1]) for x in ends if len(x) >= _SHOWN_TASKS),
    default=trace.seconds[-1],
  )


def _load_timed(workdirs: report.Workdirs) -> list[report.Run]:
  runs = report.load(workdirs)
  for run in runs:
    if np.isnan(run.last(_clock(runs[0])[0])).any():
      raise errors.ConfigError(
        f'{run.name} must be a run on a cluster, got one without'
      )
  return runs


def _common_end(runs: Sequence[report.Run]) -> float:
  """Returns the seconds that all runs have.

  A thousandth is added, since the last events of the runs are not at exactly
  the same time.
  """
  return 1.001 * min(run.last(_clock(runs[0])[0]).min() for run in runs)


def _clock(run: report.Run) -> tuple[str, str]:
  """Returns the metric that holds a run's time, and its label."""
  if schema.is_on_ray(run.config):
    return 'training_seconds', 'measured seconds'
  return _SECONDS, _LABEL

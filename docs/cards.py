"""A card for each algorithm: what it sends and keeps, who uses it, and how it converges.

All of it is measured, or read from the code. The examples of the algorithms are
those of the law tests, which also check what the cards show.
"""

from __future__ import annotations

import functools
import io
import pathlib
from collections.abc import Iterator
from typing import NamedTuple

import docstrings
import jax
import jax.numpy as jnp
import numpy as np
import optax
from matplotlib.figure import Figure

from jax_dsgd import algorithms, compressors, plots, simulation, topologies
from jax_dsgd.trainer import sweeps
from tests import conftest  # noqa: F401, the devices and the cache of the tests
from tests.laws import algorithms_test as laws
from tests.laws import outcomes, runtimes_test

ROOT = pathlib.Path(__file__).parent.parent
# What is sent and kept is measured on a layer of this size.
MODEL = {'kernel': jnp.zeros((128, 128)), 'bias': jnp.zeros(128)}
# For a method that gives each worker whole matrices
STACK = {'kernel': jnp.zeros((laws.W, 128, 128))}
# The examples of the tests send a quarter of 12 entries; here it is a hundredth.
ON_A_LAYER = {'fraction': 0.01, 'warmup': (), 'warmup_steps': 0}

_DENSE = 2 * 4 * (laws.W - 1) / laws.W
# Introduces the tables.
COLUMNS = f"""
"On a link" is the bytes per parameter and step on the busiest worker's link, with
{laws.W} workers. A ring all-reduce of float32 gradients puts {_DENSE:g} there. Signs and
top-k entries are all-gathered, so their link bytes grow with the number of workers;
see :doc:`/catalog`. "Keeps" is the bytes of state per parameter, in addition to the
model. If an algorithm wraps an optimizer, this includes the 8 bytes of AdamW.
Both are counted on a layer of 128 x 128, or {laws.W} for ``distributed_muon``. Sparse methods
send 1 % of the entries, and rounds have at most 4 steps.
The card of a method has the arguments.
"""


class Card(NamedTuple):
  """What is measured of an algorithm.

  Attributes:
    summary: the first line of its docstring.
    sent: bytes per parameter and step on the busiest worker's link.
    kept: bytes per parameter that a worker keeps in addition to the model,
      including the state of the inner optimizer.
    arguments: the arguments of the example that matter for both.
  """

  summary: str
  sent: float
  kept: float
  arguments: dict[str, str]


def stored(name: str) -> Card:
  """Returns the card of an earlier build of the same sources, or else measures it."""
  return outcomes.load_or_run(f'card_{name}', lambda: measure(name))


def measure(name: str) -> Card:
  """Runs an example of an algorithm for twelve steps."""
  make = laws.ROWS[name].make
  given = getattr(make, 'keywords', {})
  arguments = {key: ON_A_LAYER.get(key, value) for key, value in given.items()}
  for key, value in arguments.items():
    if value is laws.TOP_QUARTER:
      arguments[key] = compressors.top_k(0.01)
  if name == 'prague_sgd':  # its example chooses groups, as the trace does here
    make = algorithms.prague_sgd
  if name == 'demo':  # its example has tiny tiles
    make = algorithms.demo
    del arguments['basis']
  model = MODEL
  if name == 'distributed_muon':
    model = STACK
    arguments['hidden'] = [('kernel', (-2, -1))]
  inner = {}
  if name in runtimes_test.AROUND_ADAMW:  # its example has SGD, without a state
    tx = runtimes_test.around_adamw(name, **arguments)
    inner = {'inner': 'adamw'}
  else:
    tx = make(0.05, axis_name=laws.AXIS, **arguments)

  state = jax.eval_shape(
    laws.WORKERS.spmd(tx.init), laws.WORKERS.replicate(model)
  )
  in_rounds = optax.tree.get_all_with_path(state, 'anchor')
  period = arguments['period'] if in_rounds else 1
  nbytes = simulation.message_bytes(
    tx,
    model,
    laws.WORKERS,
    rounds=12 // period,
    local_steps=period,
    on_link=True,
  )
  parameters = sum(x.size for x in jax.tree.leaves(model))
  kept = sum(x.size * x.dtype.itemsize for x in jax.tree.leaves(state))
  shown = int | float | tuple | compressors.Compressor | topologies.Topology
  return Card(
    summary=getattr(algorithms, name).__doc__.splitlines()[0],
    sent=nbytes / period / parameters,
    kept=kept / laws.W / parameters,
    arguments=inner
    | {
      key: str(getattr(value, 'name', value))
      for key, value in arguments.items()
      if isinstance(value, shown) and not hasattr(value, 'update')
    },
  )


def config_files() -> list[pathlib.Path]:
  """Returns the files of configs/ that compare methods."""
  files = sorted((ROOT / 'configs').glob('*.py'))
  return [file for file in files if 'def sweep(' in file.read_text()]


@functools.cache
def configs() -> dict[str, list[str]]:
  """Returns for each algorithm the runs of configs/ that use it."""
  found: dict[str, list[str]] = {}
  for file in config_files():
    for run in sweeps.settings(str(file)):
      variant = f'{file.stem}:{run.variant}'
      runs = found.setdefault(run.config.to_dict()['algorithm']['name'], [])
      if variant not in runs:
        runs.append(variant)
  return found


def figure(name: str) -> str:
  """Returns how an algorithm converges in the law tests, as an SVG image."""
  row = laws.ROWS[name]
  rate = row.rate
  if not row.constant:
    rate = optax.linear_schedule(row.rate, 0.0, row.steps)
  tx = row.make(rate, axis_name=laws.AXIS)
  models = outcomes.load_or_run(
    f'trajectory_{name}', lambda: laws.trajectory(tx, row.steps, row.spread)[0]
  )
  weights = getattr(row.make, 'keywords', {}).get('examples')
  best = laws.optimum(*laws.problem(row.spread), weights)

  steps = np.unique(np.linspace(0, row.steps - 1, 60).astype(int))
  models = models[steps]  # [steps, workers, parameters]
  size = np.linalg.norm(best)
  average = np.linalg.norm(models.mean(1) - best, axis=1) / size
  results = {'average': (steps + 1, average)}
  if row.apart:
    worst = np.linalg.norm(models - best, axis=2).max(1) / size
    results['worst worker'] = (steps + 1, worst)
  image = Figure(figsize=(3.6, 1.9), layout='constrained')
  axes = image.add_subplot()
  plots.curves(axes, results, measure='distance', labels=bool(row.apart))
  text = io.StringIO()
  image.savefig(text, format='svg', transparent=True, metadata={'Date': None})
  return text.getvalue()


def insert(app, what, name, value, options, lines: list[str]) -> None:
  """Puts its card below the summary of an algorithm."""
  del app, what, value, options
  module, _, algorithm = name.rpartition('.')
  if module == algorithms.__name__:
    lines[1:1] = ['', *card(algorithm)]


def card(name: str) -> Iterator[str]:
  """Yields the lines of the card of an algorithm."""
  yield from ('.. container:: card', '', f'   .. image:: {name}.svg')
  yield from (f'      :alt: convergence of {name}', '')

  # What it sends and keeps, with the arguments of the example.
  measured = stored(name)
  arguments = measured.arguments.items()
  example = ', '.join(f'``{key}={value}``' for key, value in arguments)
  sends = f'{measured.sent:.3g} B per parameter and step on a link, with {laws.W} workers'
  yield f'   :Sends: {sends}{" and " if example else ""}{example}'
  yield f'   :Keeps: {round(measured.kept, 1):g} B per parameter, in addition to the model'

  # Where it comes from, and where it is used.
  text = ' '.join(getattr(algorithms, name).__doc__.split())
  papers = dict.fromkeys(docstrings.ARXIV.findall(text))
  if papers:
    links = ', '.join(f'arXiv {paper}' for paper in papers)
    yield f'   :Papers: {docstrings.prose(links)}'
  if name in configs():
    links = (
      f':doc:`{run} </experiments/{run.split(":")[0]}>`'
      for run in configs()[name]
    )
    yield f'   :Runs: {", ".join(links)}'
  yield ''


def table(names: list[str]) -> Iterator[str]:
  """Yields the lines of a table with a row for each algorithm."""
  yield from (
    '.. list-table::',
    '   :header-rows: 1',
    '   :widths: 24 52 14 10',
    '',
  )
  yield from ('   * - Algorithm', '     -', '     - On a link', '     - Keeps')
  for name in names:
    measured = stored(name)
    yield f'   * - :py:obj:`~algorithms.{name}`'
    yield f'     - {docstrings.prose(measured.summary)}'
    yield f'     - {measured.sent:.2g}'
    yield f'     - {round(measured.kept, 1):g}'
  yield ''

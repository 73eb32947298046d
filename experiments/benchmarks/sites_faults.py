"""The twenty faults of the benchmark `sites`, and the script that injects them."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import json
import os
import pathlib
import re
import signal
import threading
from collections.abc import Callable, Sequence
from typing import Any

from experiments.benchmarks import sites_nat, sites_speeds
from experiments.benchmarks.sites_cluster import Cluster, Command
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora, windows

# The last machine is started by the first of them.
FAULTS = (
  *('late site', 'kill', 'cut link', 'driver', 'NaN', 'kill', 'outage'),
  *('reader', 'cut link', 'preemption', 'driver', 'hang', 'kill', 'cut link'),
  *('head', 'kill', 'driver', 'preemption', 'cut link', 'kill'),
)
# Each kind once, and first those that the network affects
BEHIND_NAT = (
  *('late site', 'new address', 'head', 'cut link', 'outage', 'preemption'),
  *('driver', 'NaN', 'kill', 'reader', 'hang'),
)
_SECONDS_WITHOUT_LINK = {'cut link': 7, 'outage': 180}


def text(
  *, sequence_length: int, folder: str, seconds: float = 0
) -> datasets.Dataset:
  """Shakespeare, which goes bad in the process whose id names a file in the folder.

  With `seconds`, the sites have unequal speeds, and the slowest sleeps that long per batch.
  """
  if seconds:
    sites_speeds.slow_down(
      lambda site, _: seconds / sites_speeds.SPEEDS[0][site]
    )
  corpus: Any = corpora.text(sequence_length=sequence_length)

  def read(rows):
    mark = pathlib.Path(folder, str(os.getpid()))
    fault = mark.read_text() if mark.exists() else ''
    if fault == 'reader':
      raise OSError(5, 'Input/output error')
    # The embedding of an id beyond the vocabulary is NaN.
    return corpus.inputs[rows] + (fault == 'NaN') * corpus.outputs

  inputs = windows.LazyArray(corpus.inputs.shape, read)
  return dataclasses.replace(corpus, inputs=inputs)


class Faults:
  """Injects a fault whenever each machine's site has done two rounds, and reads the log.

  Attributes:
    result: the numbers of `faults`, `lost_steps`, `catch_ups` and `resumes`, the largest
      `download`, and the `upload` of all resumes.
  """

  def __init__(
    self,
    cluster: Cluster,
    folder: pathlib.Path,
    start: Callable[[], Command],
    faults: Sequence[str] = FAULTS,
  ):
    """Takes the cluster, the folder of `text`, and a function that starts the driver."""
    self.result = dict.fromkeys(
      ('faults', 'lost_steps', 'catch_ups', 'download', 'resumes', 'upload'),
      0.0,
    )
    self._cluster = cluster
    self._folder = folder
    self._start_driver = start
    self._left = list(faults)
    self._victims = itertools.cycle((1, 2))
    self._processes: dict[int, int] = {}
    self._step = self._whole_rounds = self._members = 0
    # Whether the driver has yet to notice the last fault
    self._is_pending = False

  def run(self) -> None:
    """Trains to the last round."""
    sites = len(self._cluster.hosts.names)
    self._cluster.start_and_wait(range(sites - 1))
    self._driver = self._start_driver()
    while line := self._driver.next_line():
      self.read(line.text)
      if line.step and self._left and not self._is_pending:
        machines = sites - (self._left[0] == 'late site')
        is_whole = self._members == sites and len(self._placed()) == machines
        self._whole_rounds += is_whole
        if self._whole_rounds >= 2:
          self._inject(self._left.pop(0))

  def read(self, text: str) -> None:
    """Takes note of a line of the driver."""
    if found := re.search(r'site (\d) is process (\d+)', text):
      self._processes[int(found[1])] = int(found[2])
    if found := re.search(
      r'step (\d+): the members are the sites (\[.*?\])', text
    ):
      self._members = len(json.loads(found[2]))
      self._is_pending = False
      self.result['lost_steps'] += max(self._step - int(found[1]), 0)
    for size in re.findall(r'joined, with (\S+) MB', text):
      self.result['download'] = max(self.result['download'], 1e6 * float(size))
    for size in re.findall(r'uploaded (\S+) MB', text):
      self.result['resumes'] += 1
      self.result['upload'] += 1e6 * float(size)
    if 'the driver has ended' in text:
      self._step = 0  # It may lose the rounds after its last checkpoint.
    self.result['catch_ups'] += 'while the members train on' in text
    if found := re.search(r'step (\d+)/', text):
      self._step = int(found[1])

  def _placed(self) -> dict[int, int]:
    """Returns the process of a site on each host that has one."""
    hosts = self._cluster.hosts
    sites = set(self._processes.values())
    found = {
      i: sites & set(hosts.processes(i)) for i in range(len(hosts.names))
    }
    return {i: min(x) for i, x in found.items() if x}

  def _inject(self, fault: str) -> None:
    hosts = self._cluster.hosts
    victim = (
      len(hosts.names) - 1 if fault == 'late site' else next(self._victims)
    )
    self.result['faults'] += 1
    self._whole_rounds = 0
    # These two pass before the timeout.
    self._is_pending = fault not in ('cut link', 'new address')
    print(f'step {self._step}: {fault}', flush=True)
    if fault in ('kill', 'hang'):
      how = signal.SIGKILL if fault == 'kill' else signal.SIGSTOP
      os.kill(self._placed()[victim], how)
    elif fault in ('NaN', 'reader'):
      (self._folder / str(self._placed()[victim])).write_text(fault)
    elif fault == 'new address':
      assert isinstance(hosts, sites_nat.BehindNat)
      hosts.change_address(victim)
    elif seconds := _SECONDS_WITHOUT_LINK.get(fault):
      hosts.set_link(victim, is_up=False)
      threading.Timer(
        seconds, hosts.set_link, [victim], {'is_up': True}
      ).start()
    elif fault in ('driver', 'head'):
      # The commands `driver` and `node` must bring them back.
      word = 'jax_dsgd.trainer\0train' if fault == 'driver' else 'gcs_server\0'
      for pid in hosts.processes(0):
        with contextlib.suppress(OSError):
          if word in pathlib.Path(f'/proc/{pid}/cmdline').read_text():
            os.kill(pid, signal.SIGKILL)
      self._members = 0
    else:
      hosts.kill(victim)
      self._cluster.start(victim)

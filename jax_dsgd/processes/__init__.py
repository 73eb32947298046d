"""Starts several processes together, watches them, and stops them at the same step.

`jax.distributed` connects the processes of one program. What it leaves open is
what costs users of clusters their time: if a process is missing, started twice
or of another version, JAX waits for minutes and then aborts; if one hangs, all
wait. `start` and `Watch` say which process it is, and end in time. One program
runs everywhere, in a single process too:

    processes.start()
    ...
    with processes.Watch(seconds=300) as watch:
      for step in range(first_step, steps):
        watch.mark(step, 'batch')
        batch = next(batches)
        watch.mark(step, 'train step')
        params, state = train_step(params, state, batch)
        if watch.should_stop():  # after SIGTERM
          checkpoints.save(step + 1, (params, state))
          break

`elastic_steps` goes on when a process dies, for methods with local steps, and
`until_shortest` ends uneven data at the same step.
"""

from jax_dsgd.processes._data import until_shortest
from jax_dsgd.processes._elastic import elastic_steps
from jax_dsgd.processes._start import start
from jax_dsgd.processes._watch import Watch

__all__ = (
  'Watch',
  'elastic_steps',
  'start',
  'until_shortest',
)

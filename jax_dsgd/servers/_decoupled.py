"""Decoupled DiLoCo: learners that never wait for the server that merges their work."""

from __future__ import annotations

import optax

from jax_dsgd import transforms
from jax_dsgd._internal import checks
from jax_dsgd._internal.fragments import Stacked
from jax_dsgd.servers._fragments import FragmentServer
from jax_dsgd.servers._server import ParameterServer


def async_decoupled_diloco(
  inner: optax.GradientTransformation,
  workers: int,
  *,
  axis_name: str = 'workers',
  fragments: int = 24,
  stacked: Stacked = (),
  quorum: int = 1,
  outer_rate: float = 0.7,
  outer_momentum: float = 0.9,
) -> ParameterServer:
  """Merges one fragment of the model after the other, while all learners train on.

      learner k   x_k <- x_k + local steps of inner;   push x_k,f, where f has the next turn
      server      d = radial mean of (x_f - x_k,f) over the learners in time
                  x_f <- x_f - Nesterov(d)
      answer      x_k,f <- x_f, of the last turn, also on learners that were late

  Use it where machines fail often, or differ in speed. A turn is closed when a
  quorum has reported, and the first learner is back with its report for the next
  turn. So the others have as much time as one task takes, and nobody waits. A
  learner with s steps of b examples counts by tokens^2 / steps = s b^2.

  Give slow learners fewer steps per task, so that all tasks take about equally
  long. The reports of a learner that takes more than twice as long as the fastest
  are always late: it gets the merged fragments, but its own work is lost.

  Args:
    inner: the local optimizer. Its state and step count belong to the shard of
      data.
    workers: the number of learners.
    axis_name: the name of the learners' axis.
    fragments: into how many parts of nearly equal size the leaves are divided, at
      most the number of leaves and layers.
    stacked: the leaves of scanned layers, such as 'blocks/*', see
      `transforms.local_steps`. Only these are cut, along their layer axis. Each
      layer has its own length in the radial mean.
    quorum: the reports without which nothing is merged. If fewer learners are up,
      they train on alone.
    outer_rate: the learning rate of the outer SGD.
    outer_momentum: the momentum of the outer SGD.

  Returns:
    A parameter server. Sends one fragment in each direction per task, as long as
    the largest. State: the server keeps a momentum, and one fragment per learner.

  Raises:
    ValueError: an argument outside its range.

  >>> from jax_dsgd import clusters, simulation
  >>> trace = simulation.simulate_events(clusters.uniform(4), simulation.asp(), events=2000)
  >>> def gradient(x, work):  # every learner minimizes |x - (1, 2)|^2 / 2
  ...   return {'a': x['a'] - 1, 'b': x['b'] - 2}
  >>> method = async_decoupled_diloco(optax.sgd(0.1), 4, fragments=2)
  >>> x = {'a': jnp.zeros(()), 'b': jnp.zeros(())}
  >>> done = simulation.replay_events(trace, method, gradient, x)
  >>> print(done.server.params['a'].round(1), done.server.params['b'].round(1))
  1.0 2.0

  Reference: Douillard et al., "Decoupled DiLoCo for Resilient Distributed
    Pre-training", arXiv 2604.21428. There is no public code. There the server
    treats a fragment in every step, and merges it within two steps; here each
    takes one task, of any number of steps. `algorithms.decoupled_diloco` is the
    same method in rounds, for one program.
  """
  workers = checks.integer('async_decoupled_diloco: workers', workers)
  outer = optax.chain(
    transforms.radial_mean(axis_name=axis_name),
    optax.sgd(outer_rate, momentum=outer_momentum, nesterov=True),
  )
  return FragmentServer(
    inner=inner,
    outer=outer,
    axis_name=axis_name,
    workers=workers,
    fragments=checks.integer('async_decoupled_diloco: fragments', fragments),
    stacked=stacked,
    quorum=checks.integer(
      'async_decoupled_diloco: quorum', quorum, at_most=workers
    ),
  )

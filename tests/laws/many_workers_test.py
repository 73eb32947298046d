"""Laws at many workers. Updates are traced for a mesh without devices."""

import inspect
import math
import warnings
from typing import NamedTuple

import jax
import numpy as np
import optax
import pytest
from jax.extend import core
from jax.sharding import AbstractMesh, AxisType, PartitionSpec

from jax_dsgd import algorithms, collectives, memories, topologies, transforms
from jax_dsgd._internal import costs
from tests.laws.algorithms_test import AXIS, ROWS, optimum, problem, trajectory
from tests.laws.transform_examples import TRANSFORMS

SHAPE = (1024, 8192)
RESIDUAL = memories.residual()
KINDS = {
  'psum': 'all-reduce',
  'all_gather': 'all-gather',
  'all_to_all': 'all-to-all',
  'reduce_scatter': 'reduce-scatter',
  'ppermute': 'collective-permute',
}


class Traced(NamedTuple):
  equations: int
  link: float  # bytes over those of a dense all-reduce
  largest: int  # the bytes of one worker's largest array
  warns: bool


def total(jaxpr, count, join=sum):
  """Joins the counts of all equations; of branches, the largest one counts."""
  counts = [0]
  for equation in jaxpr.eqns:
    inner = [
      total(x, count, join) for x in core.jaxprs_in_params(equation.params)
    ]
    counts += [max(inner)] if equation.primitive.name == 'cond' else inner
    counts.append(count(equation))
  return join(counts)


def nbytes(variables):
  arrays = [x.aval for x in variables if hasattr(x.aval, 'dtype')]
  return [x.size * x.dtype.itemsize for x in arrays]


def trace(tx, workers, shape=SHAPE):
  tx = optax.with_extra_args_support(tx)

  def step(x):
    x = {'kernel': collectives.vary(x, AXIS)}
    gradients, grad_fn = transforms.gradients_of(lambda x: x, x)
    tx.update(gradients, tx.init(x), x, grad_fn=grad_fn)

  def on_link(equation):
    kind = KINDS.get(equation.primitive.name.removesuffix('_invariant'))
    return (
      costs.link_bytes(kind, sum(nbytes(equation.invars)), workers)
      if kind
      else 0
    )

  mesh = AbstractMesh((workers,), (AXIS,), (AxisType.Auto,))
  mapped = jax.shard_map(
    step, mesh=mesh, in_specs=PartitionSpec(), out_specs=None
  )
  with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter('always')
    jaxpr = jax.make_jaxpr(mapped)(jax.ShapeDtypeStruct(shape, 'float32')).jaxpr
  dense = costs.link_bytes('all-reduce', 4 * math.prod(shape), workers)
  return Traced(
    equations=total(jaxpr, lambda _: 1),
    link=total(jaxpr, on_link) / dense,
    largest=total(jaxpr, lambda x: max([0, *nbytes(x.outvars)]), max),
    warns=any('more on every link' in str(x.message) for x in caught),
  )


def takes(name, argument):
  return argument in inspect.signature(getattr(algorithms, name)).parameters


def method(name, workers, **options):
  """The example of a method, for another number of workers."""
  sized = {
    'topology': topologies.ring(workers),
    'pairs': topologies.one_peer_hypercube(workers),
    'examples': np.ones(workers),
    'steps': None,
    'average_every': None,
  }
  if name == 'wagma_sgd':
    sized['topology'] = sized['pairs']
  if name == 'exact_diffusion':
    sized['topology'] = topologies.from_matrix(
      (np.eye(workers) + sized['topology'].matrix()) / 2
    )
  if name in ('demo', 'sparse_loco'):
    sized |= {'fraction': 1 / 64, 'basis': None}
  make = ROWS[name].make
  given = {
    key: x for key, x in sized.items() if key in getattr(make, 'keywords', {})
  }
  return make(0.1, axis_name=AXIS, **given | options)


# These compress nothing, and their examples are for 8 emulated workers.
OF_EIGHT = {
  'hierarchical_dsgd',
  'lagg_a',
  'lsgd',
  'lazy_dual_ascent',
  'prague_sgd',
}
# These send several dense trees by definition, at any number of workers.
SEVERAL_TREES = {
  'adds',
  'gradient_tracking',
  'momentum_tracking',
  'scaffold',
  'bvr_l_sgd',
  'mc_psgd',
}
WITH_SERVER = [name for name in ROWS if takes(name, 'server')]


@pytest.mark.sampled
@pytest.mark.pairs
@pytest.mark.parametrize(
  'name', [name for name in ROWS if name not in OF_EIGHT]
)
def test_a_method_has_a_form_that_does_not_grow_and_warns_of_others(name):
  options = {'server': RESIDUAL} if name in WITH_SERVER else {}
  few, many = (trace(method(name, w, **options), w) for w in (16, 256))
  assert many.link <= 1.02 * few.link
  assert many.largest <= 1.02 * few.largest
  assert not many.warns
  assert (many.link > 1.02) == (name in SEVERAL_TREES)
  if options:
    gathered = trace(method(name, 256), 256)
    assert gathered.link > 1 and gathered.warns


def test_other_costly_forms_warn():
  for tx in (
    method('lagg_a', 8),
    method('choco_sgd', 8, topology=topologies.complete(8)),
    method('distributed_muon', 8, hidden='kernel'),
  ):
    traced = trace(tx, 8, (128, 128))
    assert traced.link > 1 and traced.warns


@pytest.mark.sampled
@pytest.mark.parametrize(
  'name', ['ef21_sgd', 'd_qsgd', 'signum', 'sasg', 'demo']
)
def test_a_method_with_a_server_solves_quadratics(name):
  row = ROWS[name]
  rate = (
    row.rate
    if row.constant
    else optax.linear_schedule(row.rate, 0.0, row.steps)
  )
  tx = row.make(rate, axis_name=AXIS, server=RESIDUAL)
  history, _ = trajectory(tx, row.steps, row.spread)
  best = optimum(*problem(row.spread))
  assert np.linalg.norm(history[-1, 0] - best) <= row.error * np.linalg.norm(
    best
  )
  assert np.ptp(history[-1], axis=0).max() == 0


MEANS = {
  name: row.examples[0]
  for name, row in TRANSFORMS.items()
  if row.communicates
  and '._mean.' in getattr(getattr(transforms, name, None), '__module__', '')
} | {'two_phases': lambda w: method('ef_sign_sgd', w, server=RESIDUAL)}


@pytest.mark.sampled
@pytest.mark.parametrize('name', MEANS)
def test_equations_of_a_mean_do_not_grow(name):
  # Padding and an accumulator add a few; unrolled workers would add at least 56.
  few, many = (trace(MEANS[name](w), w) for w in (8, 64))
  assert many.equations <= few.equations + 16


@pytest.mark.sampled
@pytest.mark.filterwarnings('ignore:.* is biased')
def test_equations_do_not_grow_with_any_compressor(family):
  tx = transforms.mean_of_senders(
    family, axis_name=AXIS, memory=memories.none()
  )
  few, many = (trace(tx, w, (512, 512)) for w in (8, 64))
  assert many.equations <= few.equations + 16

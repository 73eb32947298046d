"""States that users stored with Flax or Orbax open whole, without a migration."""

import json
import pathlib
import tarfile

import chex
import jax
import orbax.checkpoint as ocp
import pytest
from flax import serialization

from tests.project.releases import own_states

FOLDER = pathlib.Path(__file__).parent
# Each variant once, and each method with both optimizers and in both programs
RESUMED = [
  'compression-muon-wrapped',
  'compression+non_iid-adamw-vmap',
  'error_feedback-adamw-wrapped',
  'error_feedback+non_iid-muon-vmap',
  'error_feedback+delay-adamw-wrapped',
  'error_feedback+non_iid+delay-adamw-vmap',
  'sign_momentum-adamw-fsdp',
  'sign_momentum+delay-muon-vmap',
  'gossip-adamw-wrapped',
  'gossip+non_iid-muon-vmap',
  'local_steps-muon-vmap',
  'local_steps+non_iid-adamw-wrapped',
  # From e5a10ce7 on
  *(f'{x}-adamw-wrapped' for x in own_states.LATER_VARIANTS),
  *(x for x in own_states.LATER_CASES if '-sgd-' in x),
  # From 4ff12a25 on
  *own_states.FLAT_CASES,
  # From 4be988b2 on
  *own_states.QUANTIZED_CASES,
  *own_states.COMPOSED_CASES,
]
STORED = [(x, y) for x, cases in own_states.OF_RELEASE.items() for y in cases]


def in_each_release(cases):
  return pytest.mark.parametrize(('stored', 'case'), cases, indirect=['stored'])


@pytest.fixture(scope='module')
def stored(request, tmp_path_factory):
  folder = tmp_path_factory.mktemp('own_states')
  with tarfile.open(FOLDER / request.param / 'own_states.tar.xz') as archive:
    archive.extractall(folder, filter='data')
  return folder


@pytest.mark.sampled
@in_each_release(STORED)
def test_the_tree_of_a_state_is_that_of_the_release(stored, case):
  like = jax.eval_shape(own_states.Program(case).init)
  data = (stored / case / 'flax.msgpack').read_bytes()

  # Flax would ignore further keys of a dict, and other shapes.
  chex.assert_trees_all_equal_shapes_and_dtypes(
    serialization.to_state_dict(like), serialization.msgpack_restore(data)
  )
  device = jax.sharding.SingleDeviceSharding(jax.devices()[0])
  like = jax.tree.map(lambda x: x.update(sharding=device), like)
  with ocp.StandardCheckpointer() as checkpointer:
    by_orbax = checkpointer.restore(stored / case / 'orbax', like)
  chex.assert_trees_all_equal(by_orbax, serialization.from_bytes(like, data))


@pytest.mark.sampled
@in_each_release([x for x in STORED if x[1] in RESUMED or x[0] == '31f84971'])
def test_a_state_resumes_as_well_as_it_did(stored, case):
  """The methods promise a loss, not iterates."""
  program = own_states.Program(case)
  data = (stored / case / 'flax.msgpack').read_bytes()
  saved = serialization.from_bytes(jax.eval_shape(program.init), data)
  before, released = json.loads((stored / case / 'losses.json').read_text())
  assert program.loss(saved) == pytest.approx(before, rel=1e-5)
  after = program.loss(program.trainer()(saved, own_states.MORE))
  assert before - after > (before - released) / 2 > 0


@pytest.mark.sampled
@in_each_release([x for x in STORED if x[1].endswith('-flat')])
def test_the_leaves_of_a_flat_state_keep_their_order(stored, case):
  """Many leaves have one shape, so the same run with named leaves is the referee."""

  def read(case):
    like = jax.eval_shape(own_states.Program(case).init)
    data = (stored / case / 'flax.msgpack').read_bytes()
    return jax.tree.leaves(serialization.from_bytes(like, data))

  chex.assert_trees_all_equal(read(case), read(case.replace('flat', 'wrapped')))

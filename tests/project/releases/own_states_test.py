"""States that users stored with Flax or Orbax open whole, through `upgrade_state`."""

import json
import pathlib
import re
import tarfile

import chex
import jax
import numpy as np
import orbax.checkpoint as ocp
import pytest
from flax import serialization

from jax_dsgd import checkpoint
from jax_dsgd.checkpoint import _named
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
ALL_RESUMED = ('31f84971', '849b53c3')  # releases
STORED = [(x, y) for x, cases in own_states.OF_RELEASE.items() for y in cases]


def in_each_release(cases):
  return pytest.mark.parametrize(('stored', 'case'), cases, indirect=['stored'])


@pytest.fixture(scope='module')
def stored(request, tmp_path_factory):
  folder = tmp_path_factory.mktemp('own_states')
  with tarfile.open(FOLDER / request.param / 'own_states.tar.xz') as archive:
    archive.extractall(folder, filter='data')
  return folder


def read(stored, case, program=None):
  like = jax.eval_shape((program or own_states.Program(case)).init)
  data = (stored / case / 'flax.msgpack').read_bytes()
  return checkpoint.upgrade_state(
    serialization.msgpack_restore(data), like=like
  )


def assert_only_zeros_are_added(new, old):
  """Compares leaves by name. A new dual variable holds the earlier state as its `exchange`."""
  if not any(
    '/anchor/' in x for x in new
  ):  # The program's parameters stand for it.
    assert all('method/' in x for x in old if '/anchor/' in x)
    old = {name: x for name, x in old.items() if '/anchor/' not in name}
  for name in [x for x in new.keys() - old.keys() if x.endswith('/scales')]:
    start = name.removesuffix('scales')
    assert not any(
      np.any(x) for k, x in new.items() if re.match(f'{start}(?!exchange)', k)
    )
    new = {
      k.replace(f'{start}exchange/', start, 1): x
      for k, x in new.items()
      if not re.match(f'{start}(?!exchange)', k)
    }
  added = {name: new[name] for name in new.keys() - old.keys()}
  assert all(
    re.search('(square|share|opposite_signs)$|/control/', x) for x in added
  )
  assert not any(map(np.any, added.values()))
  # Since format 6, `state_dtype` covers Muon's two averages.
  for name in filter(re.compile('/(slow|usual)/').search, old):
    old[name] = old[name].astype(new[name].dtype)
  chex.assert_trees_all_equal({x: new[x] for x in old}, old, strict=True)


@pytest.mark.sampled
@in_each_release(STORED)
def test_the_tree_of_a_state_is_that_of_the_release(stored, case):
  like = jax.eval_shape(own_states.Program(case).init)
  state = read(stored, case)
  chex.assert_trees_all_equal_shapes_and_dtypes(state, like)
  with ocp.StandardCheckpointer() as checkpointer:
    by_orbax = checkpointer.restore(stored / case / 'orbax')
  chex.assert_trees_all_equal(
    checkpoint.upgrade_state(by_orbax, like=like), state
  )
  if not case.endswith('-flat'):
    assert_only_zeros_are_added(_named.by_name(state), _named.by_name(by_orbax))


@pytest.mark.sampled
@in_each_release([x for x in STORED if x[1] in RESUMED or x[0] in ALL_RESUMED])
def test_a_state_resumes_as_well_as_it_did(stored, case):
  """The methods promise a loss, not iterates."""
  program = own_states.Program(case)
  saved = read(stored, case, program)
  before, released = json.loads((stored / case / 'losses.json').read_text())
  assert program.loss(saved) == pytest.approx(before, rel=1e-5)
  after = program.loss(program.trainer()(saved, own_states.MORE))
  assert before - after > (before - released) / 2 > 0


@pytest.mark.sampled
@in_each_release([x for x in STORED if x[1].endswith('-flat')])
def test_the_leaves_of_a_flat_state_keep_their_order(stored, case):
  """Many leaves have one shape, so the same run with named leaves is the referee."""
  flat, named = (
    read(stored, x) for x in (case, case.replace('flat', 'wrapped'))
  )
  chex.assert_trees_all_equal(jax.tree.leaves(flat), jax.tree.leaves(named))

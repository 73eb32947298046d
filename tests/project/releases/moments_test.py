"""The guide's conversion gives a state of 0.6.0 the moments of today."""

import tarfile

import chex
import jax
import optax
import pytest
from flax import serialization

from jax_dsgd import checkpoint
from tests.project import pages_test
from tests.project.releases import own_states, own_states_test


@pytest.mark.sampled
@pytest.mark.parametrize('form', ['vmap', 'wrapped'])
@pytest.mark.parametrize('name', ['error_feedback', 'compression', 'gossip'])
def test_converted_moments_are_nearer_to_those_of_a_new_run(name, form):
  page = (pages_test.ROOT / 'docs' / 'upgrading.md').read_text()
  names = {}
  exec(pages_test.BLOCKS.search(page)[1], names)

  case = f'{name}-adamw-{form}'
  program = own_states.Program(case)
  path = own_states_test.FOLDER / '4ff12a25' / 'own_states.tar.xz'
  with tarfile.open(path) as archive:
    (file,) = (x for x in archive if x.name.endswith(f'{case}/flax.msgpack'))
    data = archive.extractfile(file).read()
  like = jax.eval_shape(program.init)
  stored = serialization.msgpack_restore(data)
  stored = checkpoint.upgrade_state(stored, like=like)['opt_state']
  converted = names['with_converted_moments'](stored)
  chex.assert_trees_all_equal_shapes_and_dtypes(converted, stored)

  new = program.trainer()(program.init(), own_states.SAVED)['opt_state']
  sizes = [
    float(optax.tree.sum(optax.tree.get(x, 'nu')))
    for x in (stored, converted, new)
  ]
  assert abs(sizes[1] - sizes[2]) < abs(sizes[0] - sizes[2])
  # The workers of gossip still agreed in most signs, so its stored gain is too small.
  assert name == 'gossip' or sizes[1] == pytest.approx(sizes[2], rel=0.3)

"""Five programs with one global `jit`, in the styles of other projects.

`tests/programs/one_jit` has them without this library. `EDITS` are the lines that a user changes.
"""

import difflib
import functools
import itertools
import pathlib
import tempfile
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from tests.laws.methods_test import METHODS

FOLDER = pathlib.Path(__file__).parents[1] / 'programs' / 'one_jit'
STEPS = 9  # past the end of a round, and a refresh under gossip
RESUMES_AT = 5
# The workers' axis, and for each program what replaces what.
EDITS = {
  'linen_lm': ('data', {
    'optax.adamw(schedule, eps=1e-4)': 'workers.wrap_optimizer(method({}))',
    'nn.logical_to_mesh_sharding(specs, mesh, RULES)': 'workers.shard_rows({})',
    '    train_step,': "    workers.wrap_step(train_step),",
  }),
  'nnx_lm': ('data', {
    "by_example = jax.P('fsdp')": "by_example = jax.P(('data', 'fsdp'))",
    'optax.adamw(0.003, eps=1e-4)': 'workers.wrap_optimizer(method({}))',
    'nnx.jit(train_step': "nnx.jit(workers.wrap_step(train_step)",
  }),
  'fsdp_gpt': ('replica', {
    'optax.chain(optax.clip_by_global_norm(10), optax.adamw(3e-3, eps=1e-4))':
      'workers.wrap_optimizer(method({}), specs=shardings)',
    'pin(train_step':
      "pin(workers.wrap_step(train_step, batch='tokens', batch_axis=1)",
  }),
  'equinox_mlp': ('batch', {
    'optax.adam(0.003, eps=1e-4)': 'workers.wrap_optimizer(method({}))',
    'tx.update(grads, opt_state': '{}, model',
    'filter_jit(train_step': "filter_jit(workers.wrap_step(train_step, batch=('x', 'y'))",
  }),
  'linen_vision': ('data', {
    'optax.adamw(optax.cosine_decay_schedule(0.003, 20), eps=1e-4)':
      'workers.wrap_optimizer(method({}))',
    'shardings = replicated': 'shardings = workers.shard_rows(replicated, jax.eval_shape(init, 0))',
    '    update_fn,': "    workers.wrap_step(update_fn),",
  }),
}  # fmt: skip
every_program = pytest.mark.parametrize('name', EDITS)


def each_method_in_one_program(shift):
  methods = [*METHODS][shift:] + [*METHODS][:shift]
  return pytest.mark.parametrize(
    ('name', 'method'), list(zip(itertools.cycle(EDITS), methods))
  )


class Run(NamedTuple):
  params: Any
  metrics: Any
  lowered: Any


def source(name, workers=None):
  """Returns a program; with an expression for the workers, the edited one."""
  text = (FOLDER / f'{name}.py').read_text()
  if workers is None:
    return text
  for old, new in EDITS[name][1].items():
    assert text.count(old) == 1, old
    text = text.replace(old, new.format(old))
  mesh = next(x for x in text.splitlines() if x.startswith('  mesh = '))
  text = text.replace(mesh, f'{mesh}\n  workers = {workers}')
  return text.replace(
    'import optax\n', 'import optax\nimport jax_dsgd as dsgd\n'
  )


def run(name, method, *, inside, dropout, emulated=False, stops=(STEPS,)):
  axis = EDITS[name][0]
  workers = f'dsgd.runtime.on_mesh(mesh, {axis!r})'
  if emulated:
    workers = f'dsgd.runtime.emulate(4, axis_name={axis!r})'
  names = {'method': method and functools.partial(method, axis_name=axis)}
  names['__name__'] = __name__
  exec(source(name, method and workers), names)
  with tempfile.TemporaryDirectory() as workdir:
    for steps in stops:
      params, metrics, lowered = names['main'](workdir, steps, inside, dropout)
  return Run(*jax.device_get((jax.tree.leaves(params), metrics)), lowered)


def assert_close(actual, expected, tolerance):
  assert jax.tree.structure(actual.metrics) == jax.tree.structure(
    expected.metrics
  )
  for x, y in zip(
    jax.tree.leaves(actual[:2]), jax.tree.leaves(expected[:2]), strict=True
  ):
    np.testing.assert_allclose(x, y, rtol=tolerance, atol=tolerance)


@every_program
def test_a_program_changes_in_at_most_five_lines(name):
  before, after = source(name).splitlines(), source(name, 'W').splitlines()
  assert sum(x.startswith('+') for x in difflib.ndiff(before, after)) <= 5


@pytest.mark.slow
@every_program
def test_with_a_plain_mean_a_program_computes_what_it_did(name):
  def all_reduce(optimizer, axis_name):
    return optax.chain(dsgd.transforms.mean_over(axis_name), optimizer)

  options = {'inside': 2, 'dropout': 0.0}
  assert_close(
    run(name, all_reduce, **options), run(name, None, **options), 1e-4
  )


@pytest.mark.slow
@each_method_in_one_program(shift=0)
def test_a_program_on_a_mesh_computes_what_emulated_workers_do(name, method):
  options = {'inside': 1, 'dropout': 0.1, 'stops': (3,)}
  if method == 'local_steps':
    options['stops'] = (STEPS,)
  on_mesh = run(name, METHODS[method], **options)
  emulated = run(name, METHODS[method], emulated=True, **options)
  # Rounding may flip the sign of a few entries, each of which is then off by a step.
  x, y = (
    np.concatenate([*map(np.ravel, r.params)]) for r in (on_mesh, emulated)
  )
  assert np.mean(np.abs(x - y) > 1e-5) < 0.01
  assert_close(on_mesh._replace(params=()), emulated._replace(params=()), 1e-3)


@pytest.mark.slow
@each_method_in_one_program(shift=2)
def test_a_sharded_program_sends_what_the_ledger_counts_and_resumes(
  name, method
):
  options = {'inside': 2, 'dropout': 0.1}
  whole = run(name, METHODS[method], **options)
  audit = dsgd.runtime.Audit.of(whole.lowered, EDITS[name][0])
  period = {'local_steps': 8, 'gossip': 100}.get(method, 1)
  sent, counted = (
    x.step + x.round / period for x in (audit.between, audit.ledger)
  )
  fewer = 6 if method == 'quantized_all_reduce' else 8
  assert counted <= sent < 1.2 * counted < audit.dense / fewer
  assert not audit.findings

  resumed = run(name, METHODS[method], stops=(RESUMES_AT, STEPS), **options)
  assert_close(resumed, whole, 1e-6)

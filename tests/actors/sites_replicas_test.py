"""A site with a wrong model is repaired, and healthy sites are left alone."""

import dataclasses
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import actors, algorithms, checkpoint
from jax_dsgd.actors._sites import rows, summaries
from tests.actors.sites_state_test import METHODS, distinct_job
from tests.actors.sites_test import AXIS, job_of, loss, read, sites_of, train

SGD = algorithms.allreduce_sgd(0.1, **AXIS)


def flipped(x):
  x[3, 7] *= 2.0**16  # One bit of the exponent
  return x


def noisy(x):
  return x + np.random.default_rng(0).normal(0, 0.1, x.shape).astype(x.dtype)


def corrupt(sites, index, fault=flipped, leaf='params/a'):
  site = sites._roster._sites[index][0]
  site._row = site._port.arrived(site._row)
  site._fill(lambda k, x: fault(np.array(x)) if k.endswith(leaf) else None)


def largest(params):
  return np.abs(params['a']).max()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize('name', METHODS)
def test_an_evaluation_repairs_the_site_that_differs(name, caplog):
  faults = [(0, flipped), (2, noisy), (0, lambda x: 1.1 * x), (2, np.negative)]
  job = dataclasses.replace(distinct_job(name), read=read)  # non-IID
  has_anchor = name in ('delayed', 'muloco', 'streaming', 'local_steps')
  with sites_of(job) as sites:
    sites.start()
    for i, (index, fault) in enumerate(faults):
      sites.advance(10 + 16 * i)  # inside a round
      distance = sites.evaluate()['replica_distance']
      assert (distance > 1e-5) == (name == 'gossip')
      assert sites.members == (0, 1, 2)
      corrupt(sites, index, fault, 'anchor/a' if has_anchor else 'params/a')
      assert sites.evaluate()['replica_distance'] > 0.01
  named = re.findall(r'site (\d) (?:differs|has sud|keeps)', caplog.text)
  assert named == ([] if name == 'gossip' else ['0', '2', '0', '2'])


@pytest.mark.parametrize('whole_state', [False, True])
def test_no_checkpoint_holds_a_faulty_model(whole_state, tmp_path):
  with (
    sites_of(job_of(SGD)) as sites,
    checkpoint.Checkpoints(tmp_path) as saved,
  ):
    sites.start(saved, whole_state=whole_state)
    for step, save in [(2, sites.checkpoint), (6, sites.finish)]:
      sites.advance(step, settle=True)
      corrupt(sites, 0)
      save()
      sites.advance(step + 1)
      assert saved.latest_step() == step
      assert np.abs(saved.readers()['params/a']()).max() < 1
    assert sites.restarts == 2


@pytest.mark.slow
def test_a_joiner_does_not_copy_a_faulty_model():
  job = job_of(algorithms.allreduce_sgd(1e-6, **AXIS), 4)
  with sites_of(job, [(3, 1, 4)]) as sites:
    sites.start()
    sites.advance(3, settle=True)
    corrupt(sites, 0)
    sites.advance(8)
    assert sites.members == (0, 1, 2, 3)
    assert largest(sites.rows()['params']) < 1


@pytest.mark.parametrize('call', ['checkpoint', 'evaluate', 'finish', 'join'])
def test_without_a_majority_the_run_ends_at_its_last_checkpoint(call, tmp_path):
  with (
    sites_of(job_of(SGD), [(2, 1, 6)]) as sites,
    checkpoint.Checkpoints(tmp_path) as saved,
  ):
    sites.start(saved)
    sites.advance(2)
    sites.checkpoint()
    corrupt(sites, 0)
    sites.advance(4)
    with pytest.raises(ValueError, match='majority .* resumes from step 2$'):
      sites.advance(8) if call == 'join' else getattr(sites, call)()
    assert sites.members == (0, 1) and saved.latest_step() == 2


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['local_steps', 'delayed'])
def test_a_fault_in_a_local_model_does_not_reach_the_anchor(name, caplog):
  with sites_of(distinct_job(name)) as sites:
    sites.start()
    for index, step, stop in [(0, 10, 12), (2, 25, 26)]:
      sites.advance(step, settle=True)
      corrupt(sites, index)
      sites.advance(stop)
      assert largest(sites.finish()['params']) < 5
  assert re.findall(r'site (\d) has suddenly', caplog.text) == ['0', '2']


@pytest.mark.slow
@pytest.mark.parametrize('dtype', [jnp.float32, jnp.bfloat16])
@pytest.mark.parametrize('method', [dsgd.compression, dsgd.local_steps])
def test_rounding_shards_and_skewed_data_are_no_faults(method, dtype, caplog):
  rng = np.random.default_rng(0)

  def rounded(x):
    error = float(jnp.finfo(x.dtype).eps) * rng.integers(-1, 2, x.shape)
    return (x * (1 + error)).astype(x.dtype)

  job = job_of(
    method(optax.sgd(0.02), **AXIS),
    params=optax.tree.cast(job_of(SGD).params, dtype),
    read=lambda site, *args: read(site, *args) * (1, 1, 10)[site],
  )
  with sites_of(job, shards=[1, 2, 1]) as sites:
    sites.start()
    for step in range(3, 60, 3):
      sites.advance(step, settle=True)
      corrupt(sites, 0, rounded, '/a')
      assert sites.evaluate()['replica_distance'] > 0
  assert not caplog.text


def test_a_summary_measures_the_whole_leaf_on_any_mesh():
  def summary(x, devices=1):
    mesh = rows.mesh_of(jax.devices()[:devices])
    row = rows.placed({'params': x, 'state': ()}, mesh)
    return [summaries.of_row(row, mesh)['params']]

  x = np.random.default_rng(1).normal(size=(1024, 1024)).astype('f4')
  x[0, 0] = -np.inf
  wrong = x.copy()
  wrong[5, 9] = 10  # 1 % of the norm
  others = np.array([summary(x, 2), summary(noisy(x)), summary(wrong)])
  own = np.array(summary(x))
  sharded, noise, entry = summaries.differences(others, own, own)
  assert sharded < 1e-5 and 0.07 < noise < 0.13 and entry > 0.2


def test_a_site_with_garbage_gradients_is_named_once(caplog):
  def value_and_grad(params, batch, mask, work):
    value, gradients = jax.value_and_grad(loss)(params, batch, None)
    noise = optax.tree.random_like(jax.random.key(work.count), gradients)
    garbage = optax.tree.scale(30, noise)
    return value, optax.tree.where(work.worker == 1, garbage, gradients)

  method = algorithms.allreduce_sgd(1e-3, **AXIS)
  job = job_of(method, loss=None, value_and_grad=value_and_grad)
  train(job, 45, records=actors.Records(log_every=45))
  assert re.findall(r'site (\d) keeps computing', caplog.text) == ['1']


@pytest.mark.slow
def test_quantized_sites_keep_equal_bits_on_shards_and_after_a_join():
  """Each site decodes the mean in the units of its own second moment."""
  job = dataclasses.replace(distinct_job('quantized_all_reduce'), read=read)
  with sites_of(job, [(1, 5, 9)], shards=[2, 2, 2]) as sites:
    sites.start()
    sites.advance(16, settle=True)
    assert sites.members == (0, 1, 2)
    found = sites.rows()
  for x in jax.tree.leaves((found['params'], found['state'].inner)):
    np.testing.assert_array_equal(x[1:], x[:-1])
  assert found['state'].inner[0].nu['a'].all()

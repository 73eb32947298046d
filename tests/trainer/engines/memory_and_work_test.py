"""What a run holds on its devices, and how many gradients it takes."""

import dataclasses
import functools
import gc

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from flax import traverse_util

from jax_dsgd import (
  actors,
  algorithms,
  checkpoint,
  compressors,
  trainer,
  transforms,
)
from jax_dsgd._internal import leaves
from jax_dsgd.actors._sites.learner import OfJob
from jax_dsgd.trainer import models
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.engines import learner, spmd
from jax_dsgd.trainer.tasks import initial
from tests.trainer import tiny
from tests.trainer.models.language import recorded

TOP_K = {
  'name': 'saef_sgd',
  'learning_rate': 0.5,
  'compressor': {'name': 'block_top_k', 'fraction': 0.1},
}
WIDE = {'name': 'tests.trainer.tiny:model', 'width': 64}


@pytest.mark.slow
@pytest.mark.parametrize(
  'fields', [{}, {'runtime': 'mesh', 'shards': 2, 'per_shard': True}]
)
def test_step_ahead_takes_one_gradient(fields):
  def of(algorithm):
    config = tiny.config(
      algorithm=algorithm, clip_norm=1.0, skip_nonfinite=True, **fields
    )
    program = spmd.trace(build.experiment(config)).lower().compile()
    return program.as_text().count(' dot(')

  assert 0 < of(TOP_K) == of({'name': 'data_parallel', 'inner': tiny.ADAMW})


@pytest.mark.slow
@pytest.mark.parametrize(
  'fields', [{}, {'runtime': 'mesh', 'shards': 2, 'per_shard': True}]
)
def test_that_gradient_is_the_one_that_step_ahead_would_take(fields):
  config = tiny.config(
    algorithm=TOP_K, model=WIDE, workers=2, clip_norm=0.1, **fields
  )
  experiment = build.experiment(config)

  def train(experiment):
    program = spmd.program(experiment, capacity=4)
    return program.advance(program.init(), program.feed(0), 4)[0]['params']

  found = train(experiment)
  for name, x in train(experiment._replace(gradient_point=None)).items():
    np.testing.assert_allclose(found[name], x, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize('kind', ['config', 'job'])
def test_a_site_takes_one_gradient(kind, monkeypatch):
  job = actors.Job(
    method=algorithms.saef_sgd(
      0.1, compressors.top_k(0.1), axis_name='workers'
    ),
    params=jnp.ones(4096),
    loss=lambda x, batch, key=None: x @ x,
    read=lambda shard, step, examples: np.zeros(1),
    workers=2,
    batch_size=1,
  )
  make = functools.partial(OfJob, job)
  if kind == 'config':
    config = tiny.config(algorithm=TOP_K, workers=2, runtime='ray')
    make = functools.partial(learner.of_config, config.to_dict())
  calls = []
  call = transforms._base.grad_fn.GradFn.__call__
  monkeypatch.setattr(
    transforms._base.grad_fn.GradFn,
    '__call__',
    lambda *x: calls.append(x) or call(*x),
  )
  with actors.Sites(make, actors.Emulated()) as sites:
    sites.start()
    sites.advance(2)
  assert not calls


@pytest.mark.slow
@pytest.mark.parametrize(('workers', 'states'), [(4, 1), (2, 3)])
def test_a_resume_holds_what_aot_counts(workers, states, tmp_path, monkeypatch):
  def held():
    gc.collect()
    # Looking at a shard makes it a live array too, so each buffer counts once.
    by_buffer = {
      shard.data.unsafe_buffer_pointer(): shard.data.nbytes
      for x in jax.live_arrays()
      if x.size >= 64 * tiny.VOCABULARY
      for shard in x.addressable_shards
      if shard.device == jax.devices()[0]
    }
    return sum(by_buffer.values())

  into = checkpoint._named.into
  peaks = []

  def watched(*args):
    peaks.append(held())
    return into(*args)

  fields = {'model': WIDE, 'runtime': 'mesh', 'shards': 2}
  trainer.run(tiny.config(workers=4, steps=1, **fields), tmp_path)
  before = held()
  monkeypatch.setattr(checkpoint._named, 'into', watched)
  trainer.run(tiny.config(workers=workers, steps=2, **fields), tmp_path)
  # Two matrices with their moments, in two shards. A resize adds its result.
  state = 2 * 3 * 4 * 64 * tiny.VOCABULARY / 2
  assert max(peaks) - before == (states - (workers != 4)) * state


def with_lora(source, **fields):
  model = {'name': 'pretrained', 'source': str(source), 'lora_rank': 2}
  data = {'name': f'{__name__}:tokens'}
  return tiny.config(model=model | {'lora_tokens': [1]}, dataset=data, **fields)


def tokens():
  rng = np.random.default_rng(0)
  inputs, targets = rng.integers(0, recorded.DATA.outputs, (2, 48, 6), np.int32)
  return dataclasses.replace(
    tiny.data(),
    inputs=inputs,
    targets=targets,
    test_inputs=inputs,
    test_targets=targets,
    outputs=recorded.DATA.outputs,
  )


def source_in_bfloat16(folder, name, exact=True):
  tensors = recorded.tensors(name)
  if not exact:
    tensors = {k: x * np.float32(1.001) for k, x in tensors.items()}
  return recorded.save(folder, name, tensors, torch_dtype='bfloat16')


@pytest.mark.parametrize('exact', [True, False])
def test_frozen_matrices_are_bfloat16_unless_that_rounds_them(exact, tmp_path):
  source = source_in_bfloat16(tmp_path, 'llama', exact)
  experiment = build.experiment(with_lora(source))
  for name, x in leaves.by_name(experiment.frozen()).items():
    is_narrow = exact and not name.endswith('scale')
    assert x.dtype == ('bfloat16' if is_narrow else 'float32')
    np.testing.assert_array_equal(
      x.astype('float32'), experiment.task.weights()[name]()
    )


@pytest.mark.slow
@pytest.mark.parametrize('name', ['gpt2', 'llama'])
def test_frozen_bfloat16_changes_no_result(name, tmp_path):
  results = []
  for dtype in ('bfloat16', 'float32'):
    (folder := tmp_path / dtype).mkdir()
    source = recorded.save(folder, name, torch_dtype=dtype)
    for steps in (2, 3):
      trainer.run(with_lora(source, steps=steps), folder / 'run')
    params = trainer.load_params(str(folder / 'run'))
    results.append(traverse_util.flatten_dict(params, sep='/'))
  for leaf, x in results[0].items():
    assert x.dtype == np.float32
    np.testing.assert_allclose(x, results[1][leaf], atol=1e-6)


def test_the_backward_pass_keeps_no_wide_copy_of_a_frozen_kernel():
  model = models.llama(recorded.DATA, width=16, lora_rank=2)
  shapes = jax.eval_shape(model.init, jax.random.key(0))
  params = initial.narrowed(shapes, ['*/kernel'])

  def residuals(params):
    return jax.vjp(lambda x: model.apply(x, recorded.TOKENS), params)[1]

  kernel = params['blocks']['mlp_in']['kernel']
  kept = jax.tree.leaves(jax.eval_shape(residuals, params))
  assert {x.dtype for x in kept if x.shape == kernel.shape} == {kernel.dtype}

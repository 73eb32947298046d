"""Judges tunix_post_training.py. tests/runtime/tunix_test.py runs it in .venv-tunix.

python tunix_checks.py FOLDER {sft,dpo,grpo} {dense,METHOD}...
"""

import pathlib
import shutil
import sys
import warnings

import jax
import numpy as np
import optax
import tunix_post_training as program
from flax import nnx
from tunix.sft import sharding_utils

import jax_dsgd as dsgd


def flat(tree):
  return np.concatenate(
    [np.ravel(x) for x in jax.device_get(jax.tree.leaves(tree))]
  )


def adapters(model):
  return flat(nnx.state(model, nnx.LoRAParam))


def losses(trainer):
  return trainer.metrics_logger.get_metric_history(
    trainer.metrics_prefix, 'loss', 'train'
  )


def check_dense(make):
  """With an all-reduce and SGD, two updates equal those of the unwrapped trainer."""
  sgd, start = optax.sgd(0.1), adapters(program.lora_model())
  dense, train = make(program.lora_model(), sgd, None, 2)
  train()

  mean = optax.chain(dsgd.transforms.mean_over('data'), sgd)
  trainer, train = make(
    program.lora_model(), program.workers.wrap_optimizer(mean), None, 2
  )
  step = program.distribute(trainer)
  batches, prepare = [], trainer._prepare_inputs

  def record(batch):
    batches.append(prepare(batch))
    return batches[-1]

  trainer._prepare_inputs = record
  train()
  expected = adapters(dense.model)
  error = np.linalg.norm(adapters(trainer.model) - expected) / np.linalg.norm(
    expected - start
  )
  print(f'The updates differ by {error:.2g} of their norm.')
  assert error < 1e-3
  np.testing.assert_allclose(losses(trainer), losses(dense), 1e-4, 1e-6)
  batch = sharding_utils.shard_input(
    batches[-1], trainer.config.data_sharding_axis
  )
  args = trainer.model, trainer.optimizer, batch
  assert not dsgd.verify(step, *args).differences

  # Between two updates, workers exchange only metrics and a sketch of the gradient's norm.
  report = dsgd.audit(nnx.jit(step), *args, axis_name='data')
  assert report.between.step < 1000 and not report.findings


def check_method(make, name, folder):
  """A method trains and sends, and a resume from step 3 gives the same bits at step 4."""

  def trained(first_step):
    options = {'period': 2} if name == 'local_steps' else {}
    method = getattr(dsgd, name)(optax.adamw(1e-2), axis_name='data', **options)
    tx = program.workers.wrap_optimizer(method)
    trainer, train = make(program.lora_model(), tx, str(folder), 4)
    program.distribute(trainer)
    assert trainer.train_steps == first_step
    start = adapters(trainer.model)
    train()
    assert trainer.train_steps == 4
    assert np.linalg.norm(adapters(trainer.model) - start) > 0.01
    return trainer

  whole = trained(0)
  sent = dsgd.ledger.bytes_on_link(whole.optimizer)
  print(f'{name}: losses {losses(whole)}, bytes per device {np.max(sent)}')
  assert np.all(sent > 0)
  (last,) = folder.rglob('4')
  shutil.rmtree(last)
  resumed = trained(3)
  np.testing.assert_array_equal(adapters(resumed.model), adapters(whole.model))
  np.testing.assert_array_equal(
    *(flat(nnx.state(x.optimizer)) for x in (resumed, whole))
  )


if __name__ == '__main__':
  warnings.filterwarnings('error', 'wrap_')
  folder, trainer, *cases = sys.argv[1:]
  with program.mesh:
    for case in cases:
      if case == 'dense':
        check_dense(program.TRAINERS[trainer])
      else:
        check_method(
          program.TRAINERS[trainer], case, pathlib.Path(folder, case)
        )
      print(f'{trainer} {case}: passed', flush=True)

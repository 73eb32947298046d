"""A config with a planned sharding trains as it does on one device."""

import jax
import pytest

from jax_dsgd import runtime, trainer
from jax_dsgd.trainer.assembly import build
from jax_dsgd.trainer.config import errors
from jax_dsgd.trainer.engines import spmd
from jax_dsgd.trainer.tasks import shardings
from tests.trainer import tiny
from tests.trainer.same_runs import assert_same_run

# Slow devices: it pays to split even a small model.
PLANNED = {
  'runtime': 'mesh',
  'shards': 4,
  'sharding': {'name': 'planned', 'flops': 1e9, 'bandwidth': 1e9},
}
SMALL = {'width': 32, 'depth': 2, 'heads': 4}
CASES = {
  'gpt2': {'model': {'name': 'gpt2', 'dropout': 0.1, **SMALL}},
  'llama': {
    'model': {'name': 'llama', 'remat': True, **SMALL},
    'accumulation': 2,
    'clip_norm': 0.1,
  },
  'lora': {'model': {'name': 'gpt2', 'lora_rank': 4, **SMALL}},
  'batch_norm': {
    'model': {'name': 'tests.trainer.exporting_test:normalized'},
  },
}


def config(**fields):
  return tiny.config(**{'workers': 2, 'batch_size': 8} | fields)


@pytest.mark.slow
# The plans of tiny models replicate most leaves, so each device all-reduces them.
@pytest.mark.filterwarnings('ignore:the compiled step sends')
@pytest.mark.parametrize('case', CASES)
def test_a_planned_run_equals_an_emulated_one(case, tmp_path):
  planned = config(**CASES[case], **PLANNED)
  experiment = build.experiment(planned)
  assert experiment.specs == experiment.task.plan.specs[0]
  assert any(map(any, jax.tree.leaves(experiment.task.plan.specs)))
  assert not experiment.task.plan.unsplit
  trainer.run(planned, str(tmp_path / 'planned'))
  trainer.run(config(**CASES[case]), str(tmp_path / 'plain'))
  assert_same_run(tmp_path / 'planned', tmp_path / 'plain')


@pytest.mark.slow
def test_a_method_sends_no_payload_twice_under_a_plan():
  method = {'name': 'error_feedback', 'optimizer': tiny.ADAMW}
  model = {'name': 'gpt2', **SMALL, 'width': 128}
  planned = config(algorithm=method, model=model, **PLANNED)
  experiment = build.experiment(planned)
  audit = runtime.Audit.of(spmd.trace(experiment).lower(), 'workers')
  assert audit.dense > 25 * sum(audit.between)


@pytest.mark.slow
def test_a_plan_splits_every_operation_of_a_model_in_bfloat16():
  model = {'name': 'gpt2', 'dtype': 'bfloat16', **SMALL}
  assert not build.experiment(config(model=model, **PLANNED)).task.plan.unsplit


@pytest.mark.slow
def test_a_run_with_fsdp_resumes_under_a_plan(tmp_path):
  fields = {'log_every': 1, 'eval_every': 1}
  run = str(tmp_path / 'run')
  trainer.run(config(**fields, runtime='mesh', shards=2, steps=2), run)
  trainer.run(config(**fields, **PLANNED), run)
  trainer.run(config(**fields), str(tmp_path / 'plain'))
  assert_same_run(run, tmp_path / 'plain')


@pytest.mark.parametrize(
  ('fields', 'message'),
  [
    ({'shards': 1}, 'config.shards must be > 1 with config.sharding'),
    ({'per_shard': True}, 'config.per_shard must be False with config.shard'),
    ({'sharding': {'name': 'planed'}}, "did you mean 'planned'"),
    (
      {'sharding': {'name': 'planned', 'memory': 1000.0}},
      r'config.sharding: .* got 1000: \S+ bytes are missing$',
    ),
  ],
)
def test_a_wrong_sharding_gets_one_line(fields, message):
  with pytest.raises(errors.ConfigError, match=message):
    build.experiment(config(**PLANNED | fields))


def test_the_limit_is_the_memory_of_the_device(monkeypatch):
  monkeypatch.setattr(shardings, '_device_memory', lambda: 2000)
  with pytest.raises(errors.ConfigError, match='got 2000'):
    build.experiment(config(**PLANNED))

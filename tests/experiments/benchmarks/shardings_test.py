"""Plans of real models, priced from the programs that XLA compiles for CPU."""

import functools

import jax
import jax.numpy as jnp
import pytest

from experiments.benchmarks import compiled_cost, sharding_models, shardings
from jax_dsgd import planning, runtime

SPEEDS = {'flops': 1e11, 'bandwidth': 1e10, 'latency': 0.0}
transformer = functools.partial(sharding_models.linen_transformer, 8, 16, 64)
language = functools.partial(
  sharding_models.language_model,
  batch=8,
  length=16,
  vocabulary=512,
  width=64,
  heads=8,
)
SMALL = {
  'biased_mlp': functools.partial(sharding_models.biased_mlp, 4096, 32),
  'linen_transformer': functools.partial(transformer, depth=1),
  'linen_scan_remat': functools.partial(transformer, depth=24, scan=True),
  'nnx_cnn': functools.partial(sharding_models.nnx_cnn, 16, 8, 16),
  'nnx_lstm': functools.partial(sharding_models.nnx_lstm, 16, 8, 32),
  'gpt2': functools.partial(language, 'gpt2'),
  'llama': functools.partial(language, 'llama', remat=True),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', sharding_models.PROBLEMS)
def test_a_plan_costs_what_it_predicts_and_no_more_than_the_baselines(name):
  problem = SMALL[name]()
  mesh = runtime.make_mesh(model=8)
  plan = planning.plan_shardings(
    problem.loss, *problem.args, mesh=mesh, **SPEEDS
  )
  assert not plan.unsplit
  step = shardings.lower_step(plan.function, problem.args, plan.specs, mesh)
  cost = compiled_cost.of(step, 8)
  assert shardings.planned_bytes(plan, 8) == pytest.approx(
    cost.link_bytes, rel=0.2
  )
  data_parallel, fsdp = (
    compiled_cost.of(x, 8) for x in shardings.baselines(problem, mesh)
  )
  best = min(data_parallel.seconds(**SPEEDS), fsdp.seconds(**SPEEDS))
  bound = 0.5 if name == 'nnx_cnn' else 1.05
  assert cost.seconds(**SPEEDS) <= bound * best


@pytest.mark.slow
def test_the_records_compare_a_plan_with_its_program(monkeypatch, recorded):
  monkeypatch.setattr(shardings, 'PROBLEMS', {'mlp': SMALL['biased_mlp']})
  monkeypatch.setattr(shardings.pods, 'devices', lambda *_: jax.devices())
  monkeypatch.setattr(shardings, 'SPEEDS', SPEEDS)
  shardings.main([''])
  assert recorded('shardings_time').cell('mlp', 'Time over FSDP') <= 1.05
  assert recorded('shardings_memory').cell('mlp', 'Predicted') > 0
  with pytest.raises(SystemExit, match='--record needs all models'):
    shardings.main(['', 'mlp'])


def test_products_count_as_often_as_their_loop_runs():
  def run(x, kernel):
    def layer(x, _):
      y = jax.lax.conv_general_dilated(x, kernel, (1,), 'SAME')
      return y @ x[0, :5], None

    return jax.lax.scan(layer, x, length=3)[0]

  lowered = jax.jit(run).lower(jnp.ones((2, 6, 5)), jnp.ones((6, 6, 3)))
  # Of 5 x 3 positions of the window, two are padding.
  assert compiled_cost.of(lowered, 1).flops == 3 * 2 * 2 * 6 * (6 * 13 + 5 * 5)

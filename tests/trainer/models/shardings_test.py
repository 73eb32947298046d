"""Planned shardings of the models: the compiled steps send the planned bytes."""

import jax
import pytest
from jax.sharding import NamedSharding

from jax_dsgd import ledger, planning, runtime
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets


def text():
  data = datasets.shakespeare(roles=1)
  return data, models.transformer(data, width=64, depth=1)


def images():
  data = datasets.digits()
  return data, models.cnn(data)


@pytest.mark.slow
@pytest.mark.parametrize(
  ('make', 'sizes'), [(text, {'data': 2, 'model': 4}), (images, {'model': 8})]
)
def test_a_planned_model(make, sizes):
  data, model = make()
  params = jax.eval_shape(model.init, jax.random.key(0))
  batch = data.inputs[:16], data.targets[:16]

  def loss(params, batch):
    return models.losses.loss(model, params, *batch)

  mesh = runtime.make_mesh(**sizes)
  # Slow devices: it pays to split even a small model.
  plan = planning.plan_shardings(
    loss, params, batch, mesh=mesh, flops=1e9, bandwidth=1e10, latency=1e-6
  )
  assert plan.seconds < plan.data_parallel_seconds
  shardings = jax.tree.map(lambda spec: NamedSharding(mesh, spec), plan.specs)
  step = jax.jit(
    jax.value_and_grad(plan.function),
    in_shardings=shardings,
    out_shardings=(None, shardings[0]),
  )
  compiled = step.lower(params, batch).compile()
  found = ledger.collectives(compiled.as_text())
  assert len({c.kind for c in found}) > 1
  assert sum(c.nbytes for c in found) == sum(c.nbytes for c in plan.collectives)

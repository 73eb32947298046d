"""If a later JAX lacks an experimental or internal module, only the features that need it fail."""

import importlib
import json
import subprocess
import sys

import jax
import jax.numpy as jnp
import optax
import pytest

# By module, the features that need it
NEEDS = {
  'jax.interpreters.ad': ['method'],
  'jax.interpreters.partial_eval': ['method'],
  'jax.experimental.multihost_utils': [],
  'jax.interpreters.batching': [],
  'jax.interpreters.mlir': [],
  'jax.experimental.compilation_cache.compilation_cache': ['no_cache'],
  'jax.experimental.mesh_utils': ['make_mesh'],
  'jax.experimental.scheduling_groups': [],
  'jax.experimental.xla_metadata': [],
  'jax._src.compilation_cache': [],
  'jax._src.distributed': [],
}


def features():
  """Imports the package anew, and returns some of its features by name."""
  for name in [x for x in sys.modules if x.startswith('jax_dsgd')]:
    del sys.modules[name]
  import jax_dsgd as dsgd
  from jax_dsgd._internal import compilations
  from jax_dsgd.trainer import start_up

  importlib.import_module('jax_dsgd.trainer.training')

  def step(method):
    workers = dsgd.runtime.on_mesh(
      jax.make_mesh((2,), ('w',), (jax.sharding.AxisType.Auto,)), 'w'
    )
    tx = workers.wrap_optimizer(method)

    @jax.jit
    @workers.wrap_step
    def run(x, state, batch):
      return tx.update(jax.grad(lambda x: jnp.mean(batch @ x))(x), state, x)

    x = jnp.ones((8, 8))
    run.lower(x, jax.eval_shape(tx.init, x), x)

  return {
    'dense': lambda: step(dsgd.algorithms.allreduce_sgd(0.1, axis_name='w')),
    'method': lambda: step(
      dsgd.quantized_all_reduce(optax.adam(0.1), axis_name='w')
    ),
    'make_mesh': lambda: dsgd.runtime.make_mesh(w=2),
    'no_cache': compilations.turn_off,
    # A file is no folder, so nothing is cached.
    'trainer': lambda: start_up.cache_compilations(__file__),
  }


def errors_without(name):
  """Returns the error of each feature that fails while a module is hidden."""
  package, _, last = name.rpartition('.')
  errors = {}
  with pytest.MonkeyPatch.context() as patch:
    patch.setitem(sys.modules, name, None)
    patch.delattr(sys.modules[package], last)
    for feature, run in features().items():
      try:
        run()
      except ImportError as error:
        errors[feature] = str(error).splitlines()[0]
  return errors


@pytest.mark.slow
def test_a_missing_module_fails_only_its_features_and_in_one_line():
  command = [sys.executable, '-m', __name__]
  printed = subprocess.check_output(command, text=True)
  for name, errors in json.loads(printed).items():
    line = f'this feature of jax_dsgd needs JAX 0.10.2 to 0.12.2, got {jax.__version__}'
    line += f', which lacks {name}'
    assert errors == dict.fromkeys(NEEDS[name], line)


if __name__ == '__main__':
  jax.config.update('jax_num_cpu_devices', 2)
  features()  # Other libraries may import what they need.
  print(json.dumps({name: errors_without(name) for name in NEEDS}))

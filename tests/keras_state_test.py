"""Draws sequences of Keras's ways to read, write, copy and nest a model, between calls of `fit`.

They are the public methods of `Model`, `Layer`, `Optimizer` and `Variable`, the functions of
`keras.saving` and `keras.models`, and the callbacks that touch variables. `export` needs
TensorFlow or ONNX, and `quantize` ends the training.
"""

import copy
import itertools
import os
import pickle

import jax
import keras
import numpy as np
import pytest
from keras import callbacks, layers, optimizers

import jax_dsgd as dsgd
from jax_dsgd._internal import leaves
from tests.keras_test import EMULATED, FIVE, X, assert_close, dense

pytestmark = pytest.mark.filterwarnings(
  'ignore::DeprecationWarning',
  'ignore::ResourceWarning',
  'ignore:Sharding info',
)
X, Y = X[:48], np.tanh(X[:48, :4])
LOSS = 'mean_squared_error'


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  with jax.numpy_rank_promotion('allow'):
    yield


def adam(**options):
  return optimizers.Adam(0.01, name='adam', **options)


def two_optimizers():
  parts = adam(use_ema=True), optimizers.SGD(0.05, 0.9, name='sgd')
  return optimizers.MultiOptimizer(
    optimizers.OptimizerMap(parts[0], {'.*bias': parts[1]}), name='both'
  )


OPTIMIZERS = {
  'adamw': lambda: adam(weight_decay=0.1),
  'accumulated': lambda: adam(
    gradient_accumulation_steps=4, loss_scale_factor=8.0
  ),
  'two': two_optimizers,
}


def build(optimizer=adam):
  keras.utils.set_random_seed(0)
  model = keras.Sequential(
    [keras.Input((12,)), layers.Dense(4, name='a')], name='net'
  )
  model.compile(optimizer(), LOSS)
  model.optimizer.build(model.trainable_variables)
  return model


def fit(model, *hooks, epochs=1):
  options = {'shuffle': False, 'verbose': 0, 'callbacks': list(hooks)}
  losses = model.fit(X, Y, 16, epochs, **options).history['loss']
  # After an EMA, plain Keras would donate one buffer twice.
  if not hasattr(model, 'dsgd'):
    model.set_weights(model.get_weights())
  return losses


def values(model):
  return [v.numpy() for v in (*model.weights, *model.optimizer.variables)]


def path(ending, numbers=itertools.count()):  # noqa: B008
  return f'{next(numbers)}{ending}'


def saved(model, ending='.keras', **options):
  name = path(ending)
  (model.save_weights if 'weights' in ending else model.save)(name, **options)
  return name


def by_orbax(model):
  name = os.path.abspath(path(''))
  hook = callbacks.OrbaxCheckpoint(name, save_on_background=False)
  hook.set_model(model)
  hook.on_epoch_end(0, {})
  hook.on_train_end()
  return name


def twin(model, fill):
  other = keras.models.clone_model(model)
  other.compile_from_config(model.get_compile_config())
  fill(other)
  return other


def nested(model):
  return keras.Sequential([keras.Input((12,)), model])


# Each returns a plain model with the same variables.
COPIES = {
  'load_model': lambda m: keras.saving.load_model(saved(m)),
  'folder': lambda m: keras.saving.load_model(saved(m, '', zipped=False)),
  'orbax': lambda m: keras.saving.load_model(by_orbax(m)),
  'pickle': lambda m: pickle.loads(pickle.dumps(m)),
  'deepcopy': copy.deepcopy,
  'nested': lambda m: copy.deepcopy(nested(m)).layers[0],
  'weights': lambda m: twin(
    m, lambda x: x.load_weights(saved(m, '.weights.h5'))
  ),
  'shards': lambda m: twin(
    m, lambda x: x.load_weights(saved(m, '.weights.json', max_shard_size=1e-4))
  ),
}
READS = {
  **{name: lambda m, f=f: values(f(m)) for name, f in COPIES.items()},
  'variables': values,
  'state_tree': lambda m: jax.tree.leaves(m.get_state_tree('numpy_array')),
  'legacy_h5': lambda m: keras.saving.load_model(
    saved(m, '.h5'), compile=False
  ).get_weights(),
  'under_jit': lambda m: jax.jit(lambda: m.optimizer.variables[-1].value)(),
  'call': lambda m: m(X),
  'predict': lambda m: [m.predict(X, 48, verbose=0), m.predict_on_batch(X)],
  'evaluate': lambda m: [
    m.evaluate(X, Y, 48, verbose=0),
    m.test_on_batch(X, Y),
  ],
  'write_back': lambda m: m.set_state_tree(m.get_state_tree('numpy_array')),
}


def rewound(save, load):
  def write(model):
    stored = save(model)
    fit(model)
    load(model, stored)

  return write


def in_a_callback(write):
  def run(model):
    hook = callbacks.Callback()
    hook.on_train_batch_end = lambda i, logs=None: i == 1 and write(hook.model)
    return fit(model, hook)

  return run


def halve(model):
  model.set_weights([x / 2 for x in model.get_weights()])


def fit_outer(model):
  (outer := nested(model)).compile(optimizers.SGD(1.0), LOSS)
  fit(outer)


def set_rate(model, rate=0.005):
  getattr(model.optimizer, 'optimizers', [model.optimizer])[
    0
  ].learning_rate = rate


def load(model, name):
  model.load_weights(name)


OF_WEIGHTS = {
  'set_weights': halve,
  'layer': lambda m: halve(m.layers[0]),
  'assign': lambda m: [v.assign_add(0.1) for v in m.weights] and None,
  'outer_fit': fit_outer,
  'legacy_h5': rewound(lambda m: saved(m, '.h5'), load),
}
OF_OPTIMIZER = {
  'state_tree': rewound(
    lambda m: m.get_state_tree('numpy_array'), keras.Model.set_state_tree
  ),
  'orbax': rewound(by_orbax, load),
  'set_weights': rewound(
    lambda m: values(m)[2:], lambda m, x: m.optimizer.set_weights(x)
  ),
  'moment': lambda m: m.optimizer.variables[-1].assign_add(0.01),
  'apply': lambda m: m.optimizer.apply([v.value for v in m.weights]),
}
RESUMES = {
  'keras': rewound(saved, load),
  'weights': rewound(lambda m: saved(m, '.weights.h5'), load),
  'shards': rewound(
    lambda m: saved(m, '.weights.json', max_shard_size=1e-4), load
  ),
  'nested': rewound(
    lambda m: saved(nested(m)), lambda m, x: load(nested(m), x)
  ),
}
OTHERS = {
  'rate': set_rate,
  'callback': in_a_callback(halve),
  'callback_moment': in_a_callback(OF_OPTIMIZER['moment']),
  'train_on_batch': lambda m: m.train_on_batch(X[:16], Y[:16]),
  'other_loss': lambda m: m.compile(m.optimizer, 'log_cosh'),
  'other_optimizer': lambda m: m.compile_from_config(m.get_compile_config()),
  'skip_optimizer': rewound(
    lambda m: saved(m, '.weights.h5'),
    lambda m, x: m.load_weights(x, objects_to_skip=[m.optimizer]),
  ),
  'best_weights': lambda m: fit(
    m,
    callbacks.EarlyStopping('loss', 9, 1, restore_best_weights=True),
    epochs=3,
  ),
}


def drawn(seed, *tables):
  """Yields all operations in a random order, in groups of one to three."""
  rng = np.random.default_rng(seed)
  left = [x for table in tables for x in table.items()]
  rng.shuffle(left)
  while left:
    size = rng.integers(1, 4)
    print(*(name for name, _ in left[:size]))
    yield [x for _, x in left[:size]]
    del left[:size]


@pytest.mark.sampled
@pytest.mark.parametrize(('seed', 'optimizer'), list(enumerate(OPTIMIZERS)))
def test_under_a_dense_mean_any_sequence_equals_plain_keras(seed, optimizer):
  both = build(OPTIMIZERS[optimizer]), build(OPTIMIZERS[optimizer])
  dsgd.keras.distribute(both[0], dense, EMULATED)
  for group in drawn(seed, READS, OF_WEIGHTS, OF_OPTIMIZER, RESUMES, OTHERS):
    for operation in (fit, *group):
      assert_close(*map(operation, both))
  assert_close(*map(values, both))


@pytest.mark.slow
@pytest.mark.parametrize(
  ('seed', 'name'), list(enumerate([*FIVE, 'quantized_all_reduce']))
)
def test_under_a_method_reads_are_current_and_writes_take_effect(seed, name):
  model, other = build(), build()
  run, fresh = (
    dsgd.keras.distribute(x, getattr(dsgd, name), EMULATED)
    for x in (model, other)
  )

  # Neither a read nor a resume changes the run.
  for group in drawn(seed, READS, RESUMES):
    assert fit(model) == fit(other)
    (rows,) = leaves.fields(run.state, 'variables')
    assert_close(values(model)[4], rows[2].mean(0))
    for operation in group:
      found = operation(model)
      if operation in map(READS.get, COPIES):
        assert_close(found, values(other), 0)

  # Written weights stay at a learning rate of 0, also beyond the end of a round.
  for group in drawn(seed, OF_WEIGHTS):
    set_rate(model, 0.01)
    fit(model, epochs=3)
    for operation in group:
      operation(model)
    written = model.get_weights()
    set_rate(model, 0.0)
    fit(model, epochs=3)
    assert_close(model.get_weights(), written, 1e-6)

  # A written optimizer is refused, until the user asks for the run of a new method.
  set_rate(model, 0.01)
  for group in drawn(seed, OF_OPTIMIZER):
    for operation in group:
      operation(model)
      run.state = None
    other.set_state_tree(model.get_state_tree('numpy_array'))
    fresh.state = None
    assert fit(model, epochs=3) == fit(other, epochs=3)


@pytest.mark.slow
def test_a_loaded_model_says_what_it_lacks_and_how_to_get_it():
  def distributed(model):
    dsgd.keras.distribute(model, dsgd.local_steps, EMULATED)
    return model

  fit(model := build())
  fit(distributed(model))  # A dense run lacks nothing.
  name = saved(model)
  loaded = distributed(keras.saving.load_model(name))
  with pytest.raises(ValueError, match='load_weights.*run.state = None'):
    fit(loaded, epochs=2)
  loaded.load_weights(name)
  assert fit(loaded, epochs=3) == fit(model, epochs=3)


@pytest.mark.slow
def test_callbacks_cost_no_all_reduce_of_moments_and_keep_other_residuals():
  run = dsgd.keras.distribute(model := build(), dsgd.error_feedback, EMULATED)
  fit(model)
  run._state._average = None
  in_a_callback(set_rate)(model)

  def residual_after(factor):
    weights = [factor * x for x in model.get_weights()]
    return leaves.fields(run._state.merged(weights)[1], 'residual')[0][0]

  old, mask = residual_after(1), np.float32([0, 1, 1, 1])
  assert old.all()
  assert_close(residual_after(0.999), old, 0)
  assert_close(residual_after(mask), mask * old, 0)

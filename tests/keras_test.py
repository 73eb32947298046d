"""`keras.distribute`, with plain `fit` as the referee."""

import contextlib
import inspect
import os
import pathlib
import re
import socket
import subprocess
import sys

import jax
import keras
import numpy as np
import optax
import pytest
from keras import layers, optimizers

import jax_dsgd as dsgd
from jax_dsgd._internal import leaves
from jax_dsgd._internal.optimizers import of_keras
from jax_dsgd.keras import _messages

slow = pytest.mark.slow
FIVE = (
  'compression',
  'error_feedback',
  'sign_momentum',
  'gossip',
  'local_steps',
)
EMULATED = dsgd.runtime.emulate(4)
_RNG = np.random.default_rng(0)
X = np.float32(_RNG.normal(size=(96, 12)))
Y = np.int32((X @ _RNG.normal(size=(12, 3))).argmax(1))
WEIGHTS = np.float32(_RNG.uniform(0, 2, 96))


@pytest.fixture(autouse=True)
def _broadcasting():
  with jax.numpy_rank_promotion('allow'):
    yield


@pytest.fixture
def parallel():
  with keras.distribution.DataParallel(
    devices=keras.distribution.list_devices()[:4]
  ).scope():
    yield


def dense(optimizer, axis_name):
  return optax.chain(dsgd.transforms.mean_over(axis_name), optimizer)


def compiled(optimizer=None, hidden=lambda: layers.Dropout(0.2), **options):
  keras.utils.set_random_seed(0)
  model = keras.Sequential(
    [
      keras.Input((12,)),
      layers.Dense(32, 'tanh'),
      hidden(),
      layers.Dense(3, 'softmax'),
    ]
  )
  optimizer = optimizer or optimizers.AdamW(0.01, weight_decay=0.1)
  model.compile(
    optimizer,
    'sparse_categorical_crossentropy',
    metrics=['accuracy'],
    **options,
  )
  return model


def fit(model, size=96, **options):
  options = {'batch_size': 16, 'shuffle': False, 'verbose': 0} | options
  history = model.fit(
    X[:size], Y[:size], sample_weight=WEIGHTS[:size], **options
  ).history
  return {name: x for name, x in history.items() if 'dsgd/' not in name}


def assert_close(actual, expected, atol=1e-5):
  jax.tree.map(
    lambda x, y: np.testing.assert_allclose(x, y, 0, atol), actual, expected
  )


CASES = {
  'dropout': lambda: compiled(steps_per_execution=4),
  'schedule': lambda: compiled(
    optimizers.SGD(
      optimizers.schedules.CosineDecay(0.1, 12), momentum=0.9, clipnorm=0.5
    ),
    lambda: layers.Dense(8, trainable=False),
  ),
  'constraint': lambda: compiled(
    optimizers.Adagrad(0.1),
    lambda: layers.Dense(
      8, kernel_constraint='non_neg', activity_regularizer='l2'
    ),
  ),
  'mixed_bfloat16': lambda: compiled(
    optimizers.SGD(0.1), lambda: layers.Dense(8, dtype='mixed_bfloat16')
  ),
}


@pytest.mark.sampled
@pytest.mark.parametrize('case', CASES)
def test_a_dense_mean_gives_the_weights_and_the_logs_of_plain_fit(case):
  plain, model = CASES[case](), CASES[case]()
  dsgd.keras.distribute(model, dense, EMULATED)
  # The last batch has 7 examples.
  found = [(fit(x, 87, epochs=2), x.get_weights()) for x in (model, plain)]
  assert_close(*found, 2e-3 if case == 'mixed_bfloat16' else 1e-5)


@slow
def test_callbacks_set_the_rate_and_a_dense_run_continues_and_returns(
  parallel, tmp_path
):
  def run(model, switch):
    fit(earlier := compiled())
    earlier.save_weights(tmp_path / 'dense.weights.h5')
    switch(model)
    model.load_weights(tmp_path / 'dense.weights.h5')
    plateau = keras.callbacks.ReduceLROnPlateau(
      factor=0.5, patience=0, min_delta=9
    )
    logs = fit(model, 88, epochs=3, validation_data=(X, Y), callbacks=[plateau])
    model.save(tmp_path / 'model.keras')
    loaded = keras.saving.load_model(tmp_path / 'model.keras')
    return logs, [
      v.numpy() for v in (*loaded.weights, *loaded.optimizer.variables)
    ]

  found = run(compiled(), lambda x: dsgd.keras.distribute(x, dense))
  assert found[0]['learning_rate'][-1] < 0.01
  assert_close(found, run(compiled(), lambda x: x.optimizer.build(x.weights)))


@slow
@pytest.mark.parametrize('name', [*FIVE, 'quantized_all_reduce'])
def test_a_method_trains_and_resumes_exactly(name, parallel, tmp_path):
  model, resumed = compiled(), compiled()
  for x in (model, resumed):
    dsgd.keras.distribute(x, getattr(dsgd, name))
  first = fit(model)['loss'][0]
  model.save_weights(path := tmp_path / 'a.weights.h5')
  resumed.load_weights(path)
  # Looking at the model after each step changes nothing.
  looks = keras.callbacks.LambdaCallback(
    on_train_batch_end=lambda batch, logs: looks.model.get_weights()
  )
  logs = fit(model, epochs=6, callbacks=[looks])
  assert fit(resumed, epochs=6) == logs
  assert_close(resumed.get_weights(), model.get_weights(), 0)
  assert logs['loss'][-1] < 0.7 * first


def test_a_saved_optimizer_has_the_mean_of_unequal_moments(tmp_path):
  def mean_of_steps(optimizer, axis_name):
    return optax.chain(optimizer, dsgd.transforms.mean_over(axis_name))

  model = compiled(optimizers.SGD(0.1, momentum=0.9), layers.Identity)
  run = dsgd.keras.distribute(model, mean_of_steps, EMULATED)
  fit(model, 32)
  model.save_weights(tmp_path / 'a.weights.h5')
  (rows,) = leaves.fields(run.state, 'variables')
  assert np.ptp(rows[-1], axis=0).max() > 1e-3
  assert_close(model.optimizer.variables[-1].numpy(), rows[-1].mean(0))


@slow
@pytest.mark.parametrize('name', ['gossip', 'local_steps'])
def test_the_model_is_the_current_mean_and_takes_restored_weights(
  name, tmp_path
):
  model, method = (
    compiled(optimizers.SGD(0.1), layers.Identity),
    getattr(dsgd, name),
  )
  exact = {'compressor': dsgd.compressors.identity()}
  tx = method(optax.sgd(0.1), axis_name='workers', **exact)

  @jax.jit
  @EMULATED.spmd
  def step(params, state, batch):
    def loss(params):
      x, y, weights = batch
      return (
        weights
        * keras.losses.sparse_categorical_crossentropy(
          y, model.stateless_call(params, [], x)[0]
        )
      ).mean()

    updates, state = tx.update(jax.grad(loss)(params), state, params)
    return optax.apply_updates(params, updates), state

  params = EMULATED.replicate(model.get_weights())
  state = EMULATED.init(tx, params)
  for i in np.arange(96).reshape(6, 16):
    params, state = step(
      params, state, EMULATED.split((X[i], Y[i], WEIGHTS[i]))
    )
  mean = dsgd.runtime.average(params)

  # No later epoch counts as better than the first, which ends between two rounds or refreshes.
  dsgd.keras.distribute(model, method, EMULATED, **exact)
  stop = keras.callbacks.EarlyStopping(
    min_delta=9, patience=2, restore_best_weights=True
  )
  logs = fit(model, epochs=9, validation_data=(X, Y), callbacks=[stop])
  assert_close(model.get_weights(), mean)
  assert_close(model.evaluate(X, Y, verbose=0)[0], logs['val_loss'][0])
  model.save_weights(path := tmp_path / 'a.weights.h5')
  model.optimizer.learning_rate = 0.0
  fit(model, 23)
  assert_close(model.get_weights(), mean)

  dsgd.keras.distribute(model, method, dsgd.runtime.emulate(2))
  with pytest.warns(UserWarning, match='number of workers'):
    model.load_weights(path)
  assert fit(model)['loss'][0] < logs['loss'][0]


@slow
def test_audit_verify_and_a_second_compile(parallel):
  model = compiled()
  model.layers[0].trainable = False
  model.compile('adam', model.loss)
  run = dsgd.keras.distribute(model, dsgd.error_feedback)
  assert not run.verify(X, Y).differences
  model.layers[0].trainable = True
  model.compile('adamw', model.loss)
  report = run.audit(X, Y)
  assert report.leaves[0]['decayed'] == 4 and not report.findings
  fit(model)
  assert dsgd.ledger.bytes_on_link(run.state)[0] == pytest.approx(
    6 * report.ledger.step, rel=0.02
  )


@slow
def test_fit_logs_the_diagnostics_and_warns_of_sorted_batches():
  model, order = compiled(optimizers.Adam(0.001)), np.argsort(Y)
  distributed = dsgd.keras.distribute(model, dsgd.sign_momentum, EMULATED)
  x, y = np.tile(X[order], (100, 1)), np.tile(Y[order], 100)
  with pytest.warns(UserWarning, match='use error_feedback') as caught:
    history = model.fit(
      x, y, 96, 3, shuffle=False, validation_data=(X, Y)
    ).history
  assert len(caught) == 1
  with pytest.warns(UserWarning, match='use error_feedback'):
    expected = dsgd.diagnostics(distributed.state)
  assert {k[5:]: v[-1] for k, v in history.items() if 'dsgd' in k} == expected
  assert len(model.evaluate(X, Y)) == 2

  # A new optimizer starts a new run, even if one epoch is longer than the whole earlier run.
  model.compile(optimizers.Adam(0.001), model.loss)
  with pytest.warns(UserWarning, match='use error_feedback'):
    model.fit(np.tile(x, (4, 1)), np.tile(y, 4), 96, shuffle=False, verbose=0)


@slow
@pytest.mark.parametrize('is_local', [False, True])
def test_batch_normalization_is_that_of_plain_keras(is_local):
  model, plain = (
    compiled(optimizers.SGD(0.1), layers.BatchNormalization) for _ in range(2)
  )
  dsgd.keras.distribute(model, dense, EMULATED, local_statistics=is_local)
  found = [(fit(x), x.get_weights()) for x in (model, plain)]
  with pytest.raises(AssertionError) if is_local else contextlib.nullcontext():
    assert_close(*found)


def rename(monkeypatch, kind, old):
  """Acts as a later Keras, in which a class has another name for a method or an attribute."""
  for base in (x for x in kind.__mro__ if x.__module__.startswith('keras.')):
    for function in filter(inspect.isfunction, vars(base).values()):
      code = (function := inspect.unwrap(function)).__code__
      names = tuple('renamed' if x == old else x for x in code.co_names)
      monkeypatch.setattr(function, '__code__', code.replace(co_names=names))
    if old in vars(base):
      monkeypatch.delattr(base, old)


@pytest.mark.parametrize(
  ('kind', 'name'),
  [
    (keras.Model, '_get_metrics_result_or_logs'),
    (keras.Model, '_get_jax_state'),
    (keras.Model, '_jax_state'),
    (keras.Variable, '_initializer'),
    (optimizers.Adam, '_iterations'),
    (optimizers.Adam, '_velocities'),
  ],
)
def test_a_missing_private_name_gets_one_line(monkeypatch, kind, name):
  model = compiled(optimizers.Adam())
  rename(monkeypatch, kind, name)
  with pytest.raises(
    ValueError, match=rf'must be 3.13 to 3.16, got .*\.{name}$'
  ):
    dsgd.keras.distribute(model, dense, EMULATED)


def test_only_an_old_keras_or_a_name_that_is_used_is_refused(monkeypatch):
  rename(monkeypatch, keras.Model, '_get_state_sharding_spec')
  rename(monkeypatch, optimizers.Adamax, '_u')
  dsgd.keras.distribute(compiled(optimizers.Adam()), dense, EMULATED)
  monkeypatch.setattr(keras, '__version__', '3.12.1')
  with pytest.raises(ValueError, match='must be 3.13 to 3.16, got 3.12.1$'):
    dsgd.keras.distribute(compiled(), dense, EMULATED)


def test_the_check_has_every_private_name_that_is_used():
  files = [
    *pathlib.Path(_messages.__file__).parent.glob('_[!_]*.py'),
    pathlib.Path(of_keras.__file__),
  ]
  text = ''.join(x.read_text() for x in files if x.stem != '_messages')
  used = re.findall(r"(?<!self)(?<!keras)(?<!dsgd)[.'](_[a-z]\w*)", text)
  listed = ' '.join(_messages._PRIVATE.values()).split()
  assert set(used) - {'_replace', '_zz_dsgd'} <= set(listed)


def test_what_cannot_work_gets_one_line_and_loses_no_weights(monkeypatch):
  def refused(
    message, model, method=dsgd.local_steps, workers=EMULATED, **options
  ):
    with pytest.raises(ValueError, match=message):
      dsgd.keras.distribute(model, method, workers, **options)

  model = compiled()
  refused('compile first', keras.Sequential())
  refused('jit_compile', compiled(run_eagerly=True))
  refused(
    'use_ema',
    compiled(optimizers.Adam(use_ema=True, ema_overwrite_frequency=2)),
  )
  refused(
    'loss scale', compiled(optimizers.LossScaleOptimizer(optimizers.Adam()))
  )
  refused('DataParallel', model, workers=None)
  refused('without a call', model, optax.sgd(0.1))
  refused('period must be', model, period=0)

  before = model.get_weights()
  dsgd.keras.distribute(model, dense, EMULATED)
  with pytest.raises(ValueError, match='multiple of 4 workers, got 10'):
    fit(model, batch_size=10)
  assert_close(model.get_weights(), before, 0)
  monkeypatch.setattr(keras.backend, 'backend', lambda: 'torch')
  refused('KERAS_BACKEND=jax', model)


def train_with_a_resume(folder):
  """Each process feeds its part of every batch."""
  with keras.distribution.DataParallel(
    devices=keras.distribution.list_devices()[:4], auto_shard_dataset=False
  ).scope():
    own = np.arange(96).reshape(6, jax.process_count(), -1)[
      :, jax.process_index()
    ]
    model = compiled()
    dsgd.keras.distribute(model, dsgd.local_steps)
    path = f'{folder}/{jax.process_index()}.weights.h5'
    for _ in range(2):
      model.fit(
        ((X[i], Y[i]) for i in own), steps_per_epoch=6, shuffle=False, verbose=0
      )
      model.save_weights(path)
      model.load_weights(path)
    return model.get_weights()[0]


PROCESS = """
import sys, numpy, jax_dsgd
assert 'keras' not in sys.modules
_, address, index, folder = sys.argv
jax_dsgd.processes.start(address, 2, int(index))
from tests import keras_test
numpy.save(f'{folder}/{index}', keras_test.train_with_a_resume(folder))
"""


@slow
def test_two_processes_equal_one(tmp_path):
  with socket.create_server(('127.0.0.1', 0)) as free:
    address = f'localhost:{free.getsockname()[1]}'
  options = {
    'env': os.environ | {'JAX_NUM_CPU_DEVICES': '2'},
    'cwd': pathlib.Path(__file__).parents[1],
  }
  both = [
    subprocess.Popen(
      [sys.executable, '-c', PROCESS, address, i, tmp_path], **options
    )
    for i in '01'
  ]
  try:
    assert [x.wait(300) for x in both] == [0, 0]
  finally:
    for x in both:
      x.kill()
  assert_close(np.load(tmp_path / '1.npy'), train_with_a_resume(tmp_path))


@slow
def test_clipping_follows_plain_fit():
  def model_with(**clip):
    return compiled(optimizers.SGD(0.1, momentum=0.9, **clip), layers.Identity)

  plain, own, quantized = (model_with(global_clipnorm=0.1) for _ in range(3))
  workers = dsgd.runtime.emulate(16)
  dsgd.keras.distribute(own, dsgd.error_feedback, workers).verify(
    X[:16], Y[:16]
  )
  dsgd.keras.distribute(quantized, dsgd.quantized_all_reduce, workers, bits=8)
  dsgd.keras.distribute(
    mean := model_with(), dsgd.error_feedback, workers, clip_mean_norm=0.1
  )

  def chained(optimizer, axis_name):
    method = dsgd.error_feedback(optimizer, axis_name=axis_name)
    return optax.chain(optax.clip_by_global_norm(0.1), method)

  dsgd.keras.distribute(before := model_with(), chained, workers)
  expected, *found = (
    fit(x, epochs=4)['loss'][-1] for x in (plain, quantized, mean, own, before)
  )
  assert found == pytest.approx([expected] * 4, rel=0.07)


def test_the_options_may_repeat_the_axis_name():
  model, plain = compiled(), compiled()
  dsgd.keras.distribute(model, dense, EMULATED, axis_name='workers')
  assert_close(fit(model, 16), fit(plain, 16))


@pytest.mark.sampled
@pytest.mark.parametrize('name', ['AdamW', 'Adagrad'])
def test_local_steps_move_and_decay_as_far_as_plain_keras(name):
  rng = np.random.default_rng(1)
  x = np.float32(rng.normal(size=(2560, 64)))
  y = np.float32(
    x @ rng.normal(size=(64, 32)) / 8 + rng.normal(size=(2560, 32))
  )
  x[:, -8:] = 0  # These rows of the kernel only decay.

  def kernel(method):
    layer = layers.Dense(
      32, kernel_initializer=keras.initializers.Constant(0.1)
    )
    model = keras.Sequential([keras.Input((64,)), layer])
    rate = optimizers.schedules.CosineDecay(3e-4, 320)
    model.compile(getattr(optimizers, name)(rate, weight_decay=2.0), 'mse')
    if method:
      dsgd.keras.distribute(model, method, dsgd.runtime.emulate(8))
    model.fit(x, y, batch_size=8, shuffle=False, verbose=0)
    return layer.kernel.numpy()

  found, plain = kernel(dsgd.local_steps), kernel(None)
  decayed = [0.1 - w[-8:].mean() for w in (found, plain)]
  assert decayed[0] == pytest.approx(decayed[1], rel=0.1)
  found, plain = (w[:-8] - w[-8:].mean() for w in (found, plain))
  assert 0.75 < np.vdot(found, plain) / np.vdot(plain, plain) < 1.3

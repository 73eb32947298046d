"""Common Keras programs run, and the advice of each message can be followed."""

import os
import pathlib
import re
import subprocess
import sys
import warnings

import jax
import keras
import pytest
from keras import layers, optimizers

import jax_dsgd as dsgd
from tests.keras_test import EMULATED, X, Y, assert_close, compiled, dense, fit

ROOT = pathlib.Path(__file__).parents[1]
slow = pytest.mark.slow
needs_multi = pytest.mark.skipif(
  not hasattr(optimizers, 'MultiOptimizer'), reason='needs a newer Keras'
)


@pytest.fixture(autouse=True)
def _broadcasting():
  with jax.numpy_rank_promotion('allow'):
    yield


def distributed(model, method=dense, **options):
  dsgd.keras.distribute(model, method, EMULATED, **options)
  return model


def message(model, method=dense, **options):
  """Returns all that a model is told when its step is traced."""
  with warnings.catch_warnings(record=True, action='always') as caught:
    try:
      run = dsgd.keras.distribute(model, method, EMULATED, **options)
      args = run._arguments((X[:16], Y[:16]))
      run._compiled().trace(*args)
    except ValueError as error:
      return str(error)
  return '\n'.join(str(x.message) for x in caught if x.category is UserWarning)


def between(shape, *parts):
  return keras.Sequential([layers.Reshape(shape), *parts, layers.Flatten()])


@slow
def test_augmentation_layers_give_the_weights_of_plain_fit():
  def hidden():
    return between(
      (4, 8, 1), layers.RandomRotation(0.1), layers.RandomZoom(0.1)
    )

  model, plain = (compiled(optimizers.SGD(0.1), hidden) for _ in range(2))
  assert not model.jit_compile
  plain._jit_compile = True  # It only saves time.
  assert_close(
    *((fit(x), x.get_weights()) for x in (distributed(model), plain))
  )


class Batches(keras.utils.PyDataset):
  def __init__(self, *sizes):
    super().__init__()
    self.sizes = sizes

  def __len__(self):
    return len(self.sizes)

  def __getitem__(self, i):
    return X[: self.sizes[i]], Y[: self.sizes[i]]


def test_a_dataset_may_start_with_a_short_batch_but_not_have_only_those():
  both = distributed(compiled()), compiled()
  with pytest.raises(ValueError, match='multiple of 4 workers, got 5'):
    both[0].fit(Batches(*[5] * 20), verbose=0)
  both[1].fit(Batches(*[5] * int(both[0].optimizer.iterations)), verbose=0)
  for x in both:
    x.fit(Batches(5, 16, 16), shuffle=False, verbose=0)
  assert_close(*(x.get_weights() for x in both))


def test_accumulation_follows_the_schedule_and_the_clipping_of_plain_fit():
  def model():
    rate = optimizers.schedules.CosineDecay(0.01, 12)
    return compiled(
      optimizers.AdamW(rate, global_clipnorm=0.1, gradient_accumulation_steps=4)
    )

  both = distributed(model()), model()
  assert_close(*((fit(x, epochs=2), x.get_weights()) for x in both))


@slow
@pytest.mark.parametrize('name', ['error_feedback', 'gossip', 'local_steps'])
def test_accumulation_exchanges_once_per_update(name):
  def train(steps):
    adam = optimizers.Adam(0.01, gradient_accumulation_steps=steps)
    model = compiled(adam, layers.Identity)
    run = dsgd.keras.distribute(model, getattr(dsgd, name), EMULATED)
    fit(model, 16, epochs=16 * (steps or 1))
    sent = dsgd.ledger.bytes_sent(run.state.method)[0]
    return sent, model.evaluate(X[:16], Y[:16], verbose=0)[0]

  (sent, loss), expected = train(2), train(None)
  assert (sent, pytest.approx(loss, rel=0.05)) == expected


@slow
def test_a_loss_scale_does_not_change_the_threshold_of_clip_mean_norm():
  models = (
    compiled(optimizers.SGD(0.1, loss_scale_factor=x)) for x in (None, 64.0)
  )
  assert_close(*(fit(distributed(x, clip_mean_norm=0.1)) for x in models))


def with_rnn(stateful):
  rnn = layers.SimpleRNN(3, 'softmax', stateful=stateful, name='memory')
  model = keras.Sequential(
    [keras.Input((12,), 16), layers.Reshape((3, 4)), rnn]
  )
  model.compile('sgd', 'sparse_categorical_crossentropy')
  return model


def joined(**options):
  parts = optimizers.Adam(**options), optimizers.SGD(**options)
  return compiled(optimizers.MultiOptimizer(lambda v: parts[v.ndim - 1]))


def with_own_optimizers():
  model = compiled(optimizers.SGD())
  own = [optimizers.SGD() for _ in model.trainable_variables]
  for optimizer, v in zip(own, model.trainable_variables, strict=True):
    optimizer.build([v])

  def train_step(state, data):
    params = [
      x.stateless_apply(state[2], [data[0].mean() * w], [w])[0][0]
      for x, w in zip(own, state[0], strict=True)
    ]
    return {}, (params, *state[1:])

  model.train_step = train_step
  return model


def accumulating(optimizer, axis_name):
  return dsgd.transforms.accumulate(dense(optimizer, axis_name), 2)


def with_dtype(dtype):
  return compiled(hidden=lambda: layers.Dense(8, dtype=dtype))


# A pattern of the message, the program that gets it, and one that follows its advice
ADVICE = {
  'eager': (
    'run_eagerly=False',
    lambda: message(compiled(run_eagerly=True)),
    lambda: message(compiled(run_eagerly=False, jit_compile=False)),
  ),
  'loss_scale': (
    'fixed loss_scale_factor',
    lambda: message(compiled(optimizers.LossScaleOptimizer(optimizers.SGD()))),
    lambda: message(
      compiled(optimizers.SGD(loss_scale_factor=8.0), auto_scale_loss=False)
    ),
  ),
  'float8': (
    'mixed_bfloat16',
    lambda: message(with_dtype('float8_from_float32')),
    lambda: message(with_dtype('mixed_bfloat16')),
  ),
  'stateful': (
    'state of memory .* stateful=False',
    lambda: message(with_rnn(True)),
    lambda: message(with_rnn(False)),
  ),
  'vote': (
    r"/kernel', .* momentum=0.9",
    lambda: message(compiled(optimizers.RMSprop()), dsgd.sign_momentum),
    lambda: message(
      compiled(optimizers.RMSprop(momentum=0.9)), dsgd.sign_momentum
    ),
  ),
  'ema': (
    'without ema_overwrite_frequency',
    lambda: message(joined(use_ema=True, ema_overwrite_frequency=2)),
    lambda: message(joined(use_ema=True), dsgd.gossip),
  ),
  'two_optimizers': (
    'MultiOptimizer',
    lambda: message(with_own_optimizers()),
    lambda: message(joined()),
  ),
  'inner_accumulation': (
    'transforms.accumulate',
    lambda: message(joined(gradient_accumulation_steps=2)),
    lambda: message(joined(), accumulating),
  ),
  'schedule_free': (
    'sets the parameters .* schedule-free .* quantized_all_reduce',
    lambda: message(compiled(optimizers.ScheduleFreeAdamW()), dsgd.local_steps),
    lambda: message(
      compiled(optimizers.ScheduleFreeAdamW()), dsgd.quantized_all_reduce
    ),
  ),
}


@needs_multi
@pytest.mark.sampled
@pytest.mark.parametrize('case', ADVICE)
def test_a_message_speaks_keras_and_its_advice_ends_it(case):
  pattern, before, after = ADVICE[case]
  assert re.search(pattern, text := before()), text
  assert not re.search(r'\n|wrap_|optax|metrics=|keras/src', text)
  assert not after()


def test_describe_optimizer_names_the_variables():
  model = compiled()
  table = dsgd.transforms.describe_optimizer(
    model.optimizer, model.trainable_variables
  )
  row = [model.weights[0].path, 'normalized', 'yes', 'no', 'decoupled']
  assert table.splitlines()[1].split() == row


def run_with(pins, folder, *arguments):
  """Runs Python with the packages of a file in `constraints` before the installed ones."""
  pip = '-m pip install -qq --no-deps --no-compile --disable-pip-version-check'
  install = *pip.split(), '-r', f'constraints/{pins}.txt', '-t', folder
  env = os.environ | {'PYTHONPATH': str(folder)}
  for x in (install, arguments):
    subprocess.run([sys.executable, *x], check=True, cwd=ROOT, env=env)


@slow
def test_the_oldest_keras_trains_and_resumes(tmp_path):
  pin = (ROOT / 'constraints' / 'keras-oldest.txt').read_text().split()[-1]
  assert pin.replace('==', '>=') in (ROOT / 'setup.cfg').read_text().split()
  cases = 'dropout or (resumes_exactly and local_steps)'
  test = '-m', 'pytest', 'tests/keras_test.py', '-m', '', '-k', cases
  run_with('keras-oldest', tmp_path, *test, '-Wignore::DeprecationWarning')


@slow
def test_the_guides_lora_on_kerashub_follows_plain_fit(tmp_path):
  page = (ROOT / 'docs' / 'frameworks.md').read_text()
  code = re.search(r'### KerasHub.*?```py\n(.*?)```', page, re.S)[1]
  code = f'keras.utils.set_random_seed(0)\n{code}'
  code += "falls.append(history['loss'][0] - history['loss'][-1])\n"
  program = (
    'import keras\nfalls = []\n' + code + re.sub(r'dsgd\.keras.*', '', code)
  )
  program += 'assert 0.8 * falls[1] < falls[0] < 1.2 * falls[1], falls'
  run_with('keras-hub', tmp_path, '-Werror:keras.distribute', '-c', program)

"""A user's Keras program, whose files hold the state of a method as numbered leaves.

`keras_files.tar.xz` is of this program, so its numbers must not change.
"""

import contextlib

import jax
import keras
import numpy as np

import jax_dsgd as dsgd

SAVED = 11  # The step of the files, in the middle of a round
MORE = 13
FILES = ('model.weights.h5', 'model.keras')
OPTIMIZERS = {
  'adamw': lambda: keras.optimizers.AdamW(0.02),
  'sgd': lambda: keras.optimizers.SGD(0.03, momentum=0.9),
  'accumulation': lambda: keras.optimizers.AdamW(
    0.02, gradient_accumulation_steps=2
  ),
  'clipped': lambda: keras.optimizers.AdamW(0.02, global_clipnorm=1.0),
}
OPTIONS = {'clip_mean_norm': 1.0, 'non_iid': True}
CASES = (
  'compression-adamw',
  'error_feedback-adamw',
  'error_feedback-sgd',
  'sign_momentum-adamw',
  'gossip-adamw',
  'local_steps-adamw',
)
# The call, the argument and the setting of Keras that 4be988b2 added
LATER_CASES = (
  'quantized_all_reduce-adamw',
  'error_feedback+clip_mean_norm-adamw',
  'error_feedback-accumulation',
)
# The six methods, as the recipes of 31f84971 fill their states
SIX_CASES = (
  *(x for x in CASES if x.endswith('-adamw')),
  'quantized_all_reduce-adamw',
  'error_feedback-clipped',
  'error_feedback+non_iid-adamw',
  'local_steps+non_iid-clipped',
)
# The states of format 5, which have norms, and by default a dual variable
FORMAT_5_CASES = (
  *(x for x in CASES if x.endswith('-adamw')),
  'error_feedback-clipped',
)
OF_RELEASE = {
  '4ff12a25': CASES,
  '4be988b2': LATER_CASES,
  '31f84971': SIX_CASES,
  '849b53c3': FORMAT_5_CASES,
}
X = np.sin(np.arange(32 * 8) ** 2).astype(np.float32).reshape(32, 8)
Y = 2 * X[:, :4]


@contextlib.contextmanager
def distributed(case):
  """Yields a new model on four workers, and what `distribute` has returned."""
  variant, optimizer = case.split('-')
  method, *names = variant.split('+')
  options = {x: OPTIONS[x] for x in names}
  devices = keras.distribution.list_devices()[:4]
  parallel = keras.distribution.DataParallel(devices=devices)
  with parallel.scope(), jax.numpy_rank_promotion('allow'):
    keras.utils.set_random_seed(0)
    model = keras.Sequential(
      [
        keras.Input((8,)),
        keras.layers.Dense(16, 'tanh'),
        keras.layers.Dropout(0.1),
        keras.layers.Dense(4),
      ]
    )
    model.compile(OPTIMIZERS[optimizer](), 'mse')
    yield model, dsgd.keras.distribute(model, getattr(dsgd, method), **options)


def train(model, steps):
  """Returns the loss after so many more steps."""
  model.fit(X, Y, epochs=steps, shuffle=False, verbose=0)
  return loss(model)


def loss(model):
  return model.evaluate(X, Y, verbose=0)


def named_leaves(state):
  pairs = jax.tree.leaves_with_path(state)
  return {jax.tree_util.keystr(path): np.asarray(x) for path, x in pairs}

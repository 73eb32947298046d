# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 12. Keras in one call
#
# This notebook trains a Keras model on eight workers, with a fraction of the bytes.
# One call after `compile` adds the method, and `fit` does not change.

# %%
import os

os.environ['KERAS_BACKEND'] = 'jax'

import keras
import matplotlib.pyplot as plt
import numpy as np
from sklearn.datasets import load_digits
from sklearn.model_selection import train_test_split

import jax_dsgd as dsgd

# %% [markdown]
# ## Your model

# %%
images, labels = load_digits(return_X_y=True)
x, test_x, y, test_y = train_test_split(
  np.float32(images) / 16, np.int32(labels), train_size=1408, random_state=0
)
epochs, batch_size = 40, 128
steps = epochs * len(x) // batch_size


def compiled_model():
  keras.utils.set_random_seed(0)
  model = keras.Sequential(
    [
      keras.Input((64,)),
      keras.layers.Dense(128, 'relu'),
      keras.layers.Dropout(0.1),
      keras.layers.Dense(10, 'softmax'),
    ]
  )
  schedule = keras.optimizers.schedules.CosineDecay(0.01, steps)
  model.compile(
    keras.optimizers.AdamW(schedule), 'sparse_categorical_crossentropy'
  )
  return model


def fit(model):
  options = {'validation_data': (test_x, test_y), 'verbose': 0}
  return model.fit(x, y, batch_size, epochs, **options).history['val_loss']


losses = {'plain Keras': fit(compiled_model())}

# %% [markdown]
# ## The same model with a method
#
# The workers are emulated on one device here. On several devices, set
# `keras.distribution.DataParallel` as usual, and leave out the last argument.

# %%
for method in (
  dsgd.quantized_all_reduce,
  dsgd.error_feedback,
  dsgd.local_steps,
):
  model = compiled_model()
  run = dsgd.keras.distribute(model, method, dsgd.runtime.emulate(8))
  losses[method.__name__] = fit(model)

  dense = steps * dsgd.planning.link_bytes(
    'all-reduce', 4 * model.count_params(), 8
  )
  saving = dense / dsgd.ledger.bytes_on_link(run.state)[0]
  print(f'{method.__name__}: the steps send {saving:.0f} times fewer bytes')

# %%
figure, axes = plt.subplots(figsize=(7.5, 4), layout='constrained')
for name, curve in losses.items():
  axes.semilogy(range(1, epochs + 1), curve, label=f'{name}: {curve[-1]:.3f}')
axes.set(
  xlabel='epoch', ylabel='test loss', title='One seed, and one learning rate'
)
axes.legend()
plt.show()

# %% [markdown]
# With `local_steps`, each worker has its own model. Keras evaluates and saves their
# mean, which takes one dense all-reduce per epoch. The saving above leaves that out,
# and with epochs as short as these, it would be most of the traffic.
#
# `verify` checks that the workers compute the gradient and the logs of plain Keras:

# %%
report = run.verify(x[:batch_size], y[:batch_size])

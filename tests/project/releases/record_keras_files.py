"""Records `keras_files.tar.xz`, with KERAS_BACKEND=jax, from 4ff12a25 on; see `record.py`."""

import json

import numpy as np
import record


def write(case, folder):
  weights, whole = keras_files.FILES
  folder.mkdir()
  with keras_files.distributed(case) as (model, run):
    before = keras_files.train(model, keras_files.SAVED)
    model.save_weights(folder / weights)
    model.save(folder / whole)
    np.savez(folder / 'state.npz', **keras_files.named_leaves(run.state))
    after = keras_files.train(model, keras_files.MORE)
  (folder / 'losses.json').write_text(json.dumps([before, after]))


if __name__ == '__main__':
  record.use_this_checkout()
  import keras_files  # Keras starts the backend.

  record.write_cases('keras_files.tar.xz', keras_files.OF_RELEASE, write)

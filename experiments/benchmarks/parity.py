"""Compares GPT-2 and Llama with transformers, as loaded and as exported.

  pip install torch transformers
  python -m experiments.benchmarks.parity [NAME_OR_FOLDER ...]

Each pretrained model is compared as it is loaded. Then it takes an SGD step on one
text, with all weights or with LoRA, and transformers loads its export. So do small
models from scratch. Goals: logits within 1e-3, and losses within 1e-4.
"""

from __future__ import annotations

import importlib
import pathlib
import tempfile
from collections.abc import Sequence

import jax
import numpy as np
import optax
from absl import app
from flax import traverse_util

from experiments.benchmarks import reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd._internal.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora

SOURCES = ('distilbert/distilgpt2', 'HuggingFaceTB/SmolLM2-135M')
_LOGITS = Column('Logit error', '', '.1e')
_LOSS = Detail('Loss error', '', '.1e')


def reference(source: str, tokens: np.ndarray) -> tuple[np.ndarray, float]:
  """Returns the logits and the loss of transformers, in float32."""
  torch = importlib.import_module('torch')
  transformers = importlib.import_module('transformers')
  transformers.logging.disable_progress_bar()
  model, problems = transformers.AutoModelForCausalLM.from_pretrained(
    source, dtype=torch.float32, output_loading_info=True
  )
  if problems['missing_keys']:
    raise ValueError(f'{source} lacks {problems["missing_keys"]}')
  ids = torch.tensor(tokens, dtype=torch.long)
  with torch.no_grad():
    outputs = model.eval()(ids, labels=ids)
  return outputs.logits[:, :-1].numpy(), float(outputs.loss)


def initial(model: models.Model) -> PyTree:
  """Returns the pretrained parameters, and random ones where there are none."""
  loaded = {name: read() for name, read in (model.weights or {}).items()}

  @jax.jit
  def others(key):
    flat = traverse_util.flatten_dict(model.init(key), sep='/')
    return {name: x for name, x in flat.items() if name not in loaded}

  return traverse_util.unflatten_dict(
    others(jax.random.key(0)) | loaded, sep='/'
  )


def trained(
  model: models.Model, data: datasets.Dataset, learning_rate: float
) -> PyTree:
  """Returns the parameters after one SGD step of the adapters, or else of all leaves."""

  def loss(params):
    return models.losses.loss(model, params, data.inputs[:1], data.targets[:1])

  def update(path, gradient):
    is_trained = model.trainable == ('*',) or path[-1].key.startswith('lora_')
    return -learning_rate * is_trained * gradient

  @jax.jit
  def step(params):
    updates = jax.tree.map_with_path(update, jax.grad(loss)(params))
    return optax.apply_updates(params, updates)

  return jax.device_get(step(initial(model)))


def compare(
  model: models.Model,
  params: PyTree,
  data: datasets.Dataset,
  source: str = '',
) -> reporting.Row:
  """Returns the differences from a source, or else from the export."""
  assert model.export is not None
  assert model.token_losses is not None
  inputs = data.inputs[:1]
  targets = data.targets[:1]
  tokens = np.concatenate([inputs, targets[:, -1:]], axis=1)
  with tempfile.TemporaryDirectory() as folder:
    if not source:
      model.export(params, pathlib.Path(folder))
    logits, expected = reference(source or folder, tokens)
  error = float(np.abs(jax.jit(model.apply)(params, inputs) - logits).max())
  loss = float(jax.jit(model.token_losses)(params, inputs, targets).mean())
  return {_LOGITS: error, _LOSS: abs(loss - expected)}


def main(argv: Sequence[str]) -> None:
  """Prints one line per comparison, and fails if a goal is missed."""
  reporting.require(not argv[1:], 'the default models')
  jax.config.update('jax_default_matmul_precision', 'highest')
  rows = []

  def add(name, weights, *args):
    rows.append({'Model': name, 'Weights': weights, **compare(*args)})

  for source in argv[1:] or SOURCES:
    data = corpora.text(tokenizer=source, sequence_length=128)
    full = models.pretrained(data, source=source)
    lora = models.pretrained(data, source=source, lora_rank=8, lora_alpha=16)
    add(source, 'as loaded', full, initial(full), data, source)
    add(source, 'trained, exported', full, trained(full, data, 1e-3), data)
    add(source, 'LoRA, exported', lora, trained(lora, data, 0.1), data)
  data = corpora.text(sequence_length=128)
  small = {
    'GPT-2 without biases': models.gpt2(data, bias=False, context=256),
    'untied Llama': models.llama(
      data, kv_heads=2, tied=False, rope_theta=500.0
    ),
  }
  for name, model in small.items():
    add(name, 'trained, exported', model, trained(model, data, 0.3), data)
  note = f'Losses agree within {max(x[_LOSS] for x in rows):.0e}.'
  reporting.Table('parity', 'parity', rows, note=note).show()
  if not all(x[_LOGITS] <= 1e-3 and x[_LOSS] <= 1e-4 for x in rows):
    raise SystemExit('A goal is missed.')


if __name__ == '__main__':
  app.run(reporting.recordable(main))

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

from jax_dsgd.leaves import PyTree
from jax_dsgd.trainer import models
from jax_dsgd.trainer.data import datasets
from jax_dsgd.trainer.data.text import corpora

SOURCES = ('distilbert/distilgpt2', 'HuggingFaceTB/SmolLM2-135M')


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
  label: str,
  model: models.Model,
  params: PyTree,
  data: datasets.Dataset,
  source: str = '',
) -> bool:
  """Compares with a source, or else with the export; returns whether the goals are met."""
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
  print(
    f'{label:<44} {error:>11.1e} {loss:>9.5f} {expected:>13.5f}', flush=True
  )
  return error <= 1e-3 and abs(loss - expected) <= 1e-4


def main(argv: Sequence[str]) -> None:
  """Prints one line per comparison, and fails if a goal is missed."""
  jax.config.update('jax_default_matmul_precision', 'highest')
  print(f'{"model":<44} {"logit error":>11} {"loss":>9} {"transformers":>13}')
  met = []
  for source in argv[1:] or SOURCES:
    data = corpora.text(tokenizer=source, sequence_length=128)
    full = models.pretrained(data, source=source)
    lora = models.pretrained(data, source=source, lora_rank=8, lora_alpha=16)
    met += [
      compare(source, full, initial(full), data, source),
      compare('  trained, exported', full, trained(full, data, 1e-3), data),
      compare('  LoRA, exported', lora, trained(lora, data, 0.1), data),
    ]
  data = corpora.text(sequence_length=128)
  small = {
    'GPT-2 without biases, exported': models.gpt2(
      data, bias=False, context=256
    ),
    'untied Llama, exported': models.llama(
      data, kv_heads=2, tied=False, rope_theta=500.0
    ),
  }
  for label, model in small.items():
    met.append(compare(label, model, trained(model, data, 0.3), data))
  if not all(met):
    raise SystemExit('A goal is missed.')


if __name__ == '__main__':
  app.run(main)

"""A tiny pretrained model whose chat template ends turns with a new token, and its runs."""

import json
import pathlib
import types

import jax
import numpy as np

from jax_dsgd import trainer
from jax_dsgd.trainer import models
from tests.trainer.data.text import samples

END = 258
CHATS = [samples.chat(*[f'{i}?', 'ok'] * (1 + i % 2)) for i in range(24)]
_TOKENS = np.zeros((1, 128), np.int32)
_DATA = types.SimpleNamespace(inputs=_TOKENS, targets=_TOKENS, outputs=259)


def source(folder, family='llama', **options):
  """Writes a model with random weights that stops at `</s>`."""
  folder = pathlib.Path(folder)
  model = getattr(models, family)(_DATA, width=16, heads=2, **options)
  rng = np.random.default_rng(0)
  params = jax.tree.map_with_path(
    lambda path, x: (path[-1].key == 'scale') + rng.normal(0, 0.3, x.shape),
    jax.eval_shape(model.init, jax.random.key(0)),
  )
  model.export(params, folder)
  generation = {'eos_token_id': 257, 'max_length': 99}
  (folder / 'generation_config.json').write_text(json.dumps(generation))
  return samples.chat_tokenizer(folder, model_max_length=128)


def config(folder, source, variant='chat', **fields):
  """A variant of `finetune` on chats in a folder."""
  optimizer = 'inner' if variant == 'chat' else 'optimizer'
  defaults = {
    'dataset.path': samples.write(
      f'{folder}/train.jsonl', samples.json_lines(CHATS)
    ),
    'dataset.test_path': samples.write(
      f'{folder}/test.jsonl', samples.json_lines(CHATS[:4])
    ),
    'dataset.sequence_length': 96,
    'model.source': source,
    'model.lora_rank': 2,
    f'algorithm.{optimizer}.learning_rate': 0.03,
    'steps': 2,
    'sample_tokens': 0,
  }
  return trainer.load_config(f'finetune:{variant}', defaults | fields)

"""Fine-tunes a pretrained language model on your text.

Claim: an 8-bit all-reduce (`compressed`) fine-tunes distilgpt2 as well as a plain one,
with about a quarter of the bytes. DiLoCo and LoRA send less, and end with a higher loss.

Each of the six methods has a variant of its name, which runs it around AdamW. The
default is `quantized_all_reduce`. `chat` trains LoRA adapters of an instruct model on
a file of messages, with a plain all-reduce or, as in `chat_local_steps`, with any of the
six methods. These variants are not in the sweep.

Results: experiments/results/finetune.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun finetune`
writes the file.

The text is Shakespeare's plays. The learning rates are not tuned, and one seed
cannot rank losses that are close. The sweep downloads 350 MB, and needs 9 GB of
memory.

Time: about a quarter of a CPU hour for the sweep.

Command: `jax-dsgd sweep --config=finetune --workdir=runs/finetune` or one run on
your own text:
`jax-dsgd train --config=finetune --config.dataset.path=my.txt --workdir=run`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import ml_collections

from jax_dsgd.trainer.config import base


def get_config(
  variant: str = 'quantized_all_reduce',
) -> ml_collections.ConfigDict:
  config = base.get_base()
  config.update(
    workers=2,
    steps=32,
    batch_size=2,
    log_every=4,
    eval_every=200,
    eval_batches=8,
    checkpoint_every=200,
    clip_norm=1.0,
    no_decay=('*bias', '*scale'),
  )
  config.dataset = {'name': 'text', 'sequence_length': 128}
  model = {'name': 'pretrained', 'source': 'distilbert/distilgpt2'}
  config.model = model

  # With a constant learning rate, a run can be resumed with more steps.
  adamw = {'name': 'adamw', 'learning_rate': 5e-5, 'weight_decay': 0.01}
  allreduce = {'name': 'data_parallel', 'inner': adamw}
  of_adapters = {**allreduce, 'inner': {**adamw, 'learning_rate': 1e-3}}
  compressed = {
    **allreduce,
    'mean': {
      'name': 'compressed_mean',
      'compressor': {'name': 'scaled_blocks', 'bits': 8},
      'memory': {'name': 'none'},
    },
  }
  chat = {
    'dataset': {'name': 'text', 'sequence_length': 256, 'document_mask': True},
    'model': {
      **model,
      'source': 'HuggingFaceTB/SmolLM2-135M-Instruct',
      'lora_rank': 8,
    },
  }
  variants: dict[str, dict[str, Any]] = {
    'allreduce': {'algorithm': allreduce},
    'compressed': {'algorithm': compressed},
    'diloco': {'algorithm': {'name': 'diloco', 'inner': adamw, 'period': 8}},
    **base.methods(adamw),
    'lora': {'algorithm': of_adapters, 'model': {**model, 'lora_rank': 8}},
    'chat': {**chat, 'algorithm': of_adapters},
    **{
      f'chat_{name}': chat | x
      for name, x in base.methods(of_adapters['inner']).items()
    },
    # A few steps of a small model without a download, for the tests.
    'smoke': {
      'algorithm': compressed,
      'dataset': {'name': 'text', 'sequence_length': 16},
      'model': {'name': 'gpt2', 'width': 8, 'depth': 2, 'heads': 2},
      'steps': 4,
    },
  }
  return base.select(config, variants, variant)


def sweep(add: Callable[..., None]) -> None:
  """Runs a plain all-reduce, then three ways to send less."""
  for variant in ('allreduce', 'compressed', 'diloco', 'lora'):
    add(variant=variant)

"""Pretraining GPT-2 and Llama: FSDP inside slices, and fewer bytes between them.

Claim: streaming DiLoCo sends 24 times fewer bytes than an all-reduce in every
step, one fragment at a time. In a run of only 20 rounds, its loss is higher.

Results: experiments/results/pretrain.json in the repository, shown on this
experiment's page in the documentation. `python -m experiments.rerun pretrain`
writes the file.

The sweep trains a Llama of 39,104 parameters on the bytes of Shakespeare's plays,
without tuning, and needs no download. Each of the six methods has a variant of its name,
which runs it around Muon, and `muon` is their dense baseline. These seven are not in the
sweep. The default is `quantized_all_reduce`.

The variants `gpt2_124m` and `llama_1b` are for four slices of 16 chips. With a suffix,
as in `llama_1b_quantized_all_reduce`, they run any of the six methods in place of streaming
DiLoCo, and the suffix `_dense` gives the baseline. docs/cluster.md shows how to launch them.
They download a tokenizer, and train on 10 and 21 billion tokens; pass a corpus with
`--config.dataset.path`. They have been compiled but not trained, so their
hyperparameters are not tuned:

  jax-dsgd aot --topology=v5e:4x4 --slices=4 --config=pretrain:llama_1b

This takes a few CPU minutes. experiments/README.md has the figures.

Time: a few CPU minutes for the sweep.

Command: `jax-dsgd sweep --config=pretrain --workdir=runs/pretrain`, or one run:
`jax-dsgd train --config=pretrain:streaming --workdir=runs/streaming`.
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
    workers=4,
    steps=480,
    batch_size=32,
    log_every=24,
    eval_every=240,
    checkpoint_every=480,
    eval_batches=64,
    clip_norm=1.0,
    no_decay=('*bias', '*scale'),
  )
  config.dataset = {'name': 'text', 'path': '', 'sequence_length': 32}
  config.model = {
    'name': 'llama',
    'width': 32,
    'depth': 2,
    'heads': 2,
    'kv_heads': 1,
  }

  adamw = _adamw(config, 0.01)
  streaming = _streaming(adamw, 24)
  variants: dict[str, dict[str, Any]] = {
    'data_parallel': {'algorithm': {'name': 'data_parallel', 'inner': adamw}},
    'diloco': {
      'algorithm': {
        'name': 'diloco',
        'inner': adamw,
        'period': 24,
        'outer_rate': 0.4,
      }
    },
    'streaming': {'algorithm': streaming},
    **_with_muon(config),
    **_full_size(config),
    # A few steps, for the tests.
    'smoke': {
      'algorithm': streaming,
      'steps': 24,
      'batch_size': 8,
      'eval_batches': 4,
    },
  }
  return base.select(config, variants, variant)


def _with_muon(config: ml_collections.ConfigDict) -> dict[str, dict[str, Any]]:
  """Returns dense Muon, and the six methods around it."""
  # After a shorter warmup, attention saturates on some seeds.
  muon = {'name': 'muon_adamw', 'learning_rate': _schedule(config, 0.03, 5)}
  variants = {
    'muon': {'algorithm': {'name': 'data_parallel', 'inner': muon}},
    **base.methods(muon),
  }
  return {name: x | {'no_decay': None} for name, x in variants.items()}


def _full_size(config: ml_collections.ConfigDict) -> dict[str, dict[str, Any]]:
  """Returns the variants for four TPU slices, with 524,288 tokens per step."""
  pod = {
    'runtime': 'mesh',
    'log_every': 10,
    'eval_every': 1000,
    'checkpoint_every': 1000,
    'checkpoint_minutes': 15.0,
    'keep_checkpoints': 4,
    'keep_every': 5000,
  }
  text = {'name': 'text', 'path': '', 'test_fraction': 0.005}
  gpt2 = {
    'shards': 16,
    'steps': 20_000,
    'batch_size': 512,
    'dataset': {
      **text,
      'tokenizer': 'openai-community/gpt2',
      'sequence_length': 1024,
    },
    'model': {
      'name': 'gpt2',
      'width': 768,
      'depth': 12,
      'heads': 12,
      'vocabulary': 50_304,  # 50,257, padded to a multiple of 128
      'dtype': 'bfloat16',
      'remat': True,
    },
    'algorithm': _streaming(_adamw(config, 6e-4), 100),
  }
  llama = {
    'shards': 16,
    'steps': 40_000,
    'batch_size': 256,
    'dataset': {
      **text,
      'tokenizer': 'HuggingFaceTB/SmolLM2-135M',
      'sequence_length': 2048,
    },
    'model': {
      'name': 'llama',
      'width': 2048,
      'depth': 20,
      'heads': 16,
      'kv_heads': 4,
      'mlp_width': 5632,
      'dtype': 'bfloat16',
      'remat': True,
    },
    'algorithm': _streaming(_adamw(config, 4e-4), 100),
  }
  sizes = {'gpt2_124m': pod | gpt2, 'llama_1b': pod | llama}
  variants = dict(sizes)
  for size, fields in sizes.items():
    adamw = fields['algorithm']['inner']
    dense = {'algorithm': {'name': 'data_parallel', 'inner': adamw}}
    for name, call in {'dense': dense, **base.methods(adamw)}.items():
      variants[f'{size}_{name}'] = fields | call
  return variants


def _schedule(
  config: ml_collections.ConfigDict, peak: float, parts: int
) -> dict[str, Any]:
  """Returns a warmup over one of so many parts of the steps, and a cosine decay to a tenth."""
  steps = config.get_ref('steps')
  return {
    'name': 'warmup_cosine_decay_schedule',
    'init_value': 0.0,
    'peak_value': peak,
    'warmup_steps': steps // parts,
    'decay_steps': steps,
    'end_value': peak / 10,
  }


def _adamw(config: ml_collections.ConfigDict, peak: float) -> dict[str, Any]:
  """Returns AdamW with a warmup over 5 % of the steps."""
  return {
    'name': 'adamw',
    'learning_rate': _schedule(config, peak, 20),
    'b2': 0.95,
    'weight_decay': 0.1,
  }


def _streaming(inner: dict[str, Any], period: int) -> dict[str, Any]:
  return {
    'name': 'streaming_diloco',
    'inner': inner,
    'period': period,
    'fragments': 4,
    'stacked': 'blocks/*',
  }


def sweep(add: Callable[..., None]) -> None:
  """Runs a small Llama with an all-reduce in every step, DiLoCo and streaming DiLoCo."""
  add(variant='data_parallel')
  add(variant='diloco')
  add(variant='streaming')

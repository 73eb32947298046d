"""The variants of the four families, together with the other features of the trainer."""

import numpy as np
import pytest

from jax_dsgd import trainer
from jax_dsgd.trainer.assembly import build

pytestmark = pytest.mark.slow
every_family = pytest.mark.parametrize(
  'family', ['top_k', 'signs', 'vote', 'gossip']
)


@every_family
def test_muon_trains_scanned_layers_on_shards_beside_frozen_leaves(
  family, tmp_path
):
  fields = {
    'workers': 2,
    'runtime': 'mesh',
    'shards': 2,
    'per_shard': True,
    'frozen': '*scale',
    'steps': 20,
    'log_every': 10,
    'checkpoint_every': 10,
    'eval_batches': 2,
  }
  summary = trainer.run(
    trainer.load_config(f'pretrain:{family}', fields), tmp_path
  )
  assert summary['test_loss'] < np.log(257) - 1
  assert summary['bytes_sent'] < 20 * 4 * summary['entries'] / 10


@every_family
def test_finetune_has_the_family_around_adamw_with_lora(family):
  small = {'name': 'gpt2', 'width': 8, 'depth': 2, 'heads': 2, 'lora_rank': 2}
  config = trainer.load_config(f'finetune:{family}', {'model': small})
  assert config.algorithm.inner.name == 'adamw'
  assert 0 < build.experiment(config).entries < 1000

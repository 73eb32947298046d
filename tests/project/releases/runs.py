"""The runs of a user of the trainer, from release 0bd8b73 on, and the files that they read.

The stored workdirs are of these runs, so their numbers must not change. All paths
are relative to the folder of a release's stored files.
"""

import gzip
import json
import pathlib

from jax_dsgd import trainer
from jax_dsgd.trainer import sweeps

MIDDLE = 4  # The step of the first checkpoint
_SHORT = {
  'workers': 2,
  'steps': 8,
  'log_every': 2,
  'eval_every': 4,
  'checkpoint_every': MIDDLE,
}
_SMALL = {'model': {'name': 'mlp', 'hidden': (4,)}}
_TEXT = {
  'batch_size': 4,
  'eval_batches': 2,
  'sample_tokens': 8,
  'dataset.path': 'inputs/sums.txt',
  'dataset.sequence_length': 8,
}
# The source is the export of the run 'text', with its tokenizer.
_LORA_MODEL = {
  'model': {'name': 'pretrained', 'source': 'exports/text', 'lora_rank': 2},
}
_LORA = _LORA_MODEL | {'algorithm.inner.learning_rate': 0.02}
_PIPELINES = {
  'machines': ((0, 1), (2,)),
  'layers': ((1, 1), (2,)),
  'micro_batches': (3, 1),
}
_FAMILIES = _SHORT | {
  'batch_size': 8,
  'eval_batches': 2,
  'sample_tokens': 8,
  'dataset.sequence_length': 16,
  'dataset.roles': 8,
  'model.width': 8,
}

# By the name of the workdir: a shipped config, and overrides
RUNS = {
  'digits': ('digits:topk', _SHORT | _SMALL),
  'table': (
    'digits:choco',
    _SHORT
    | _SMALL
    | {
      'workers': 4,
      'batch_size': 8,
      'dataset': {'name': 'arrays', 'path': 'inputs/table.csv'},
    },
  ),
  'adds': ('adds:smoke', _SHORT | {'workers': 4}),
  'stragglers': ('stragglers:smoke', _SMALL),
  'text': (
    'pretrain:smoke',
    _SHORT
    | _TEXT
    | {
      'dataset.tokenizer': 'characters',
      'model.width': 8,
      'model.mlp_width': 16,
      'algorithm.period': 4,
      'algorithm.fragments': 2,
    },
  ),
  'lora': ('finetune:lora', _SHORT | _TEXT | _LORA),
  'sharded': (
    'finetune:smoke',
    _SHORT | _TEXT | {'runtime': 'mesh', 'shards': 2, 'per_shard': True},
  ),
  'pipelines': (
    'finetune:lora',
    _SHORT | _TEXT | _LORA | {'runtime': 'mesh', 'pipelines': _PIPELINES},
  ),
  'lora_on_ray': (
    'finetune:diloco',
    _SHORT
    | _TEXT
    | _LORA
    | {
      'runtime': 'ray',
      'algorithm.period': 2,
    },
  ),
  'digits_on_ray': ('digits:allreduce', _SHORT | _SMALL | {'runtime': 'ray'}),
  'asynchronous': ('asynchronous:smoke', _SMALL),
  'replay': ('stragglers:smoke', _SMALL | {'checkpoint_every': 20}),
  'vote': ('families:vote', _FAMILIES),
  'signs_on_sites': ('families:signs', _FAMILIES | {'runtime': 'ray'}),
  'gossip': ('families:gossip', _FAMILIES | {'workers': 4}),
  'top_k': ('families:top_k', _FAMILIES),
  'vote_with_decay': (
    'finetune:vote',
    _SHORT | _TEXT | _LORA_MODEL | {'algorithm.learning_rate': 0.002},
  ),
}
# Runs of the five methods, whose recipes may improve
METHODS = {
  'compression': ('methods:compression', _FAMILIES),
  'delayed_on_sites': (
    'methods:error_feedback',
    _FAMILIES | {'runtime': 'ray', 'algorithm.delay': 1},
  ),
  'sign_momentum': (
    'finetune:sign_momentum',
    _SHORT | _TEXT | _LORA_MODEL | {'algorithm.optimizer.learning_rate': 0.01},
  ),
  'skewed_gossip': (
    'methods:gossip',
    _FAMILIES | {'workers': 4, 'algorithm.non_iid': True},
  ),
  'sharded_local_steps': (
    'methods:local_steps',
    _FAMILIES | {'runtime': 'mesh', 'shards': 2, 'algorithm.period': 3},
  ),
  'local_steps_on_sites': (
    'methods:local_steps',
    _FAMILIES | {'runtime': 'ray', 'algorithm.period': 3},
  ),
}
# The same with arguments and fields that e5a10ce7 added
OPTIONS = {
  'narrow_state': (
    'methods:error_feedback',
    _FAMILIES | {'algorithm.state_dtype': 'bfloat16'},
  ),
  'own_outer': (
    'methods:local_steps',
    _FAMILIES
    | {
      'algorithm.period': 3,
      'algorithm.outer': {'name': 'sgd', 'learning_rate': 0.7, 'momentum': 0.9},
    },
  ),
}
# The call, the field and the compositions that 4be988b2 added
_COMPOSED = _SHORT | _SMALL | {'workers': 4}
_ROUNDS = _COMPOSED | {'algorithm.period': 3}
ADDITIONS = {
  'quantized': (
    'methods:quantized_all_reduce',
    _FAMILIES | {'algorithm.bits': 8},
  ),
  'mean_norm': ('compose:two_levels', _COMPOSED | {'clip_mean_norm': 0.5}),
  'gossip_in_rounds': ('compose:gossip_in_rounds', _ROUNDS),
  'vote_in_rounds': ('compose:vote_in_rounds', _ROUNDS),
  'by_group': ('compose:by_group', _COMPOSED),
}
# The fields that 31f84971 added
_ADAMW = {'optimizer': {'name': 'adamw', 'learning_rate': 0.01}}
_CLIPPED = _COMPOSED | {'clip_norm': 1.0, 'batch_size': 16}
CHECKPOINTING = {
  'new_batch': (
    'digits:allreduce',
    _CLIPPED
    | {
      'algorithm': {'name': 'error_feedback', 'non_iid': True, **_ADAMW},
      'batch_size': 12,
      'new_batch': True,
    },
  ),
  'kept': (
    'digits:allreduce',
    _CLIPPED
    | {
      'algorithm': {'name': 'local_steps', 'period': 3, **_ADAMW},
      'keep_checkpoints': 1,
      'keep_every': MIDDLE,
      'checkpoint_minutes': 30,
    },
  ),
}
# The overrides with which a run has trained up to its first checkpoint
FIRST_HALF = {'new_batch': {'batch_size': 16, 'new_batch': False}}
# Runs of 31f84971 whose defaults or readers the next release replaced
_LEARNED = {'learning_rate': 0.1, 'period': 2}
REPLACED = {
  'lopt_a': (
    'digits:allreduce',
    _COMPOSED | {'algorithm': {'name': 'lopt_a', **_LEARNED}},
  ),
  'lagg_a': (
    'digits:allreduce',
    _SHORT
    | _SMALL
    | {'workers': 8, 'algorithm': {'name': 'lagg_a', **_LEARNED}},
  ),
  'windows_table': (
    'digits:allreduce',
    _COMPOSED
    | {
      'batch_size': 8,
      'dataset': {'name': 'arrays', 'path': 'inputs/windows.csv.gz'},
    },
  ),
  'records': (
    'pretrain:smoke',
    RUNS['text'][1] | {'dataset.path': 'inputs/records.json'},
  ),
}
RUNS |= METHODS | OPTIONS | ADDITIONS | CHECKPOINTING | REPLACED
# The states and the fields of format 5, which 849b53c3 added
FORMAT_5 = {
  'validation': (
    'digits:allreduce',
    _CLIPPED
    | {'algorithm': {'name': 'error_feedback', **_ADAMW}, 'validation': True},
  ),
  'clipped_rounds': (
    'digits:allreduce',
    _CLIPPED | {'algorithm': {'name': 'local_steps', 'period': 3, **_ADAMW}},
  ),
  'quantized_on_sites': (
    'methods:quantized_all_reduce',
    _FAMILIES | {'runtime': 'ray'},
  ),
}
RUNS |= FORMAT_5
# The workdirs that each release stored. From 0719e36 on, 'lora_on_ray' runs across sites.
OF_RELEASE = {
  '0bd8b73': (
    'digits table adds stragglers text lora sharded pipelines lora_on_ray '
    'digits_on_ray asynchronous'
  ).split(),
  '0719e36': (
    'table replay text sharded pipelines lora_on_ray asynchronous vote '
    'signs_on_sites gossip top_k vote_with_decay'
  ).split(),
  '0b032b8': [
    *'table replay text pipelines lora_on_ray asynchronous'.split(),
    *METHODS,
  ],
  'e5a10ce7': [
    *'table replay text pipelines lora_on_ray asynchronous'.split(),
    *METHODS,
    *OPTIONS,
  ],
}
OF_RELEASE['4ff12a25'] = OF_RELEASE['e5a10ce7']
OF_RELEASE['4be988b2'] = list(ADDITIONS)
OF_RELEASE['31f84971'] = ['gossip', *CHECKPOINTING, *REPLACED]
OF_RELEASE['849b53c3'] = ['table', 'asynchronous', *FORMAT_5]
# These also stored a sweep, traces and every algorithm. Later ones store only what is new.
COMPLETE = ('0bd8b73', '0719e36', '0b032b8', 'e5a10ce7', '4ff12a25')


def config(name):
  return trainer.load_config(*RUNS[name])


def sweep():
  """The first two runs of a shipped sweep."""
  return sweeps.settings('digits', _SHORT | _SMALL | {'steps': MIDDLE})[:2]


def write_inputs():
  folder = pathlib.Path('inputs')
  folder.mkdir()
  sums = (f'{a} plus {b} is {a + b}.\n' for a in range(9) for b in range(9))
  (folder / 'sums.txt').write_text(''.join(sums))
  colors = ('red', 'green', 'blue')
  rows = (
    f'{i * 7 % 11 / 4},{colors[i % 3]},{"yes" if i % 5 < 2 else "no"}\n'
    for i in range(200)
  )
  (folder / 'table.csv').write_text('size,color,label\n' + ''.join(rows))

  # As a German Excel saves a table
  colors = ('weiß', 'grün', 'blau')
  rows = (
    f'{i * 7 % 11},5;{colors[i % 3]};{"ja" if i % 5 < 2 else "nein"}\r\n'
    for i in range(200)
  )
  table = ('Größe;Farbe;Klasse\r\n' + ''.join(rows)).encode('cp1252')
  (folder / 'windows.csv.gz').write_bytes(gzip.compress(table, mtime=0))
  records = [{'text': f'{a} × 7 = {a * 7}'} for a in range(99)]
  (folder / 'records.json').write_text(json.dumps(records))

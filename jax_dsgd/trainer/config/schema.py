"""The fields of a config. Defaults, validation, resuming and the docs read this table."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping
from typing import Any

from jax_dsgd._internal import checks
from jax_dsgd.trainer.config import errors, kinds, layouts, ray_fields

ENGINES = kinds.ENGINES
Field = kinds.Field

# A config that is not made from the base may leave these out.
_OPTIONAL = {
  'loss': Field(
    kinds.TEXT,
    None,
    "Your own `'module:function'`, from outputs and targets to the loss of each example or target.",
  ),
  'metrics': Field(
    kinds.TEXT,
    None,
    'Like `loss`, but it returns a dict. The mean of each entry is logged as `test_NAME`.',
    may_change=True,
  ),
  'state_metrics': Field(
    kinds.TEXT,
    None,
    "A `'module:function'` from the method's state, with one row per worker, to a dict of scalars. "
    'Each log step has them as `state_NAME`.',
    may_change=True,
  ),
  'clip_norm': Field(
    kinds.POSITIVE,
    None,
    'Clips gradients to this global norm. `data_parallel` and the six methods take the norm of '
    "the mean gradient, and other algorithms that of each worker's own.",
  ),
  'clip_mean_norm': Field(
    kinds.POSITIVE,
    None,
    'Like `clip_norm`, but the estimate of the norm waits for a small all-reduce in every step. '
    'The methods need only `clip_norm`.',
  ),
  'local_statistics': Field(
    kinds.BOOL,
    False,
    "Batch normalization sees only each worker's own examples, which saves its all-reduces. Sites, "
    'clusters and sampled clients require it.',
  ),
  'accumulation': Field(
    kinds.COUNT,
    1,
    'Gradient accumulation: the micro-batches into which a worker cuts its part of `batch_size`.',
    may_change=True,
  ),
  'offload': Field(
    kinds.BOOL,
    False,
    'Keeps the anchor and outer state of local steps in host memory (`Workers.init`).',
    may_change=True,
  ),
  'sharding': Field(
    kinds.OBJECT,
    None,
    "How a worker's model is split over its `shards`. `{'name': 'planned'}` asks "
    '`planning.plan_shardings`.',
    may_change=True,
  ),
  'pipelines': Field(
    kinds.Type('dict', layouts.check),
    None,
    'Trains on uneven pipelines, as `jax-dsgd plan` prints them: `machines` and `layers` of '
    "each pipeline's stages, its `micro_batches`, and the machines that are `lost`.",
    may_change=True,
  ),
  'no_decay': Field(
    kinds.PATTERNS,
    None,
    "The leaves that an optax optimizer's weight decay skips, as in `('*bias', '*scale')`.",
  ),
  'frozen': Field(
    kinds.PATTERNS,
    None,
    'Leaves that are not trained. They are not sent, and have no optimizer state.',
  ),
  'initial_weights': Field(
    kinds.TEXT,
    None,
    "A workdir whose averaged model the run starts from, or safetensors with the leaves' names.",
  ),
  'start_from': Field(
    kinds.TEXT,
    None,
    "A workdir whose run this one continues under another method, with its model, its optimizer's "
    'state, its step and its position in the data.',
  ),
  'new_schedule': Field(
    kinds.BOOL,
    False,
    'Lets a run resume with other learning rates or schedules. They continue at its step.',
    may_change=True,
  ),
  'new_batch': Field(
    kinds.BOOL,
    False,
    'Lets a run resume, or begin at `start_from`, with another `batch_size`.',
    may_change=True,
  ),
  'new_code': Field(
    kinds.BOOL,
    False,
    'Lets a run resume after you have changed the code of a function that it names.',
    may_change=True,
  ),
  'validation': Field(
    kinds.BOOL,
    False,
    'Holds out a tenth of the training data, and evaluates on it in place of the test set.',
  ),
  'keep_checkpoints': Field(
    kinds.COUNT,
    None,
    'How many of the newest checkpoints are kept. `None` means 2, or on a resume the stored value.',
    may_change=True,
  ),
  'keep_every': Field(
    kinds.COUNT,
    None,
    'Multiples of this step are saved, and never deleted. A resume keeps the stored value.',
    may_change=True,
  ),
  'checkpoint_minutes': Field(
    kinds.POSITIVE,
    None,
    'Also saves if no checkpoint is younger than this. It overrides `checkpoint_seconds`.',
    may_change=True,
  ),
  'eval_batches': Field(
    kinds.COUNT,
    None,
    'Caps an evaluation at so many times `batch_size` examples, evenly spaced in the test set.',
    may_change=True,
  ),
  'log_attention_logit': Field(
    kinds.BOOL,
    False,
    'Evaluations also log `max_attention_logit`, the largest logit of any layer and head.',
    may_change=True,
  ),
  'sample_tokens': Field(
    kinds.NATURAL,
    32,
    'The tokens that a run on `text` generates at the end.',
    may_change=True,
  ),
  'peak_flops': Field(
    kinds.POSITIVE,
    None,
    'The FLOP/s of one device, for MFU. Common TPUs and GPUs are known.',
    may_change=True,
  ),
  'profile': Field(
    kinds.WINDOW,
    None,
    "Runs JAX's profiler from step `start` to step `stop`, into the workdir's `profile`.",
    may_change=True,
  ),
  'tracker': Field(
    kinds.OBJECT,
    None,
    "Where metrics go besides TensorBoard, such as `{'name': 'wandb'}`.",
    may_change=True,
  ),
  **ray_fields.FIELDS,
}

FIELDS = {
  'seed': Field(
    kinds.NATURAL,
    0,
    'Seeds the initial model, the split, the batches and the algorithm.',
  ),
  'workers': Field(kinds.COUNT, 8, 'The number of workers.', may_change=True),
  'clients': Field(
    kinds.COUNT,
    8,
    'The number of parts of the data. It follows `workers`; set it if the feed samples clients.',
    may_change=True,
  ),
  'runtime': Field(
    kinds.RUNTIME,
    'emulate',
    '`emulate`: all workers on one device. `mesh`: one device per worker. '
    '`emulate_on_mesh`: emulated workers, spread over all devices. '
    '`ray`: one process per worker, which are sites unless a policy schedules them.',
    may_change=True,
  ),
  'shards': Field(
    kinds.COUNT,
    1,
    "Devices per worker, on a mesh or a site. Each holds a shard of the worker's model.",
    may_change=True,
  ),
  'per_shard': Field(
    kinds.BOOL,
    False,
    'Each device compresses and sends its own shard of the model (`Workers.per_shard`). The six '
    'methods do so without it.',
  ),
  'steps': Field(
    kinds.COUNT,
    100,
    'Training steps; for a parameter server, pushes.',
    may_change=True,
  ),
  'batch_size': Field(kinds.COUNT, 256, 'Examples per step, over all workers.'),
  'label_smoothing': Field(
    kinds.FRACTION, 0.0, 'The label smoothing of the training loss.'
  ),
  'log_every': Field(
    kinds.COUNT,
    10,
    'Steps per line of `metrics.jsonl`, which has their mean loss.',
    may_change=True,
  ),
  'eval_every': Field(
    kinds.COUNT,
    50,
    'Steps between evaluations on the test set. The last step is evaluated too.',
    may_change=True,
  ),
  'checkpoint_every': Field(
    kinds.COUNT,
    100,
    'Steps between checkpoints. The last step is saved too.',
    may_change=True,
  ),
  'whole_rounds': Field(
    kinds.BOOL,
    False,
    'Compiles each round of local steps as one program, so that communication can overlap with '
    'training (`runtime.one_round`). `steps` and all intervals must be multiples of the period.',
  ),
  'skip_nonfinite': Field(
    kinds.BOOL,
    False,
    'All workers skip a step in which any gradient is not finite.',
  ),
  'dataset': Field(
    kinds.OBJECT, {'name': 'digits'}, 'The training and test data.'
  ),
  'split': Field(
    kinds.OBJECT, {'name': 'iid'}, 'How the data is partitioned over clients.'
  ),
  'feed': Field(
    kinds.OBJECT,
    {'name': 'own_parts'},
    'Which examples each worker gets at each step.',
  ),
  'model': Field(kinds.OBJECT, {'name': 'mlp'}, 'The model.'),
  'algorithm': Field(
    kinds.OBJECT,
    {'name': 'allreduce_sgd', 'learning_rate': 0.1},
    'One of the six methods (`quantized_all_reduce`, `error_feedback`, `local_steps`, '
    '`compression`, `sign_momentum`, `gossip`) around an `optimizer`, `data_parallel`, one of '
    '`algorithms`, or with a cluster or on Ray one of `servers`.',
  ),
  'evaluation': Field(
    kinds.OBJECT,
    {'name': 'trained_model'},
    'Which model is evaluated on the test set.',
  ),
  'cluster': Field(
    kinds.OBJECT,
    None,
    'The machines on which time is simulated. On Ray, tasks are slowed to its compute times.',
  ),
  'policy': Field(kinds.OBJECT, None, 'Who waits for whom on the cluster.'),
  'local_steps': Field(
    kinds.COUNT,
    1,
    'Steps per round or push on the cluster, unless the policy decides.',
  ),
  **_OPTIONAL,
}

# These say only which checkpoints there are. A finished run may have had other values.
KEEPING = ('keep_checkpoints', 'keep_every', 'checkpoint_minutes')
# A workdir stores these as False.
ONCE = ('new_schedule', 'new_batch', 'new_code')
_SECRET_NAME = re.compile(
  r'(?i)(.*_)?(api_?key|password|secret(_key)?|(access|auth|hf)_(key|token))'
)
_SECRET_TEXT = re.compile(r'hf_\w{30,}|\w+://[^/@\s]+:[^/@\s]+@')
# The fields that not every engine follows
_ONLY_ON = {
  ('spmd',): 'sharding per_shard offload start_from new_batch state_metrics',
  (
    'spmd',
    'sites',
  ): 'shards whole_rounds skip_nonfinite evaluation clip_mean_norm',
  ('pipelined',): 'pipelines',
  ('spmd', 'replay', 'ray', 'sites'): 'accumulation',
  ('ray', 'sites'): 'address resources timeout restarts',
  ('sites',): (
    'min_sites hosts whole_state checkpoint_seconds site_data takeover balance site_weights'
  ),
  ('spmd', 'replay', 'ray'): 'cluster policy local_steps',
  ('spmd', 'pipelined', 'replay'): 'profile peak_flops',
  ('spmd', 'pipelined', 'replay', 'sites'): ' '.join(KEEPING),
}
FIELDS |= {
  name: FIELDS[name]._replace(engines=engines)
  for engines, names in _ONLY_ON.items()
  for name in names.split()
}


def is_on_ray(settings: Mapping[str, Any]) -> bool:
  """Returns whether a config runs on Ray."""
  return settings.get('runtime') == 'ray'


def weights_field(settings: Mapping[str, Any]) -> str:
  """Returns the field that says where a config's first weights come from."""
  return 'start_from' if settings.get('start_from') else 'initial_weights'


def defaults(table: Mapping[str, Field]) -> dict[str, Any]:
  """Returns a copy of the default of each field."""
  return {name: copy.deepcopy(field.default) for name, field in table.items()}


def completed(settings: Mapping[str, Any]) -> dict[str, Any]:
  """Returns a config with the defaults of the optional fields that it leaves out."""
  return dict(settings) | defaults(_OPTIONAL) | dict(settings)


def check(settings: Mapping[str, Any], table: Mapping[str, Field]) -> None:
  """Checks that a config has exactly the fields of a table, with values of their types.

  Raises:
    errors.ConfigError: the first error, in one line that names the field.
  """
  refuse_secrets(settings)
  with errors.config_errors():
    for name in settings:
      checks.choice('a field of config', name, sorted(table))
    for name, field in table.items():
      if name not in settings:
        raise ValueError(f'config must have the field {name!r}')
      value = settings[name]
      if value is None and field.default is None:
        continue
      if field.type.per_worker:
        kinds.check_each(
          f'config.{name}', value, field.type, settings['workers']
        )
      else:
        field.type.check(f'config.{name}', value)


def refuse_secrets(value: Any, field: str = 'config') -> None:
  """Raises `errors.ConfigError` for a key, a token or a password, without showing it."""
  if isinstance(value, Mapping | list | tuple):
    for name, x in (
      value.items() if isinstance(value, Mapping) else enumerate(value)
    ):
      refuse_secrets(x, f'{field}.{name}')
  elif value and isinstance(value, str):
    if _SECRET_NAME.fullmatch(field.rpartition('.')[2]) or _SECRET_TEXT.match(
      value
    ):
      raise errors.ConfigError(
        f'{field} must not hold a secret, since a config is stored and logged: pass it in an '
        'environment variable, such as WANDB_API_KEY or HF_TOKEN'
      )

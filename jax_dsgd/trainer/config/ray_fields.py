"""The fields of a config that say how it runs on Ray. They are part of `schema.FIELDS`."""

from __future__ import annotations

from jax_dsgd.trainer.config import kinds
from jax_dsgd.trainer.config.kinds import Field

FIELDS = {
  'address': Field(
    kinds.TEXT,
    'local',
    'On Ray: `HOST:PORT` of a cluster, `auto`, or `local` to start one on loopback.',
    may_change=True,
  ),
  'resources': Field(
    kinds.RESOURCES,
    None,
    "On Ray: what each worker requests, such as `{'GPU': 1}`; by default an accelerator per "
    'shard if there are any. Sites may have a list, with one such dict each.',
    may_change=True,
  ),
  'timeout': Field(
    kinds.POSITIVE,
    120.0,
    'On Ray: the seconds per task, step or exchange, without compilation, after which an actor '
    'is restarted.',
    may_change=True,
  ),
  'restarts': Field(
    kinds.NATURAL,
    10,
    'On Ray: how often each actor may be restarted. For a site, only losses in a row count.',
    may_change=True,
  ),
  'min_sites': Field(
    kinds.COUNT,
    None,
    'Across sites: the minimum number of sites. Training pauses while fewer are connected. By '
    'default it starts with all, and continues with any number unless sites have their own data.',
    may_change=True,
  ),
  'hosts': Field(
    kinds.COUNT,
    1,
    'Across sites: the processes of a site, as for a TPU slice. Each has `shards / hosts` devices.',
    may_change=True,
  ),
  'whole_state': Field(
    kinds.BOOL,
    None,
    'Across sites: whether checkpoints hold the state of every site, for a bit-exact resume. '
    'Otherwise they hold only what a joiner copies. `None` means `True` for a new run, and the '
    'stored setting for a resumed one.',
    may_change=True,
  ),
  'checkpoint_seconds': Field(
    kinds.POSITIVE,
    900.0,
    'Across sites: a checkpoint also begins this long after the last one has ended.',
    may_change=True,
  ),
  'site_data': Field(
    kinds.PATTERNS._replace(text='paths'),
    None,
    'Across sites: the path that each site reads in place of `dataset.path`. `dataset` is then '
    'a shared sample, which fixes the classes, columns, scales and vocabulary.',
    may_change=True,
  ),
  'takeover': Field(
    kinds.BOOL,
    None,
    'Across sites: whether sites compute the batches of absent and slower ones. `None` means '
    '`True` for a new run, and the stored setting for a resumed one.',
    may_change=True,
  ),
  'balance': Field(
    kinds.COUNT,
    None,
    "Across sites: the micro-batches in a site's part of `batch_size`. The driver then divides "
    'those of all sites by measured speed.',
  ),
  'site_weights': Field(
    kinds.POSITIVE._replace(per_worker=True),
    None,
    "Across sites: the relative weight of each site's data. By default all are equal.",
    may_change=True,
  ),
}

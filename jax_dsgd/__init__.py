"""Communication-efficient, decentralized and asynchronous SGD.

Apart from parameter servers (`servers`), methods are optax transforms. The same
code runs on one chip, on a mesh and on a pod: see `runtime`.
"""

from jax_dsgd import (
  actors,
  algorithms,
  checkpoint,
  clusters,
  codes,
  compressors,
  learned,
  ledger,
  memories,
  parallel,
  planning,
  plots,
  processes,
  runtime,
  servers,
  simulation,
  topologies,
  transforms,
)
from jax_dsgd.compat import library as _old_names

__all__ = (
  'actors',
  'algorithms',
  'checkpoint',
  'clusters',
  'codes',
  'compressors',
  'learned',
  'ledger',
  'memories',
  'parallel',
  'planning',
  'plots',
  'processes',
  'runtime',
  'servers',
  'simulation',
  'topologies',
  'transforms',
)

__version__ = '0.4.0'

_old_names.install()

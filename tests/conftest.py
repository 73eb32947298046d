"""One set-up for every test: eight virtual CPU devices, no silent rank promotion, a warm cache."""

import contextlib
import errno
import gc
import os
import pathlib
import secrets
import types

import hypothesis
import jax
import pytest

from tests import object_store

# Processes that a test starts inherit the platform. A test run on an
# accelerator names it.
jax.config.update(
  'jax_platforms', os.environ.setdefault('JAX_PLATFORMS', 'cpu')
)
jax.config.update('jax_num_cpu_devices', 8)

# Eight devices share few cores. XLA ends the process if one of them is 40 s late.
_FLAGS = ['--xla_cpu_collective_call_terminate_timeout_seconds=300']

# Tests compile thousands of small programs and run each a few times. The older
# emitters of XLA for CPUs, without optimization, compile them in a fifth of the
# time. Newer versions lack the flag, so `make core-newest` tests what users run.
if jax.__version_info__ < (0, 11):
  _FLAGS += [
    '--xla_cpu_use_fusion_emitters=false',
    '--xla_cpu_parallel_codegen_split_count=1',
    '--xla_backend_optimization_level=0',
  ]
os.environ['XLA_FLAGS'] = ' '.join([os.environ.get('XLA_FLAGS', ''), *_FLAGS])

# Source lines in lowered programs cost a tenth of a test, below pytest's deep stack.
jax.config.update('jax_traceback_in_locations_limit', 0)

# Strict dtype promotion stays off: optax.adam and optax.MultiSteps do not trace
# under it.
jax.config.update('jax_numpy_rank_promotion', 'raise')

# Even the smallest program loads sooner than it compiles. The key covers the
# processor's features. Processes that a test starts inherit the cache.
_CACHE = pathlib.Path(
  os.environ.get('XDG_CACHE_HOME') or '~/.cache'
).expanduser()
for _name, _value in {
  'jax_compilation_cache_dir': str(_CACHE / 'jax_dsgd' / 'xla'),
  'jax_persistent_cache_min_compile_time_secs': 0,
  'jax_persistent_cache_min_entry_size_bytes': -1,
}.items():
  jax.config.update(_name, _value)
  os.environ[_name.upper()] = str(_value)

# Tracing makes millions of objects, over which the collector would pass too often.
gc.set_threshold(50_000, 20, 20)

# The same examples in every run, and no test fails for its time.
hypothesis.settings.register_profile(
  'seeded',
  derandomize=True,
  database=None,
  deadline=None,
  max_examples=50,
  suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile('seeded')


@pytest.fixture
def ray_on_loopback(tmp_path_factory, monkeypatch):
  """Keeps on this machine the traffic of Ray nodes that a test starts itself."""
  # Without this file Ray asks the metadata servers of three clouds where it
  # runs, even if usage statistics are off.
  home = tmp_path_factory.mktemp('home')
  (home / 'ray_bootstrap_config.yaml').write_text('{}')
  monkeypatch.setenv('HOME', str(home))
  monkeypatch.setenv('RAY_USAGE_STATS_ENABLED', '0')
  monkeypatch.setenv('RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER', '0')  # Binds loopback
  monkeypatch.setenv('RAY_AUTH_MODE', 'token')
  monkeypatch.setenv('RAY_AUTH_TOKEN', secrets.token_hex())


@pytest.fixture
def emulated_ray(monkeypatch):
  """Lets the trainer run its actors in this process."""
  from jax_dsgd import actors

  class Pool(actors.Emulated, contextlib.AbstractContextManager):
    def __exit__(self, *exception):
      pass

  monkeypatch.setattr(actors, 'Ray', lambda *args, **options: Pool())


@pytest.fixture
def clock(monkeypatch):
  """`clock(module, durations)` scripts the intervals that a module times."""

  def script(module, durations):
    readings = (
      time for duration in durations for time in (1.0, 1.0 + duration)
    )
    monkeypatch.setattr(
      module, 'time', types.SimpleNamespace(perf_counter=readings.__next__)
    )

  return script


@pytest.fixture
def bucket(tmp_path_factory, monkeypatch):
  """The URL of a local stand-in for an empty bucket. No cloud client starts."""
  object_store.install(monkeypatch, tmp_path_factory.mktemp('buckets'))
  return 'gs://bucket'


@pytest.fixture
def bucket_with_tensorflow(bucket, monkeypatch):
  """The same where TensorFlow is installed, as in Colab."""
  object_store.install_tensorflow(monkeypatch)
  return bucket


@pytest.fixture
def locks_per_host(monkeypatch):
  """Lets each thread be a host that does not see the locks of the others."""
  monkeypatch.setattr('fcntl.flock', lambda *args: None)


@pytest.fixture
def fuse(tmp_path_factory, monkeypatch):
  """A folder that looks like a mount of gcsfuse: it has no locks, and renames no folders."""
  folder = tmp_path_factory.mktemp('fuse')
  mounts = tmp_path_factory.mktemp('proc') / 'mounts'
  mounts.write_text(
    f'root / ext4 rw 0 0\nbucket {folder} fuse.gcsfuse rw 0 0\n'
  )
  monkeypatch.setattr('jax_dsgd._internal.paths._MOUNTS', mounts)
  rename = os.rename

  def unsupported(*args):
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

  def rename_file(source, target):
    refused = os.path.isdir(source) and str(source).startswith(str(folder))
    (unsupported if refused else rename)(source, target)

  monkeypatch.setattr('fcntl.flock', unsupported)
  monkeypatch.setattr(os, 'rename', rename_file)
  return str(folder)


@pytest.fixture(autouse=True)
def _blank_figures(request, monkeypatch):
  """Renders a run's figure only where figures are the subject: that is a fifth of a short run."""
  folder = request.path.parent.name
  is_trainer = 'trainer' in request.path.parts[-4:] or folder == 'releases'
  draws = folder in ('results', 'cli') or request.path.name == 'sweeps_test.py'
  if is_trainer and not draws:
    from jax_dsgd.trainer.results import figures

    save = figures.save

    def save_blank(figure, *args):
      figure.clear()
      figure.set_size_inches(1, 1)
      return save(figure, *args)

    monkeypatch.setattr(figures, 'save', save_blank)

"""`jax-dsgd selfcheck` passes on right kernels, and finds wrong ones."""

import jax
import pytest
from absl import flags
from absl.testing import flagsaver

import jax_dsgd
from jax_dsgd import compressors
from jax_dsgd._internal import devices
from jax_dsgd.trainer import selfcheck
from jax_dsgd.trainer.cli import selfcheck as cli
from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.models.language import attention
from jax_dsgd.transforms._gradients import newton_schulz
from tests import rounding


@pytest.fixture
def report(monkeypatch, capsys):
  monkeypatch.setattr(selfcheck, 'WIDTH', 32)
  monkeypatch.setattr(selfcheck, '_TIMED_SECONDS', 0)

  def run(*checks, count=2):
    monkeypatch.setattr(jax, 'local_devices', lambda: jax.devices()[:count])
    flags.FLAGS.mark_as_parsed()
    with flagsaver.flagsaver(checks=list(checks)):
      status = cli.main(['selfcheck'])
    lines = capsys.readouterr().out.splitlines()
    failed = [x[:20].strip() for x in lines if 'FAILED' in x]
    return status, sum(x[21:23] == 'ok' for x in lines), failed

  return run


@pytest.fixture
def gpu(monkeypatch):
  """The devices take the paths of GPUs, and the reference those of CPUs."""

  def platform(mesh=None):
    return 'cpu' if jax.config.jax_default_device else 'gpu'

  monkeypatch.setattr(devices, 'platform', platform)


@pytest.mark.slow
@pytest.mark.parametrize('count', [1, 2])
def test_every_check_passes(report, gpu, count):
  with rounding.tf32():
    assert report(count=count) == (0, len(selfcheck.methods()) + 1, [])


def test_the_six_methods_are_checked(monkeypatch):
  for name in base.CALLS:
    monkeypatch.setattr(jax_dsgd, name, lambda *_, name=name, **kwargs: name)
  checked = [x for x in selfcheck.methods().values() if isinstance(x, str)]
  assert sorted(checked) == sorted(base.CALLS)


def test_a_wrong_attention_kernel_is_found(report, monkeypatch):
  not_causal = jax.nn.dot_product_attention
  monkeypatch.setattr(attention, '_kernel', lambda *_: not_causal)
  assert report('attention') == (1, 1, ['attention'])


@pytest.mark.slow
def test_a_step_that_is_wrong_only_on_oblong_matrices_is_found(
  report, gpu, monkeypatch
):
  iterate = newton_schulz._iterate

  def wrong(x):
    is_oblong = x.shape[2] > newton_schulz._OBLONG * x.shape[1]
    return x if is_oblong and devices.platform() == 'gpu' else iterate(x)

  monkeypatch.setattr(newton_schulz, '_iterate', wrong)
  assert report('Muon') == (1, 1, ['Muon'])


@pytest.mark.slow
def test_a_kernel_that_loses_the_residual_is_found(report, gpu, monkeypatch):
  monkeypatch.setattr(compressors.LeafCoder, 'error', lambda _, x, p: 0 * x)
  assert report('8 bits') == (1, 1, ['8 bits'])


@pytest.mark.slow
def test_a_check_that_raises_does_not_end_the_others(report, gpu, monkeypatch):
  monkeypatch.delattr(compressors.LeafCoder, 'error')
  assert report('4 bits', 'attention') == (1, 2, ['4 bits'])


def test_an_unknown_check_gets_one_line(report):
  with pytest.raises(errors.ConfigError, match="did you mean 'gossip'"):
    report('gosip')

"""PyTorch models train through torchax. The cases run in .venv-torch."""

import os
import pathlib
import subprocess

import pytest

ROOT = pathlib.Path(__file__).parents[2]
TORCH = ROOT / '.venv-torch' / 'bin' / 'python'
pytestmark = [
  pytest.mark.slow,
  pytest.mark.skipif(not TORCH.exists(), reason='`make test-slow` has torchax'),
]

# Follows the program. PyTorch judges the model before and after it.
JUDGE = """
ids = torch.tensor(tokens[None, :33])
pretrained = transformers.AutoModelForCausalLM.from_pretrained(name)
before, after = (x(ids, labels=ids).loss.item() for x in (pretrained, model))
print(before, after)
assert after < before / 2, (before, after)
assert report.saving > 25 and not report.findings
assert not dsgd.verify(step, params, state, frozen, batch).differences
"""

JAX_JIT = """
import jax, numpy as np, optax, torch, torchax.train
from torchax import interop
import jax_dsgd as dsgd

torch.manual_seed(0)
torchax.enable_globally()
model = torch.nn.Linear(8, 3).to('jax')
x, y = torch.randn(16, 8).to('jax'), torch.randn(16, 3).to('jax')

def train(tx, wrap):
  step = wrap(torchax.train.make_train_step(
    lambda params, _, x: torch.func.functional_call(model, params, x),
    lambda x, y: ((x - y) ** 2).mean(),
    tx,
  ))
  params, jitted = interop.JittableModule(model).params, interop.jax_jit(step)
  state = interop.call_jax(tx.init, params)
  for _ in range(3):
    loss, params, state = jitted(params, {}, state, x, y)
  return [loss.jax(), params['weight'].jax()], step, (params, {}, state, x, y)

workers = dsgd.runtime.on_mesh(dsgd.runtime.make_mesh(data=2), 'data')
adam = optax.adam(0.1)
tx = workers.wrap_optimizer(optax.chain(dsgd.transforms.mean_over('data'), adam))
found, step, args = train(tx, workers.wrap_step(batch=('args', 'label')))
for pair in zip(found, train(adam, lambda step: step)[0]):
  np.testing.assert_allclose(*pair, atol=1e-5)
assert not dsgd.verify(step, *args).differences
report = dsgd.audit(jax.jit(interop.jax_view(step)), *interop.jax_view(args))
assert report.ledger.step == 4 * 27
"""


def run(code, *args):
  result = subprocess.run(
    [TORCH, '-W', 'error:wrap_step', '-c', code, *args],
    env=os.environ | {'PYTHONPATH': str(ROOT), 'JAX_NUM_CPU_DEVICES': '2'},
    timeout=900,
    check=False,
  )
  assert result.returncode == 0


def test_a_step_of_tensors_under_jax_jit_equals_the_dense_one():
  run(JAX_JIT)


def test_the_program_fine_tunes_a_pretrained_model(tmp_path):
  file = tmp_path / 'text.txt'
  file.write_text(
    'Eight workers share one slow link. Each of them sends the signs of its update, remembers what '
    'the signs left out, and adds that to the next update, so that nothing is lost in the end. '
    * 4
  )
  program = (ROOT / 'tests' / 'programs' / 'torchax_finetune.py').read_text()
  run(program + JUDGE, 'distilbert/distilgpt2', file, 'transformer.h.5.')

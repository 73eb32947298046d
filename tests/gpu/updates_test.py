"""Updates that are compiled for GPUs: their operands, bytes, kernels and order."""

import re

import jax
import optax
import pytest

import jax_dsgd
from experiments.benchmarks import gpu_updates, update_cases
from experiments.benchmarks.update_cases import AXIS
from jax_dsgd import algorithms, runtime
from jax_dsgd.trainer.aot import launches

pytestmark = [
  pytest.mark.slow,
  pytest.mark.filterwarnings('ignore:gathering'),
]
RECIPES = (
  'mean_of_senders',
  'signs_after_adamw',
  'vote_majority',
  'mix_compressed',
)


def given(params, gradients):
  return gradients


def messages(found):
  return [x for x in found if x.kind == 'message']


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('method', 'most_traffic', 'most_sent'),
  [
    ('8bit', 1.75, 0.26),
    ('sign', 1.5, 0.032),
    ('block_top_k', 2.0, 0.016),
    ('demo', 4.2, 0.012),
  ],
)
def test_an_update_moves_and_sends_few_bytes(method, most_traffic, most_sent):
  assert 1 < gpu_updates.traffic(method, 'large') <= most_traffic
  own, plain = (
    sum(x.nbytes for x in messages(gpu_updates.update(name, 'large')))
    for name in (method, 'plain')
  )
  assert plain == 4 * 2 * 2048**2
  assert 0 < own <= most_sent * plain


@pytest.mark.sampled
@pytest.mark.parametrize(
  'method',
  [
    '8bit',
    '4bit',
    'sign',
    '8bit_server',
    *RECIPES[1:3],
    'dsgd.error_feedback',
    'dsgd.sign_momentum',
  ],
)
def test_messages_start_during_the_backward_pass(method):
  assert gpu_updates.overlap(method).scheduled >= 0.5


@pytest.mark.sampled
@pytest.mark.parametrize(
  'method',
  ['block_top_k', 'mix_compressed', 'dsgd.gossip', 'dsgd.error_feedback'],
)
def test_a_message_that_xla_schedules_late_needs_few_gradients(method):
  assert gpu_updates.overlap(method).possible >= 0.5


@pytest.mark.sampled
@pytest.mark.parametrize('gpu', ['t4', 'a100'])
@pytest.mark.parametrize('method', RECIPES)
def test_a_recipe_sends_few_bytes_and_never_waits_for_the_host(method, gpu):
  tx = update_cases.METHODS[method]()
  program = gpu_updates.compiled(tx, [(128, 256), (256,)], given, gpu)
  found = launches.read(program.as_text())
  assert 0 < sum(x.nbytes for x in messages(found)) < 4 * 128 * 256 / 12
  assert not launches.count(found, 'wait')


def test_newton_schulz_multiplies_in_bfloat16():
  found = gpu_updates.update('muon_bfloat16', 'large')
  products = [x.instruction.result for x in found if x.kind == 'product']
  assert [re.search(r'\w+', x)[0] for x in products] == [
    'bf16'
  ] * 15  # One batch
  wide = gpu_updates.update('muon', 'large')
  assert launches.traffic(found) < 0.7 * launches.traffic(wide)


def test_streaming_diloco_waits_once_in_a_local_step():
  def idle(tx):
    program = gpu_updates.compiled(tx, [(512, 512)] * 4, given)
    return launches.read(program.as_text(), idle=True)

  adamw = optax.adamw(1e-3)
  found = idle(
    algorithms.streaming_diloco(adamw, 100, fragments=4, axis_name=AXIS)
  )
  assert launches.count(found, 'wait') == 1
  assert not messages(found)
  # Neither the anchor nor the outer state is copied.
  assert launches.traffic(found) < 1.6 * launches.traffic(idle(adamw))


def test_launches_count_the_iterations_of_a_loop():
  def power(params, gradients):
    (x,) = gradients
    return [jax.lax.fori_loop(0, 7, lambda i, y: y @ x, x)]

  program = gpu_updates.compiled(optax.sgd(0.1), [(512, 512)], power)
  found = launches.read(program.as_text())
  (product,) = (x for x in found if x.kind == 'product')
  assert (product.runs, product.nbytes) == (7, 3 * 4 * 512**2)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'count', 'chain'),
  [
    ('error_feedback', 3, 2),
    ('sign_momentum', 2, 2),
    ('gossip', 2, 1),
    ('compression', 2, 2),
    ('local_steps', 2, 2),  # XLA joins the signs of the gain with the result.
  ],
)
def test_after_clipping_each_phase_is_one_message(name, count, chain):
  clipped = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1))
  tx = getattr(jax_dsgd, name)(clipped, axis_name='workers')
  shapes = [(2048, 2048), (1024, 4096), (64,)]
  audit = runtime.Audit.of(gpu_updates.lowered(tx, shapes, given), 'workers')
  assert sum(audit.collectives) == count and sum(audit.chain) <= chain
  assert audit.between == pytest.approx(audit.ledger, rel=0.01)


@pytest.mark.slow
def test_with_a_constant_gain_a_round_is_two_messages():
  clipped = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.1))
  tx = jax_dsgd.local_steps(clipped, axis_name='workers', gain=1.6)
  shapes = [(2048, 2048), (1024, 4096), (64,)]
  audit = runtime.Audit.of(gpu_updates.lowered(tx, shapes, given), 'workers')
  assert audit.collectives == audit.chain == (0, 2)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'optimizer', 'most'),
  [
    (name, optimizer, most)
    for name, bounds in {
      'error_feedback': (154, 170),
      'compression': (168, 190),
      'sign_momentum': (85, 55),
      'gossip': (256, 209),
      'local_steps': (206, 280),  # in the step that ends a round
      'quantized_all_reduce': (77, 53),
    }.items()
    for optimizer, most in zip(('adamw', 'sgd'), bounds, strict=True)
  ],
)
def test_a_call_moves_few_bytes_per_parameter(name, optimizer, most):
  inner = optax.adamw(1e-3) if optimizer == 'adamw' else optax.sgd(0.1, 0.9)
  tx = getattr(jax_dsgd, name)(inner, axis_name=AXIS)
  program = gpu_updates.compiled(tx, [(2048, 2048)] * 2, given)
  assert 28 < launches.traffic(launches.read(program.as_text())) / 2**23 < most

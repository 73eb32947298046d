"""`audit` reads from a compiled step what the ledger would count, and finds what it would not."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import jax_dsgd as dsgd
from jax_dsgd import ledger, planning, runtime, trainer, transforms
from jax_dsgd._internal import hlo
from jax_dsgd.runtime._audit import traffic
from tests.laws.methods_test import METHODS, NON_IID

W = 4
AXIS = 'workers'
SGD = optax.sgd(0.1, momentum=0.9)
SIGNS = dsgd.error_feedback(SGD, axis_name=AXIS)
PARAMS = {'kernel': np.ones((128, 128), np.float32)}
DENSE = planning.link_bytes('all-reduce', PARAMS['kernel'].nbytes, W)
BATCH = np.ones((W, 2, 128), np.float32)
slow = pytest.mark.slow


@pytest.fixture(autouse=True, scope='module')
def _source_lines():
  """Restores the source lines that other tests leave out, also from the cache."""
  options = {
    'jax_traceback_in_locations_limit': 10,
    'jax_compilation_cache_include_metadata_in_key': True,
  }
  before = {name: getattr(jax.config, name) for name in options}
  for name, value in options.items():
    jax.config.update(name, value)
  yield
  for name, value in before.items():
    jax.config.update(name, value)


def loss(params, batch):
  return jnp.mean(jnp.sin(batch @ params['kernel']))


def step_of(tx, gradient=jax.grad(loss)):  # noqa: B008
  def step(params, state, batch):
    updates, state = tx.update(gradient(params, batch), state, params)
    return optax.apply_updates(params, updates), state

  return step


def pmapped(tx, **options):
  params = jax.tree.map(lambda x: np.stack([x] * W), PARAMS)
  state = jax.pmap(tx.init, AXIS)(params)
  return jax.pmap(step_of(tx, **options), AXIS), params, state, BATCH


EXAMPLES = {
  **METHODS,
  **{f'{name}-non_iid': method for name, method in NON_IID.items()},
  'delay': functools.partial(dsgd.error_feedback, axis_name=AXIS, delay=1),
  'dense': lambda tx: optax.chain(transforms.mean_over(AXIS), tx),
  'diloco': lambda tx: dsgd.algorithms.diloco(tx, 8, axis_name=AXIS),
  'low_rank': lambda tx: transforms.low_rank_mean(
    2, axis_name=AXIS, memory=dsgd.memories.residual()
  ),
  'changing_graph': lambda tx: transforms.mix_neighbors(
    dsgd.topologies.one_peer_exponential(W), axis_name=AXIS
  ),
}


@pytest.mark.sampled
@pytest.mark.parametrize('name', EXAMPLES)
def test_the_program_sends_what_a_run_counts(name):
  step, params, state, batch = pmapped(EXAMPLES[name](SGD))
  audit = dsgd.audit(step, params, state, batch)
  for _ in range(8):
    params, state = jax.block_until_ready(step(params, state, batch))
  in_rounds = name.startswith(('local_steps', 'diloco'))
  for nbytes in (audit.between, audit.ledger):
    # The exchange of a delay is a loop that runs in every step.
    total = 8 * nbytes.step + (1 if in_rounds else 8) * nbytes.round
    assert total == pytest.approx(ledger.bytes_on_link(state)[0], abs=8)
  assert (audit.between.step == 0) == (in_rounds or name == 'delay')
  assert (audit.dense, audit.findings, audit.inside) == (DENSE, (), (0, 0))
  assert bool(audit.remarks) == (name == 'changing_graph')
  if name != 'diloco':  # Its period is not noted.
    sent = ledger.bytes_on_link(state)[0] / 8
    assert audit.saving == pytest.approx(DENSE / sent, rel=0.01)


@slow
@pytest.mark.parametrize('name', ['error_feedback', 'local_steps'])
def test_it_finds_a_forgotten_pmean_with_its_line(name, capsys):
  def gradient(params, batch):
    return jax.lax.pmean(jax.grad(loss)(params, batch), AXIS)

  audit = dsgd.audit(*pmapped(METHODS[name](SGD), gradient=gradient))
  line = gradient.__code__.co_firstlineno + 1
  (finding,) = audit.findings
  assert (
    f'all-reduce of f32[128,128] at runtime/audit_test.py:{line}' in finding
  )
  assert audit.between.step - audit.ledger.step == DENSE
  assert finding in capsys.readouterr().out


@slow
@pytest.mark.flax
def test_it_finds_the_pmean_of_dynamic_scale():
  from flax.training.dynamic_scale import DynamicScale

  def gradient(params, batch):
    return DynamicScale().value_and_grad(loss, axis_name=AXIS)(params, batch)[3]

  (finding,) = dsgd.audit(*pmapped(SIGNS, gradient=gradient)).findings
  assert 'at training/dynamic_scale.py' in finding


@slow
def test_it_finds_gathered_state():
  workers = runtime.on_mesh(runtime.make_mesh(workers=W), AXIS)
  tx = workers.wrap_optimizer(SIGNS)
  step = jax.jit(
    workers.wrap_step(step_of(tx)), out_shardings=workers.replicated
  )
  with pytest.warns(UserWarning, match='not sharded'):
    audit = dsgd.audit(step, PARAMS, tx.init(PARAMS), BATCH)
  assert audit.between.step > 4 * DENSE
  assert 'all-gather' in audit.findings[0] and 'shard_rows' in audit.findings[0]


@slow
@pytest.mark.parametrize('order', [('workers', 'model'), ('model', 'workers')])
def test_it_finds_payloads_that_shards_repeat(order):
  sizes = {'workers': W, 'model': 2}
  mesh = runtime.make_mesh(**{name: sizes[name] for name in order})
  workers = runtime.on_mesh(mesh, AXIS)
  specs = {'kernel': jax.P('model')}
  params = workers.replicate(PARAMS, specs)

  def audit(tx):
    args = params, workers.init(tx, params), workers.place(BATCH)
    return dsgd.audit(workers.spmd(step_of(tx)), *args, axis_name=AXIS)

  tx = dsgd.algorithms.ef_sign_sgd(0.1, axis_name=AXIS)
  repeated, sharded = audit(tx), audit(workers.per_shard(tx, specs))
  assert repeated.between.step == 2 * repeated.ledger.step
  assert 'per_shard' in repeated.findings[0]
  assert sharded.between == sharded.ledger and not sharded.findings
  assert sharded.inside.step and sharded.dense == DENSE


@slow
def test_a_scan_counts_with_its_length():
  def mean(x, _):
    return jax.lax.pmean(jnp.sin(x), AXIS), None

  step = jax.pmap(lambda x: jax.lax.scan(mean, x, length=5)[0], AXIS)
  audit = dsgd.audit(step, np.ones((W, 100), np.float32))
  assert (audit.between, audit.ledger) == ((5 * 600, 0), None)
  assert audit.collectives == audit.chain == (5, 0)


@pytest.mark.sampled
@pytest.mark.parametrize(
  ('name', 'count'),
  [('gossip', 2), ('sign_momentum', 2), ('error_feedback', 3)],
)
def test_bookkeeping_shares_the_messages_between_hosts(
  name, count, monkeypatch
):
  monkeypatch.setattr('jax_dsgd.collectives._buffers.uses_gloo', lambda: True)
  audit = dsgd.audit(*pmapped(METHODS[name](optax.adamw(0.1))))
  assert audit.collectives == (count, 0)


@slow
def test_only_collectives_that_wait_for_each_other_form_a_chain():
  def step(x):
    left, right = (
      jax.lax.ppermute(x, AXIS, [(i, (i + k) % W) for i in range(W)])
      for k in (1, -1)
    )
    return jax.lax.pmean(left * right, AXIS)

  audit = dsgd.audit(jax.pmap(step, AXIS), np.ones((W, 100), np.float32))
  assert (audit.collectives, audit.chain) == ((3, 0), (2, 0))


@slow
def test_with_one_device_it_explains_itself(monkeypatch, capsys):
  monkeypatch.setattr(jax, 'device_count', lambda: 1)
  audit = dsgd.audit(jax.jit(jnp.sum), np.ones(2))
  assert (audit.workers, audit.between) == (1, (0, 0))
  assert 'JAX_NUM_CPU_DEVICES=8' in capsys.readouterr().out
  step = runtime.emulate(W, axis_name=AXIS).spmd(
    lambda x: jax.lax.psum(x, AXIS)
  )
  text = str(dsgd.audit(jax.jit(step), np.ones(W)))
  assert 'workers are emulated' in text and 'has one worker' not in text


@slow
def test_a_failed_audit_does_not_end_a_run(monkeypatch, tmp_path):
  monkeypatch.setattr(jax.stages.Compiled, 'as_text', lambda self: None)
  fields = {'runtime': 'mesh', 'workers': 2, 'steps': 1}
  with pytest.warns(UserWarning, match='not audited.*does not show'):
    metrics = trainer.run(
      trainer.load_config('digits:allreduce', fields), tmp_path
    )
  assert np.isfinite(metrics['test_loss'])


@slow
def test_bad_input_gets_one_line():
  mesh = runtime.make_mesh(a=2, b=2)
  x = jax.device_put(np.ones((4, 4)), jax.NamedSharding(mesh, jax.P('a', 'b')))
  with pytest.raises(ValueError, match=r'must be a function from jax\.jit'):
    dsgd.audit(np.sum, x)
  with pytest.raises(ValueError, match='must run on a mesh'):
    dsgd.audit(jax.jit(jnp.sum), np.ones(2))
  for name in (None, 'c'):
    with pytest.raises(ValueError, match=r"among \('a', 'b'\)"):
      dsgd.audit(jax.jit(jnp.sum), x, axis_name=name)


@pytest.mark.parametrize(
  ('text', 'expected'),
  [
    ('{}', [[0, 1, 2, 3]]),
    ('{{0,3},{1,2}}', [[0, 3], [1, 2]]),
    ('[2,2]<=[4]', [[0, 1], [2, 3]]),
    ("mesh['a'=2,'b'=2] {'a'}", [[0, 2], [1, 3]]),
    ("mesh['a'=2,'b'=2], device_ids=([2,2]T(1,0)) {'a'}", [[0, 1], [2, 3]]),
    ("mesh['a'=2,'b'=2], device_ids=(0,3,1,2) {'b'}", [[0, 3], [1, 2]]),
    ("mesh['a'=4] {'a':(1)2}", [[0, 2], [1, 3]]),
    ("mesh['a'=4] {'a':(2)2}", [[0, 1], [2, 3]]),
  ],
)
def test_every_notation_of_groups_is_read(text, expected):
  line = f'all-reduce(%x), replica_groups={text}, to_apply=%add'
  assert hlo.groups(hlo.Instruction('', '', '', (), line), 4) == expected


F32 = 'f32[1000,1000]{1,0:T(8,128)}'  # 4 MB
RING = 'source_target_pairs={{0,1},{1,2},{2,3},{3,0}}'
ALL_REDUCE = f'{F32} all-reduce(%x), replica_groups={{{{0,1,2,3}}}}'


def program(*bodies):
  """The text of computations %c0, %c1, ..., each with one instruction. The last is the entry."""
  texts = [
    f'%c{i} (x: f32[1000,1000]) -> f32[1000,1000] {{\n  %x = {F32} parameter(0)\n'
    f'  %t = token[] after-all()\n  %y{i} = {body}\n}}\n'
    for i, body in enumerate(bodies)
  ]
  return '\n'.join([*texts[:-1], f'ENTRY {texts[-1]}'])


def send(attributes):
  return f'({F32}, u32[], token[]) send(%x, %t), channel_id=1, {attributes}'


def between_slices(kind):
  attribute = f'frontend_attributes={{_xla_megascale_transfer_type="{kind}"}}'
  return send(f'is_host_transfer=true, {attribute}')


@pytest.mark.parametrize(
  ('bodies', 'workers', 'chips', 'megabytes'),
  [
    ([between_slices('ALL_REDUCE')], 2, 256, 1024),
    ([between_slices('ALL_REDUCE')], 4, 16, 96),
    ([between_slices('ALL_GATHER')], 4, 16, 192),
    ([ALL_REDUCE, f'{F32} custom-call(%x), called_computations={{%c0}}'], 4, 1, 6),
    ([f'{F32} ragged-all-to-all(%x, %x), replica_groups={{{{0,1,2,3}}}}'], 4, 1, 3),
    ([send(f'frontend_attributes={{_xla_send_recv_{RING}}}')], 4, 1, 4),
    ([send('is_host_transfer=true')], 4, 1, 0),
  ],
)  # fmt: skip
def test_the_forms_of_tpus_and_gpus_are_counted(
  bodies, workers, chips, megabytes
):
  sent = traffic.read(program(*bodies), np.repeat(np.arange(workers), chips))
  assert sum(x.between for x in sent.transfers) == megabytes * 10**6
  assert not sum(x.inside for x in sent.transfers) and not sent.remarks


@pytest.mark.parametrize(
  'bodies',
  [
    [f'{F32} collective-unheard-of(%x)'],
    [f'{F32} all-reduce(%x), replica_groups=unheard-of'],
    [send('')],
    [f'{F32} custom-call(%x), custom_call_target="nvshmem_put"'],
    [f'{F32} custom-call(%x), backend_config={{"has_communication":true}}'],
    [ALL_REDUCE, f'{F32} copy(%x)', f'{F32} while(%x), condition=%c0, body=%c1'],
  ],
)  # fmt: skip
def test_what_is_not_counted_is_named(bodies):
  sent = traffic.read(program(*bodies), np.arange(4))
  (remark,) = sent.remarks
  assert remark.startswith('Not counted') and '%y0' in remark


@pytest.mark.sampled
@pytest.mark.parametrize('donates', [True, False])
@pytest.mark.parametrize(
  ('name', 'shards'),
  [
    ('error_feedback', 1),
    ('local_steps', 2),
    ('gossip', 1),
    ('quantized_all_reduce', 2),
  ],
)
def test_the_dense_peak_is_that_of_the_step_without_a_method(
  name, shards, donates
):
  mesh = runtime.make_mesh(workers=W, fsdp=shards)
  workers, adam = runtime.on_mesh(mesh, AXIS), optax.adam(0.1)
  params = jax.device_put(PARAMS, jax.NamedSharding(mesh, jax.P('fsdp')))

  def jitted(step):
    return jax.jit(step, donate_argnums=(0, 1)[: 2 * donates])

  batch = jax.device_put(
    BATCH.reshape(-1, 128), jax.NamedSharding(mesh, jax.P((AXIS, 'fsdp')))
  )
  tx = workers.wrap_optimizer(
    getattr(dsgd, name)(adam, axis_name=AXIS), specs=jax.P('fsdp')
  )
  steps = (workers.wrap_step(step_of(tx)), tx), (step_of(adam), adam)
  own, dense = (
    dsgd.audit(jitted(step), params, x.init(params), batch, axis_name=AXIS)
    for step, x in steps
  )
  copy = PARAMS['kernel'].nbytes / shards
  assert dense.dense_memory is None and own.memory > dense.memory + copy
  # XLA partitions the gradient of a wrapped step in another way, with one more shard on a CPU.
  # On a CPU, XLA also copies both moments of a row, since the kernel of the update reads the old
  # ones. JAX 0.10 copies them first. Later versions copy the new ones last, which takes one more.
  slack = max(0.55 * shards, 1.05 * (jax.__version_info__ >= (0, 11)))
  assert own.dense_memory == pytest.approx(dense.memory, abs=slack * copy)

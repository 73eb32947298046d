"""What runs while messages are on their way, read from the text of a program."""

from jax_dsgd import ledger
from jax_dsgd.trainer.aot import launches, schedule, traffic

PROGRAM = """
%layer (x: f32[8]) -> f32[8] {
  %x = f32[8]{0} parameter(0)
  %collective-permute-start.1 = (f32[8]{0}, f32[8]{0}) collective-permute-start(%x), channel_id=1
  %fusion.1 = f32[8]{0} fusion(%x), kind=kLoop, calls=%f, backend_config={"estimated_cycles":"30"}
  %collective-permute-done.1 = f32[8]{0} collective-permute-done(%collective-permute-start.1)
  ROOT %fusion.2 = f32[8]{0} fusion(%fusion.1), kind=kLoop, calls=%f, backend_config={"estimated_cycles":"10"}
}

%condition (x: f32[8]) -> pred[] {
  %constant.1 = s32[]{:T(128)} constant(5)
  ROOT %compare = pred[] compare(%i, %constant.1), direction=LT
}

ENTRY %main (x: f32[8]) -> f32[8] {
  %x = f32[8]{0} parameter(0)
  %send.2 = (f32[8]{0}, u32[], token[]) send(%x, %t), attributes={_xla_host_transfer_rendezvous="mean"}
  %recv.2 = (f32[8]{0}, u32[], token[]) recv(%t), attributes={_xla_host_transfer_rendezvous="mean"}
  %while.3 = (f32[8]{0}, s32[]) while(%x), condition=%condition, body=%layer
  %recv-done.2 = (f32[8]{0}, token[]) recv-done(%recv.2), channel_id=2
  ROOT %fusion.4 = f32[8]{0} fusion(%while.3), kind=kLoop, calls=%f, backend_config={"estimated_cycles":"50"}
}
"""  # noqa: E501


def test_a_collective_in_a_loop_sends_its_bytes_in_every_iteration():
  collectives = [x for x in ledger.collectives(PROGRAM) if x.kind != 'send']
  assert schedule.read(PROGRAM).bytes_of(collectives) == 5 * 8 * 4


def test_loops_count_as_often_as_they_run():
  program = schedule.read(PROGRAM)
  assert program.runs == {'layer': 5, 'condition': 0, 'main': 1}
  assert program.cycles == 5 * (30 + 10) + 50


def test_share_of_the_computation_during_messages():
  program = schedule.read(PROGRAM)
  permute = 'collective-permute-start.1'
  assert program.share_during({permute}) == 5 * 30 / 250
  assert program.share_during({'send.2'}) == 5 * (30 + 10) / 250
  # What runs during both counts once.
  assert program.share_during({permute, 'send.2'}) == 5 * (30 + 10) / 250
  assert program.share_during(()) == 0


def test_memory_traffic_counts_slices_and_not_the_fast_memory():
  program = schedule.read("""
%fused (p0: f32[9,8], p1: s32[]) -> f32[8] {
  %p0 = f32[9,8]{1,0} parameter(0)
  %p1 = s32[] parameter(1)
  ROOT %dynamic-slice.1 = f32[1,8]{1,0} dynamic-slice(%p0, %p1), dynamic_slice_sizes={1,8}
}

ENTRY %main (x: f32[9,8], i: s32[]) -> f32[8] {
  %x = f32[9,8]{1,0} parameter(0)
  %i = s32[]{:S(6)} parameter(1)
  %fusion.1 = f32[8]{0:T(8)S(1)} fusion(%x, %i), kind=kLoop, calls=%fused
  ROOT %copy.1 = f32[8]{0:T(8)} copy(%fusion.1), backend_config={}
}
""")
  assert traffic.total(program) == 4 * 8 + 4 * 8


def test_only_gpus_count_a_gather_by_its_entries():
  text = """
%fused (p0: f32[72], p1: s32[2]) -> f32[2,8] {
  %p0 = f32[72]{0} parameter(0)
  %p1 = s32[2]{0} parameter(1)
  %rows = f32[9,8]{1,0} bitcast(%p0)
  ROOT %gather.1 = f32[2,8]{1,0} gather(%rows, %p1), slice_sizes={1,8}
}

ENTRY %main (x: f32[72], i: s32[2]) -> f32[2,8] {
  %x = f32[72]{0} parameter(0)
  %i = s32[2]{0} parameter(1)
  ROOT %fusion.1 = f32[2,8]{1,0} fusion(%x, %i), kind=kLoop, calls=%fused
}
"""
  assert launches.traffic(launches.read(text)) == 4 * (16 + 2 + 16)
  assert traffic.total(schedule.read(text)) == 4 * (72 + 2 + 16)


def test_a_fused_collective_counts_once_and_kernels_have_no_cycles():
  bodies = ('fused.1', 'async_collective_fusion.2', 'fused.3')
  text = ''.join(
    f'%{name} (x: f32[8]) -> f32[16] {{\n  %gather = f32[16] all-gather(%x)\n}}\n'
    for name in bodies
  )
  program = schedule.read(
    text
    + """
ENTRY %main (x: f32[8]) -> f32[8] {
  %async-collective-start.4 = f32[16] fusion(%x), calls=%fused.1
  %fusion.2 = f32[16] fusion(%x), calls=%async_collective_fusion.2, {"estimated_cycles":"30"}
  %async-collective-done.4 = f32[16] fusion(%fusion.2), calls=%fused.3
  %splash = f32[8] custom-call(%x), custom_call_target="tpu_custom_call"
  ROOT %fusion.5 = f32[8] fusion(%x), calls=%f, {"estimated_cycles":"10"}
}
"""
  )
  starts = dict(program.start_of(name, 'gather') for name in bodies)
  assert list(starts.values()) == [1, 0, 0]
  assert program.share_during(starts) == 0.75
  assert program.kernel_calls == 1

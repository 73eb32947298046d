import subprocess
import sys

import numpy as np
import pytest
from matplotlib.colors import to_hex
from matplotlib.figure import Figure

from jax_dsgd import clusters, planning, plots, topologies
from jax_dsgd.trainer.config import base


@pytest.mark.slow
def test_import_is_free_of_matplotlib():
  code = 'import sys, jax_dsgd.plots; sys.exit("matplotlib" in sys.modules)'
  subprocess.run([sys.executable, '-c', code], check=True)


def test_a_method_looks_the_same_beside_others():
  alone = plots.styles(['local_sgd'])['local_sgd']
  assert plots.styles(['all-reduce', 'Local SGD'])['Local SGD'] == alone


def test_many_methods_have_different_styles():
  names = [f'top-{k}' for k in range(16)]
  styles = list(plots.styles(names).values())
  assert len({style['color'] for style in styles[:7]}) == 7
  assert len({tuple(style.values()) for style in styles}) == 16


def draw(results, **options):
  axes = Figure(layout='constrained').subplots()
  plots.curves(axes, results, **options)
  axes.figure.canvas.draw()
  return axes


def test_curves_are_means_with_bands_over_seeds():
  y = np.array([[4.0, 2.0, 1.0], [2.0, 1.0, 0.5]])
  axes = draw({'dsgd': ([1, 2, 3], y)})
  (line,) = axes.lines
  np.testing.assert_allclose(line.get_ydata(), y.mean(0))
  (band,) = axes.collections
  edges = band.get_paths()[0].get_extents()
  assert (edges.ymin, edges.ymax) == (0.5, 4.0)
  assert to_hex(line.get_color()) == to_hex(band.get_facecolor()[0])


def test_many_methods_have_error_bars_side_by_side_instead_of_bands():
  y = np.array([[4.0, 2.0], [2.0, 1.0]])
  axes = draw({f'method {i}': ([1, 2], y) for i in range(7)})
  places = set()
  for bars in axes.collections:
    first, last = bars.get_segments()
    assert (first.tolist(), last.tolist()) == (
      [[1, 2], [1, 4]],
      [[2, 1], [2, 2]],
    )
    places.add(round(bars.get_transform().transform(first)[0, 0]))
  assert len(places) == 7


def test_only_a_line_that_hides_another_is_dashed():
  ends = {'below': 0.1, 'apart': 0.5, 'on top': 0.1001}
  axes = draw({name: ([1, 2], [1.0, end]) for name, end in ends.items()})
  assert [line.is_dashed() for line in axes.lines] == [False, False, True]


@pytest.mark.parametrize('layout', ['constrained', None])
def test_the_legend_shows_every_name_inside_the_figure(layout):
  names = ['short', 'a long name with $_$ in it']
  figure = Figure(layout=layout)
  axes = figure.subplots()
  plots.curves(axes, dict.fromkeys(names, ([1, 2], [1.0, 0.1])))
  figure.draw_without_rendering()
  legend = axes.get_legend()
  assert [x.get_text() for x in legend.texts] == names
  assert legend.get_window_extent().x1 <= figure.bbox.x1
  assert legend.get_window_extent().overlaps(axes.bbox) == (layout is None)


def test_values_below_the_floor_are_left_out():
  axes = draw({'dsgd': ([1, 2, 3], [1.0, 0.1, 0.01])}, floor=0.05)
  assert axes.lines[0].get_ydata().tolist() == [1.0, 0.1]


def test_the_floor_of_one_panel_does_not_clip_the_next():
  left, right = Figure().subplots(1, 2, sharey=True)
  plots.curves(left, {'low': ([1, 2], [1.0, 0.1])}, floor=0.01)
  plots.curves(right, {'high': ([1, 2], [1.0, 50.0])}, floor=0.01)
  bottom, top = right.get_ylim()
  assert bottom == 0.01 and top > 50


def test_one_worker_that_sends_nothing_has_no_line_along_bytes():
  axes = draw({'alone': ([0, 0], [1.0, 0.5])}, along='bytes')
  assert not axes.lines


@pytest.mark.parametrize(
  'topology, edges',
  [
    (topologies.ring(8), 8),
    (topologies.star(5), 4),
    (topologies.hypercube(8), 12),
    (topologies.one_peer_exponential(8), 24),
    # 4 rows of 3 edges and 5 columns of 3, and two open ends of each line
    (topologies.torus(4, 5), 4 * 4 + 5 * 3 + 2 * (4 + 5)),
  ],
  ids=lambda x: getattr(x, 'name', ''),
)
def test_a_topology_is_drawn_with_all_its_edges(topology, edges):
  axes = Figure().subplots()
  plots.network(axes, topology)
  arrows = [text for text in axes.texts if not text.get_text()]
  assert len(arrows) == edges


def test_a_torus_is_a_grid():
  axes = Figure().subplots()
  plots.network(axes, topologies.torus(3, 4))
  places = np.asarray(axes.collections[0].get_offsets())
  expected = [(column, -row) for row in range(3) for column in range(4)]
  np.testing.assert_array_equal(places, expected)


@pytest.mark.parametrize(
  'values, text',
  [
    ([0.1, 0.3], '0.2 ± 0.1'),
    ([1000.0, 1200.0, 1100.0], '1100 ± 100'),
    ([0.25], '0.25'),
    ([3e-7, 4e-7, 5e-7], '4.0e-07 ± 1e-07'),
    ([2.0, 2.0], '2 ± 0'),
    ([2.0, float('nan')], 'nan ± nan'),
  ],
)
def test_plus_minus(values, text):
  assert plots.plus_minus(values) == text


def test_pipelines_show_their_messages():
  cluster = clusters.uniform(2, latency=0.25)
  plan = planning.plan_pipelines(
    cluster, layers=8, micro_batches=3, pipelines=1
  )
  axes = Figure().subplots()
  plots.pipelines(axes, plan)
  (sends,) = [bars for bars in axes.containers if bars.get_label() == 'send']
  assert [bar.get_width() for bar in sends] == pytest.approx([0.25] * 6)
  ends = [bar.get_x() + bar.get_width() for bar in axes.patches]
  assert max(ends) == pytest.approx(plan.seconds)


def test_pipelines_end_when_the_plan_says():
  plan = planning.plan_pipelines(
    clusters.uniform(3, bandwidth=1e9),
    layers=4,
    micro_batches=4,
    pipelines=2,
    parameter_bytes=1e9,
  )
  axes = Figure().subplots()
  plots.pipelines(axes, plan)
  ends = [bar.get_x() + bar.get_width() for bar in axes.patches]
  assert max(ends) == pytest.approx(plan.seconds)
  assert [text.get_text() for text in axes.get_legend().get_texts()] == [
    'forward',
    'backward',
    'average of the layers',
  ]


def test_each_call_has_one_color_of_its_own():
  names = ['dense', *base.CALLS]
  colors = [x['color'] for x in plots.styles(names).values()]
  assert len(set(colors)) == 7
  for name, color in zip(names, colors, strict=True):
    for label in (name.replace('_', ' '), f'muon_{name}', f'{name}(Muon)'):
      assert plots.styles([label])[label]['color'] == color

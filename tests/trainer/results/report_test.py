import csv
import json
import shutil

import numpy as np
import pytest
from matplotlib import image
from matplotlib.figure import Figure

from jax_dsgd.trainer.config import base, errors
from jax_dsgd.trainer.results import figures, papers, report


@pytest.fixture
def workdirs(tmp_path):
  """Two runs as they are on disk: the second sends a quarter and is evaluated once more."""
  made = []
  for i, (name, share) in enumerate(
    (('dense', 4.0), ('sparse,split.name=iid', 1.0))
  ):
    folder = tmp_path / f'0{i}_variant={name}'
    folder.mkdir()
    config = base.get_base().to_dict()
    (folder / 'config.json').write_text(json.dumps(config))
    lines = []
    for step in (10, 20, 30):
      line = {
        'step': step,
        'seconds': step / 8,
        'compile_seconds': 1.0,
        'bytes_sent': share * 1e6 * step,
        'bytes_on_link': share * 2e6 * step,
      }
      line |= {'loss': 1 / step, 'consensus_distance': 0.0}
      if step != 10:
        line |= {'accuracy': 0.5 + step / 100, 'accuracy_worst': 0.25}
        line |= {'test_loss': 0.2, 'test_loss_worst': None}
      lines.append(json.dumps(line))
    (folder / 'metrics.jsonl').write_text('\n'.join(lines) + '\n{"step": 4')
    made.append(str(folder))
  return made


def test_load_reads_what_is_whole(workdirs):
  (run,) = report.load(workdirs[1:])
  assert run.name == 'sparse, split.name=iid'
  assert [line['step'] for line in run.seeds[0]] == [10, 20, 30]
  assert run.measure == 'accuracy'
  steps, accuracy = run.column('accuracy')
  assert steps.tolist() == [20, 30]
  assert accuracy.tolist() == [[0.7, 0.8]]
  assert np.isnan(run.column('test_loss_worst')[1]).all()


def test_seeds_of_a_setting_are_one_run(workdirs, tmp_path):
  setting = tmp_path / '00_variant=both'
  for seed, workdir in enumerate(workdirs):
    folder = setting / f'seed={seed}'
    shutil.copytree(workdir, folder)
    config = base.get_base().to_dict() | {'seed': seed}
    (folder / 'config.json').write_text(json.dumps(config))
    (folder / 'summary.json').touch()
  (setting / 'seed=2').mkdir()  # is still running
  # The second seed is better by 0.1, and was evaluated at other bytes.
  lines = setting / 'seed=1' / 'metrics.jsonl'
  lines.write_text(
    lines.read_text().replace('"accuracy": 0.8', '"accuracy": 0.9')
  )

  (run,) = report.load([str(setting)])
  assert run.last('accuracy').tolist() == [0.8, 0.9]
  sent, accuracy = run.column('accuracy', along='bytes_sent')
  assert sent.tolist() == [8e7, 12e7]
  assert np.isnan(accuracy[1]).all()  # it sent no more than 3e7
  # The same from the folders of its seeds, which may lie among others.
  folders = [str(setting / 'seed=1'), workdirs[0], str(setting / 'seed=0')]
  assert [x.name for x in report.load(folders)] == ['both', 'dense']
  row = report.table([str(setting)]).splitlines()[-1]
  assert '85 ± 7 %' in row and row.endswith('  2')


def test_table_has_a_row_per_run(workdirs):
  head, rule, dense, sparse = report.table(workdirs).splitlines()
  assert set(rule) == {'-'}
  titles = 'run test accuracy worst local MB on a link fewer than dense'
  assert head.split() == f'{titles} steps seconds compile s seeds'.split()
  assert dense.split() == 'dense 80 % 25 % 240.000 1.0 x 30 2.8 1.0 1'.split()
  assert sparse.split()[-11:] == '80 % 25 % 60.000 4.0 x 30 2.8 1.0 1'.split()
  assert len({len(line) for line in (head, rule, dense, sparse)}) == 1


def test_table_says_when_a_target_was_reached(workdirs):
  head, _, dense, sparse = report.table(workdirs, target=0.75).splitlines()
  assert head.split()[-4:] == ['steps', 'to', '0.75', 'MB']
  assert dense.split()[-2:] == ['30', '240.000']
  assert sparse.split()[-2:] == ['30', '60.000']
  assert report.table(workdirs, target=0.9).splitlines()[2].split()[-2:] == [
    '-',
    '-',
  ]
  (run,) = report.load(workdirs[:1])
  assert run.reached('step', 0.7) == [20]
  assert run.reached('bytes_on_link', 0.7) == [16e7]
  falling = run._replace(
    seeds={
      0: [{k: v for k, v in x.items() if k != 'accuracy'} for x in run.seeds[0]]
    }
  )
  assert falling.reached('step', 0.2) == [20]
  assert falling.reached('step', 0.1) is None


def test_table_shows_parts_of_the_test_set(workdirs):
  path = f'{workdirs[0]}/metrics.jsonl'
  line = {
    'step': 40,
    'seconds': 1.0,
    'bytes_on_link': 1.0,
    'accuracy': 0.5,
    'accuracy_worst': 0.5,
  }
  line |= {'test_loss': 1.0, 'accuracy_part0': 0.25, 'accuracy_part1': 0.75}
  line |= {'normalized_entropy': 0.625}
  with open(path, 'w') as file:
    file.write(json.dumps(line))
  head, _, dense = report.table(workdirs[:1]).splitlines()
  assert head.split()[-3:] == ['part0', 'part1', 'normalized_entropy']
  assert dense.split()[-5:] == ['25', '%', '75', '%', '0.625']


def test_figure_shows_the_four_measures(workdirs):
  (run,) = report.load(workdirs[:1])
  canvas = report.figure(run)
  assert '8 emulated workers' in canvas.get_suptitle()
  loss, by_bytes, accuracy, consensus = canvas.axes
  assert loss.get_lines()[0].get_xdata().tolist() == [10, 20, 30]
  assert by_bytes.get_lines()[0].get_xdata().tolist() == [8e7, 16e7, 24e7]
  assert by_bytes.get_xscale() == 'log'
  legend = accuracy.get_legend()
  assert legend is not None
  assert [text.get_text() for text in legend.get_texts()] == [
    'averaged model',
    'worst local model',
  ]
  assert [line.get_ydata()[-1] for line in accuracy.get_lines()] == [0.8, 0.25]
  assert consensus.get_yscale() == 'linear'  # all zero


def test_figures_are_written(workdirs, tmp_path):
  report.save_figure(workdirs[0])
  report.compare(workdirs, str(tmp_path / 'compare.png'))
  for path in (f'{workdirs[0]}/report.png', tmp_path / 'compare.png'):
    pixels = image.imread(path)
    assert min(pixels.shape[:2]) > 500
    assert pixels.std() > 0.05


def test_settings_of_one_name_are_told_apart(workdirs, tmp_path):
  for sweep in ('wine', 'other'):
    shutil.copytree(workdirs[0], tmp_path / sweep / '00_default')
  folders = [str(tmp_path / x / '00_default') for x in ('wine', 'other')]
  names = [run.name for run in report.load([*folders, workdirs[0]])]
  assert names == ['wine/00_default', 'other/00_default', 'dense']


def test_an_error_of_zero_is_drawn_just_below_the_others():
  axes = Figure().subplots()
  x = np.array([6e5, 7e5])
  errors = {'best': np.array([[0.5, 0.0]]), 'other': np.array([[9.0, 0.3]])}
  columns = {name: (x, y) for name, y in errors.items()}
  report.draw(axes, columns, along='bytes_on_link', label='test error (%)')
  best = axes.get_lines()[0].get_ydata()
  np.testing.assert_allclose(best, [0.5, 0.15])
  assert 0.05 < axes.get_ylim()[0] < 0.15
  assert len(axes.get_xticks()) <= 5 + 2  # some lie outside


def test_a_folder_without_a_run_is_refused(tmp_path):
  with pytest.raises(errors.ConfigError, match='must hold a run'):
    report.table([str(tmp_path)])


def test_runs_of_different_kinds_are_not_compared(workdirs):
  path = f'{workdirs[1]}/metrics.jsonl'
  line = {
    'step': 10,
    'seconds': 1.0,
    'bytes_on_link': 1.0,
    'loss': 1.0,
    'test_loss': 1.0,
  }
  with open(path, 'w') as file:
    file.write(json.dumps(line))
  with pytest.raises(errors.ConfigError, match='cannot be compared'):
    report.table(workdirs)


def test_table_can_name_its_baseline(workdirs):
  head = report.table(workdirs[::-1]).splitlines()[0]
  assert '  fewer than sparse, split.name=iid  ' in head


@pytest.mark.parametrize(('nbytes', 'cell'), [(2e6, '0.033 x'), (0, '-')])
def test_a_baseline_with_few_bytes_gives_no_ratio_of_zero(
  workdirs, nbytes, cell
):
  last = report.load(workdirs)[0].seeds[0][-1] | {'bytes_on_link': nbytes}
  with open(f'{workdirs[0]}/metrics.jsonl', 'w') as file:
    file.write(json.dumps(last))
  assert f'  {cell}  ' in report.table(workdirs).splitlines()[-1]


@pytest.mark.parametrize('output', ['compare.png', 'compare.pdf'])
def test_a_name_with_a_leading_underscore_is_in_the_legend(
  workdirs, tmp_path, monkeypatch, output
):
  hidden = shutil.move(workdirs[0], tmp_path / '_first')
  saved = []
  monkeypatch.setattr(figures, 'save', lambda figure, _: saved.append(figure))
  report.compare([str(hidden), workdirs[1]], output)
  (legend,) = saved[0].legends
  names = [x.get_text().strip('\u200b') for x in legend.get_texts()]
  assert names == ['_first', 'sparse, split.name=iid']
  drawn = {x.get_label(): x.get_color() for x in saved[0].axes[0].lines}
  colors = [x.get_color() for x in legend.legend_handles]
  assert colors == [drawn[name] for name in names]


def test_the_csv_has_numbers_beside_the_names(workdirs):
  rows = csv.DictReader(papers.as_csv(report.rows_of(workdirs)).splitlines())
  _, sparse = rows
  assert sparse.pop('run') == 'sparse, split.name=iid'
  numbers = {title: float(x) for title, x in sparse.items() if x}
  assert numbers['fewer than dense'] == 4


def test_latex_gets_only_characters_that_it_can_typeset():
  table = papers.as_latex([{'run': 'β≤1 é 中'}])
  other = r'\ifdefined\Umathchar{中}\else{U+4E2D}\fi{}'
  assert rf'$\beta$$\leq$1 é {other} \\' in table

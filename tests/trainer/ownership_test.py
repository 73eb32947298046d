"""No command replaces, deletes or reads a file in its folder that it did not write."""

import json
import re
import shutil

import numpy as np
import pytest
from absl import flags
from absl.testing import flagsaver
from matplotlib.figure import Figure

from jax_dsgd import checkpoint, trainer
from jax_dsgd._internal import paths
from jax_dsgd.trainer import ownership, sweeps
from jax_dsgd.trainer.cli import report as report_command
from jax_dsgd.trainer.data.text import documents
from jax_dsgd.trainer.results import figures, metrics
from tests.trainer import tiny

MINE = 'To be, or not to be.\n' * 40
SERVER = {
  'algorithm': {'name': 'async_sgd', 'learning_rate': 0.1},
  'feed': {'name': 'own_parts'},
  'cluster': {'name': 'uniform'},
  'policy': {'name': 'asp'},
  'frozen': 'bias',
}


def on_text(**fields):
  """A bigram model with a frozen leaf, which ends with a sample."""
  text = {'name': 'text', 'tokenizer': 'characters', 'sequence_length': 6}
  defaults = {'dataset': text, 'sample_tokens': 2, 'frozen': 'bias'}
  return tiny.config(**defaults | fields)


def sweep(folder):
  setting = sweeps.Setting('00_first/seed=0', None, {}, tiny.config())
  sweeps.run([setting], str(folder))


COMMANDS = {
  'train': lambda folder: trainer.run(on_text(), folder),
  'replay': lambda folder: trainer.run(tiny.config(**SERVER), folder),
  'serve': lambda folder: trainer.run(
    tiny.config(**SERVER, runtime='ray'), folder
  ),
  'sweep': sweep,
}
# A sweep of 0.6.0 ran beside a user's files of these names, so it skips them with a warning.
OPTIONAL = {'table.csv', 'table.tex', 'compare.pdf'}


def contents(folder):
  return {
    str(x.relative_to(folder)): x.read_bytes()
    for x in folder.rglob('*')
    if x.is_file()
  }


def plant(folder, names):
  for name in names:
    (folder / name).parent.mkdir(parents=True, exist_ok=True)
    (folder / name).write_text(MINE)
  return contents(folder)


def without_manifests(folder):
  """Makes a folder look as releases up to 0.2.0 left it."""
  for file in [*folder.rglob('jax_dsgd_*.json')]:
    file.unlink()


@pytest.fixture(scope='module')
def trained(tmp_path_factory):
  folder = tmp_path_factory.mktemp('trained')
  trainer.run(on_text(), folder)
  return folder


@pytest.fixture
def workdir(trained, tmp_path):
  return shutil.copytree(trained, tmp_path / 'run')


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.usefixtures('emulated_ray')
@pytest.mark.parametrize('command', COMMANDS)
def test_a_foreign_file_under_any_name_of_a_command_is_unchanged(
  command, tmp_path, caplog
):
  # The names are those that the command writes, so a new output is covered too.
  COMMANDS[command](tmp_path / 'empty')
  names = {
    re.sub(r'(/\d+)/.*', r'\g<1>00/mine', x)
    for x in contents(tmp_path / 'empty')
  }
  harmless = {x for x in names if x.endswith('lock') or 'tfevents' in x}
  assert len(names - harmless) >= 9

  for i, name in enumerate(sorted(names - harmless - OPTIONAL)):
    before = plant(tmp_path / str(i), [name])
    clash = re.escape(f'{i}/{name.removesuffix("/mine")}')
    with pytest.raises(trainer.ConfigError, match=f'^[^\n]*{clash} [^\n]*$'):
      COMMANDS[command](tmp_path / str(i))
    assert contents(tmp_path / str(i)) == before

  # Files beside these names, and the names of other commands, do not clash.
  others = {f'{x}.new' for x in names} | {'notes.txt', 'model/net.py'}
  others |= {'checkpoints/best_100/mine', 'corpus/a.txt', 'frozen/README'}
  others |= {'sample.txt', 'table.txt', 'model/100/mine', 'journal.npz'} - names
  others = {x for x in others if not x.endswith('/mine.new')}
  before = plant(tmp_path / 'full', others | harmless | OPTIONAL)
  COMMANDS[command](tmp_path / 'full')
  assert contents(tmp_path / 'full').items() > before.items()
  assert set(re.findall(r'(\S+) is yours', caplog.text)) == names & OPTIONAL


def save_checkpoints(folder):
  with checkpoint.Checkpoints(folder, keep=3) as checkpoints:
    for step in (100, 200, 300):
      checkpoints.save(step, {'mine': np.ones(2)})


@pytest.mark.slow
def test_checkpoints_that_a_user_adds_are_neither_pruned_nor_read(workdir):
  save_checkpoints(workdir / 'model')
  assert trainer.load_params(workdir).keys() == {'bias', 'embedding', 'kernel'}
  shutil.copytree(workdir / 'model', workdir / 'frozen', dirs_exist_ok=True)
  before = contents(workdir)
  with pytest.raises(trainer.ConfigError, match='frozen/100 was not written'):
    trainer.run(on_text(steps=4), workdir)
  with pytest.raises(trainer.ConfigError, match='frozen/100 was not written'):
    trainer.load_params(workdir)
  assert contents(workdir) == before


def test_an_export_has_nothing_of_foreign_folders(trained, tmp_path):
  shutil.copytree(trained / 'corpus', tmp_path / 'corpus')
  save_checkpoints(tmp_path / 'frozen')
  trainer.run(tiny.config(), tmp_path)
  assert 'mine' not in trainer.load_params(tmp_path)
  trainer.export(tmp_path, tmp_path / 'out')
  before = contents(tmp_path / 'out')
  assert before.keys() == {'model.safetensors'}
  with pytest.raises(trainer.ConfigError, match='has model.safetensors$'):
    trainer.export(tmp_path, tmp_path / 'out')
  assert contents(tmp_path / 'out') == before


def test_a_sample_that_the_user_has_replaced_is_foreign(workdir):
  before = plant(workdir, ['sample.txt'])
  with pytest.raises(trainer.ConfigError, match='sample.txt was not written'):
    trainer.run(on_text(steps=4), workdir)
  assert contents(workdir) == before


def during_training(monkeypatch, action):
  write = metrics.Writer.write

  def write_and_act(*arguments):
    write(*arguments)
    action()

  monkeypatch.setattr(metrics.Writer, 'write', write_and_act)


def test_a_file_that_appears_during_training_is_kept(tmp_path, monkeypatch):
  during_training(monkeypatch, lambda: plant(tmp_path, ['report.png']))
  with pytest.raises(trainer.ConfigError, match='report.png was not written'):
    trainer.run(tiny.config(), tmp_path)
  assert (tmp_path / 'report.png').read_text() == MINE
  monkeypatch.undo()
  (tmp_path / 'report.png').unlink()
  assert trainer.run(tiny.config(), tmp_path)['step'] == 3


@pytest.mark.sampled
@pytest.mark.parametrize('storage', ['bucket', 'fuse'])
def test_without_locks_the_earlier_of_two_runs_saves_nothing(
  storage, request, monkeypatch
):
  folder = f'{request.getfixturevalue(storage)}/run'
  during_training(monkeypatch, lambda: ownership.begin(folder, 'later'))
  with pytest.raises(trainer.ConfigError, match='another run has started'):
    trainer.run(tiny.config(), folder)
  assert not paths.entries(f'{folder}/checkpoints')


@pytest.mark.parametrize('pattern', ['.', '**/*', '**/*.txt'])
@pytest.mark.parametrize('is_old', [False, True])
def test_the_files_of_a_run_are_no_data(workdir, tmp_path, pattern, is_old):
  plant(tmp_path, ['a.txt', 'run/corpus/b.txt', 'other/sample.txt'])
  if is_old:
    without_manifests(workdir)
  files, skipped = documents.find(f'{tmp_path}/{pattern}')
  assert [x.name for x in files] == ['a.txt', 'sample.txt', 'b.txt']
  assert not skipped


@pytest.mark.slow
def test_a_run_resumes_in_the_folder_of_its_data(tmp_path, monkeypatch):
  monkeypatch.chdir(tmp_path)
  before = plant(tmp_path, ['a.txt', 'corpus/b.txt'])
  for steps in (3, 4):
    config = on_text(steps=steps, **{'dataset.path': '.'})
    assert trainer.run(config, '.')['step'] == steps
  assert contents(tmp_path).items() > before.items()


def test_a_workdir_without_a_manifest_owns_what_it_can_have_written(workdir):
  outputs = ['sample.txt', 'report.png', 'frozen/STEP', 'checkpoints/STEP']
  without_manifests(workdir)
  ownership.require_free(workdir, [*outputs, 'summary.json'])
  (workdir / 'summary.json').unlink()
  ownership.require_free(workdir, outputs)
  # Before its last step it has written no sample.
  (workdir / 'metrics.jsonl').write_text('')
  (workdir / 'report.png').unlink()
  with pytest.raises(trainer.ConfigError, match='sample.txt was not written'):
    trainer.run(on_text(), workdir)


def test_a_copy_of_a_config_makes_no_workdir(trained, tmp_path):
  shutil.copy(trained / 'config.json', tmp_path)
  before = plant(tmp_path, ['metrics.jsonl', 'sample.txt'])
  with pytest.raises(trainer.ConfigError, match='config.json was not written'):
    trainer.run(on_text(), tmp_path)
  assert contents(tmp_path) == before


@pytest.mark.slow
def test_a_sweep_without_a_manifest_owns_its_table(tmp_path):
  sweep(tmp_path)
  without_manifests(tmp_path)
  sweep(tmp_path)
  assert json.loads((tmp_path / ownership.MANIFEST).read_text())['files']
  without_manifests(tmp_path)
  plant(tmp_path, ['table.txt'])
  with pytest.raises(trainer.ConfigError, match='table.txt was not written'):
    sweep(tmp_path)


def test_report_keeps_every_figure_that_it_did_not_draw(trained, tmp_path):
  plant(tmp_path, ['compare.png', 'compare.old1.png'])
  flags.FLAGS.mark_as_parsed()
  with flagsaver.flagsaver(output=str(tmp_path / 'compare')):
    for _ in range(2):
      report_command.main(['report', str(trained)])
  kept = {x.name: x.read_text() for x in tmp_path.glob('compare.old*')}
  assert kept == {'compare.old1.png': MINE, 'compare.old2.png': MINE}


@pytest.mark.parametrize(
  'suffix', ['png', 'pdf', 'svg', 'eps', 'jpg', 'tiff', 'webp']
)
def test_every_format_of_a_figure_is_marked(tmp_path, suffix):
  file = tmp_path / f'figure.{suffix}'
  Figure((1, 1)).savefig(file)
  foreign = file.read_bytes()
  for _ in range(2):
    figures.save(Figure((1, 1)), file)
  (kept,) = tmp_path.glob('figure.old*')
  assert kept.read_bytes() == foreign != file.read_bytes()

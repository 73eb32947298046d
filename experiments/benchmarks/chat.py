"""Fine-tunes on chats with the two commands of the guide, and lets transformers judge.

  python -m experiments.benchmarks.chat --torch=.venv-torch/bin/python

The chats are generated: a user asks for gates, and the assistant answers in one
form. The instruct model has its own template. The base model takes that tokenizer,
and so has to learn a new end token. Goal: losses within 1e-3 of the run's.
"""

from __future__ import annotations

import json
import pathlib
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from typing import Any

from absl import app, flags

from experiments.benchmarks import reporting
from experiments.records import Column

_MODEL = 'HuggingFaceTB/SmolLM2-135M'
_STEPS = 12
_END = '<|im_end|>'
_ERRORS = (
  Column('Loss error in transformers', '', '.0e'),
  Column('Loss error in peft', '', '.0e'),
)


def judge(
  python: str, export: pathlib.Path, chats: pathlib.Path
) -> dict[str, Any]:
  """Returns what `chat_torch` says of an export, run by a Python that has peft."""
  script = pathlib.Path(__file__).with_name('chat_torch.py')
  done = subprocess.run(
    [python, '-I', script, export, chats], check=True, stdout=subprocess.PIPE
  )
  return json.loads(done.stdout.splitlines()[-1])


def _chat(number: int) -> list[dict[str, str]]:
  messages = []
  for gate in range(number, number + 1 + number % 2):
    messages += [
      {'role': 'user', 'content': f'Where is gate {gate}?'},
      {'role': 'assistant', 'content': f'Gate {gate} is on the north pier.'},
    ]
  return messages


def measure(source: str, python: str, folder: pathlib.Path) -> reporting.Row:
  """Trains and exports in a folder, and returns the row of a model."""
  tests = [_chat(x) for x in range(80, 88)]
  for name, chats in {'train': map(_chat, range(64)), 'test': tests}.items():
    lines = (json.dumps({'messages': x}) + '\n' for x in chats)
    (folder / f'{name}.jsonl').write_text(''.join(lines))
  command = [sys.executable, '-m', 'jax_dsgd.trainer']
  settings = {
    'model.source': source,
    'dataset.tokenizer': f'{_MODEL}-Instruct',
    'dataset.path': folder / 'train.jsonl',
    'dataset.test_path': folder / 'test.jsonl',
    'steps': _STEPS,
    'sample_tokens': 0,
  }
  overrides = [f'--config.{name}={x}' for name, x in settings.items()]
  workdir = f'--workdir={folder}/run'
  subprocess.run(
    [*command, 'train', '--config=finetune:chat', *overrides, workdir],
    check=True,
  )
  subprocess.run(
    [*command, 'export', workdir, f'--out={folder}/out'], check=True
  )

  lines = (folder / 'run' / 'metrics.jsonl').read_text().splitlines()
  loss = json.loads(lines[-1])['test_loss']
  judged = judge(python, folder / 'out', folder / 'test.jsonl')
  right = [x[-1]['content'] + _END for x in tests]
  return {
    'Model': source.partition('/')[2],
    Column('Test loss before', '', '.3f'): json.loads(lines[0])[
      'initial_test_loss'
    ],
    Column('Test loss after', '', '.4f'): loss,
    _ERRORS[0]: abs(judged['loss'] - loss),
    _ERRORS[1]: abs(judged['adapter_loss'] - loss),
    Column('Right answers that stop'): sum(
      map(str.__eq__, judged['answers'], right)
    ),
  }


def main(argv: Sequence[str]) -> None:
  """Prints one line per model, and fails if the goal is missed."""
  if len(argv) > 1:
    raise app.UsageError(f'unexpected arguments {argv[1:]}')
  rows = []
  for source in (f'{_MODEL}-Instruct', _MODEL):
    with tempfile.TemporaryDirectory() as folder:
      rows.append(measure(source, flags.FLAGS.torch, pathlib.Path(folder)))
  note = (
    f'LoRA for {_STEPS} steps on 64 generated chats; 8 others are the test set.'
  )
  command = 'chat --torch=.venv-torch/bin/python'
  reporting.Table('chat', command, rows, seeds=[0], note=note).show()
  if not all(row[x] <= 1e-3 for row in rows for x in _ERRORS):
    raise SystemExit('The goal is missed.')


if __name__ == '__main__':
  flags.DEFINE_string('torch', sys.executable, 'A Python that has peft.')
  app.run(reporting.recordable(main, free=['torch']))

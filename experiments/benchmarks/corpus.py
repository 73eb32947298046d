"""Private memory and speed of a corpus, beside nanoGPT's way to read batches.

`python -m experiments.benchmarks.corpus` writes one text file per size. A new
process encodes it and reads shuffled batches; a second one starts from the cache.
Private memory is Linux's `RssAnon`, which leaves out the shared page cache.
"""

from __future__ import annotations

import gzip
import multiprocessing
import os
import pathlib
import tempfile
import threading
import time
from concurrent import futures

import numpy as np
from absl import app, flags

from experiments.benchmarks import reporting
from experiments.benchmarks.reporting import Detail
from experiments.records import Column
from jax_dsgd.trainer.data import streams
from jax_dsgd.trainer.data.text import corpora, documents, tokenization

LENGTH = 1024
BATCH = 64
STEPS = 2000
_TOKENIZER = 'openai-community/gpt2'  # of the stored result
_SPEED = Detail('Million tokens/s', '', '.0f')
_RATIO = Detail('Time / memmap', '', '.1f')


def private_megabytes() -> float:
  """Returns the anonymous resident memory of this process."""
  status = pathlib.Path('/proc/self/status').read_text()
  return int(status.partition('RssAnon:')[2].split()[0]) * 1024 / 1e6


def peak_megabytes(done: threading.Event) -> float:
  """Samples private memory every 10 ms until `done`."""
  peak = private_megabytes()
  while not done.wait(0.01):
    peak = max(peak, private_megabytes())
  return peak


def stream_seconds(corpus: corpora.Corpus) -> float:
  """Times the batches of a run."""
  stream = streams.from_feed(corpus, corpus.feed(BATCH, workers=1))
  with streams.prefetched(
    stream, start=0, stop=STEPS, workers=np.arange(1)
  ) as take:
    start = time.perf_counter()
    for _ in range(STEPS // 10):
      take(10)
    return time.perf_counter() - start


def baseline_seconds(cache: pathlib.Path) -> float:
  """Times as many slices of `np.memmap` at random offsets, without epochs or masks."""
  file = max(cache.glob('*/*'), key=os.path.getsize)
  tokens = np.memmap(file, np.uint16, 'r')
  rng = np.random.default_rng(0)
  start = time.perf_counter()
  for offsets in rng.integers(len(tokens) - LENGTH, size=(STEPS, BATCH)):
    for firsts in (offsets, offsets + 1):
      np.stack([tokens[i : i + LENGTH] for i in firsts], dtype=np.int32)
  return time.perf_counter() - start


def measure(file: pathlib.Path, tokenizer: str) -> reporting.Row:
  """Opens and reads a corpus, and returns the figures."""
  cache = file.parent / 'cache'
  os.environ['JAX_DSGD_CACHE'] = str(cache)
  before = private_megabytes()
  done = threading.Event()
  with futures.ThreadPoolExecutor() as pool:
    peak = pool.submit(peak_megabytes, done)
    try:
      start = time.perf_counter()
      corpus = corpora.text(
        path=file, tokenizer=tokenizer, sequence_length=LENGTH
      )
      opening = time.perf_counter() - start
      assert isinstance(corpus, corpora.Corpus)
      reading = stream_seconds(corpus)
    finally:
      done.set()
  return {
    Detail('After imports', 'MB', '.0f'): before,
    Column('Peak private memory', 'MB', '.0f'): peak.result(),
    Column('Time to open', 's', '.3g'): opening,
    _SPEED: STEPS * BATCH * LENGTH / reading / 1e6,
    _RATIO: reading / baseline_seconds(cache),
  }


def main(_: list[str]) -> None:
  """Prints a line per size, with a cold and a warm cache."""
  tokenizer = flags.FLAGS.tokenizer
  reporting.require(tokenizer == _TOKENIZER, f'--tokenizer={_TOKENIZER}')
  text = gzip.decompress(documents.SHAKESPEARE.read_bytes())[: 10**6]
  token_bytes = 2 * len(tokenization.load(tokenizer).encode(text.decode()))
  spawn = multiprocessing.get_context('spawn')
  rows = []
  for megabytes in map(int, flags.FLAGS.megabytes):
    with tempfile.TemporaryDirectory() as folder:
      file = pathlib.Path(folder) / 'corpus.txt'
      with file.open('wb') as stream:
        stream.writelines([text] * -(-megabytes * 10**6 // token_bytes))
      for cache in ('cold', 'warm'):
        with futures.ProcessPoolExecutor(1, spawn) as pool:
          figures = pool.submit(measure, file, tokenizer).result()
        rows.append(
          {Column('Tokens', 'MB'): megabytes, 'Cache': cache, **figures}
        )
  speeds = reporting.span((x[_SPEED] for x in rows), '.0f')
  ratios = reporting.span((x[_RATIO] for x in rows), '.1f')
  note = (
    f'Batches arrive at {speeds} million tokens per second from the page cache, '
    f'in {ratios} times the time of `np.memmap` slices.'
  )
  words = f'corpus --tokenizer={_TOKENIZER}'
  reporting.Table('corpus', words, rows, note=note).show()


if __name__ == '__main__':
  flags.DEFINE_list('megabytes', '100,1000', 'Sizes, at 2 bytes per token.')
  flags.DEFINE_string('tokenizer', 'bytes', "'bytes' or a Hugging Face name.")
  app.run(reporting.recordable(main, free=['tokenizer']))

# ---
# jupyter:
#   jupytext:
#     text_representation:
#       extension: .py
#       format_name: percent
# ---

# %% [markdown]
# # 11. Fine-tune a language model
#
# Two emulated workers fine-tune distilgpt2 with LoRA and error feedback. Each has
# a text of its own, and they exchange one bit per entry of the adapters. The result
# is a folder that `transformers` loads.
#
# The model is a download of 350 MB. The run is short enough for a CPU.

# %%
import pathlib
import tempfile
import warnings
from pydoc_data import topics

import matplotlib.pyplot as plt

from jax_dsgd import trainer
from jax_dsgd.trainer.results import metrics

# Without ipywidgets, the download shows its progress as text.
warnings.filterwarnings('ignore', 'IProgress not found')

# %% [markdown]
# ## One text per worker
#
# These are two chapters of Python's manual. Use your own text, JSON Lines or
# Parquet files instead. Every tenth paragraph is held out.

# %%
folder = pathlib.Path(tempfile.mkdtemp())
sources = []
held_out = []
for chapter in ('compound', 'specialnames'):
  paragraphs = [
    ' '.join(x.split()) for x in topics.topics[chapter].split('\n\n')
  ]
  held_out += paragraphs[::10]
  del paragraphs[::10]
  path = folder / f'{chapter}.txt'
  path.write_text('\n'.join(paragraphs), encoding='utf-8')
  sources.append(str(path))
test_path = folder / 'test.txt'
_ = test_path.write_text('\n'.join(held_out), encoding='utf-8')

# %% [markdown]
# ## Train
#
# The pretrained weights are frozen, and the workers share one copy of them. Only
# the adapters are trained and sent. On a GPU or TPU, raise `steps`, `batch_size`
# and `sequence_length`, and set `model.dtype` to `'bfloat16'`.

# %%
config = trainer.load_config(
  'finetune:error_feedback',
  {
    'dataset.path': sources,
    'dataset.test_path': str(test_path),
    'dataset.sequence_length': 64,
    'split.name': 'by_client',
    'model.lora_rank': 8,
    'algorithm.optimizer.learning_rate': 1e-3,
    'steps': 12,
    'eval_every': 4,
    'eval_batches': 4,
  },
)
summary = trainer.run(config, folder / 'run')

# %%
lines = metrics.read(folder / 'run')
plt.plot(
  [0] + [line['step'] for line in lines],
  [lines[0]['initial_test_loss']] + [line['test_loss'] for line in lines],
  marker='o',
)
plt.xlabel('step')
plt.ylabel('held-out loss')
plt.show()
print(f'{summary["bytes_on_link"] / 1e6:.1f} MB on the link of each worker')

# %% [markdown]
# ## Export
#
# The adapters are averaged over workers and merged into the weights.
# `transformers.AutoModelForCausalLM.from_pretrained` takes the folder.

# %%
trainer.export(folder / 'run', folder / 'my_model')
sorted(path.name for path in (folder / 'my_model').iterdir())

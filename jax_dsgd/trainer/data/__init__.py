"""Data sets, their splits over workers, and streams of batches."""

from jax_dsgd.trainer.data import arrays as arrays
from jax_dsgd.trainer.data import batches as batches
from jax_dsgd.trainer.data import datasets as datasets
from jax_dsgd.trainer.data import splits as splits

"""The earlier path of `jax_dsgd.trainer.results.tuning`."""

from jax_dsgd.trainer.results.tuning import BUDGET as BUDGET
from jax_dsgd.trainer.results.tuning import Trial as Trial
from jax_dsgd.trainer.results.tuning import Values as Values
from jax_dsgd.trainer.results.tuning import best as best
from jax_dsgd.trainer.results.tuning import losses_of as losses_of
from jax_dsgd.trainer.results.tuning import next_values as next_values

"""Models of the experiments. A config names one of `__all__` and its keyword arguments."""

from jax_dsgd.trainer.models import losses as losses
from jax_dsgd.trainer.models._model import Model as Model
from jax_dsgd.trainer.models._model import Weights as Weights
from jax_dsgd.trainer.models._model import from_module as from_module
from jax_dsgd.trainer.models.anytime import anytime as anytime
from jax_dsgd.trainer.models.anytime import exit_losses as exit_losses
from jax_dsgd.trainer.models.cnn import cnn as cnn
from jax_dsgd.trainer.models.dlrm import dlrm as dlrm
from jax_dsgd.trainer.models.language.families import gpt2 as gpt2
from jax_dsgd.trainer.models.language.families import llama as llama
from jax_dsgd.trainer.models.language.families import pretrained as pretrained
from jax_dsgd.trainer.models.language.staged import (
  staged_decoder as staged_decoder,
)
from jax_dsgd.trainer.models.linear import linear as linear
from jax_dsgd.trainer.models.mlp import hidden_units as hidden_units
from jax_dsgd.trainer.models.mlp import mlp as mlp
from jax_dsgd.trainer.models.pipelined import (
  pipelined_decoder as pipelined_decoder,
)
from jax_dsgd.trainer.models.pipelined import (
  pipelined_transformer as pipelined_transformer,
)
from jax_dsgd.trainer.models.tiered import heads_of_clients as heads_of_clients
from jax_dsgd.trainer.models.tiered import tiered_mlp as tiered_mlp
from jax_dsgd.trainer.models.transformer import (
  large_transformer as large_transformer,
)
from jax_dsgd.trainer.models.transformer import transformer as transformer

__all__ = (
  'cnn',
  'dlrm',
  'gpt2',
  'large_transformer',
  'linear',
  'llama',
  'mlp',
  'pipelined_decoder',
  'pipelined_transformer',
  'pretrained',
  'tiered_mlp',
  'transformer',
)

"""Outer optimizers that are small networks, and what trains them.

* The optimizer: `learned_outer` takes the place of `outer` in
  `transforms.local_steps`.
* Its weights: `trained_theta` for those that come with the library,
  `initial_theta` for new ones, `save_theta`.
* Meta-training by persistent evolution strategies: `evolution_gradient`,
  `start_evolution`. `experiments.meta.train` is the whole program.
"""

from jax_dsgd.learned._evolution import (
  EvolutionGradient,
  EvolutionState,
  evolution_gradient,
  start_evolution,
)
from jax_dsgd.learned._outer import learned_outer
from jax_dsgd.learned._theta import initial_theta, save_theta, trained_theta

__all__ = (
  'EvolutionGradient',
  'EvolutionState',
  'evolution_gradient',
  'initial_theta',
  'learned_outer',
  'save_theta',
  'start_evolution',
  'trained_theta',
)

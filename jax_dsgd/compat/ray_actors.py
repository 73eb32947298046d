"""The earlier path of `experiments.compat.ray_actors`, which only a checkout has."""

from jax_dsgd.formats import deprecation

deprecation.alias_of_checkout(__name__, 'experiments.compat.ray_actors')

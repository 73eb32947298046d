"""The runs: a file each, with the claim it shows, the number to expect and the command."""

from jax_dsgd.compat import modules

modules.install(__name__)

"""Finds the program of a job."""

from __future__ import annotations

from jax_dsgd import servers
from jax_dsgd.actors._policies.programs import (
  central,
  coded,
  local,
  pushes,
  subnets,
  tiered,
)
from jax_dsgd.actors._policies.programs.program import Program, unsupported
from jax_dsgd.actors._shared import jobs
from jax_dsgd.actors._shared.tiers import Tiers


def program_of(job: jobs.Job) -> Program:
  """Returns the program of a job, or raises `ValueError` for a method that has none."""
  is_server = isinstance(job.method, servers.ParameterServer)
  parts = {} if is_server else local.parts_of(job)
  if job.code is not None:
    if is_server or parts:
      raise ValueError(
        'with a tree code the method must average gradients, as allreduce_sgd does'
      )
    return coded.Coded(job, job.code)
  if isinstance(job.method, servers.ParameterServer):
    return pushes.Pushes(job, job.method)
  match list(parts):
    case []:
      return central.Gradients(job)
    case ['sample_subnets', 'local_steps']:
      return subnets.Subnets(job, parts)
    case ['local_steps'] if isinstance(job.loss, Tiers):
      return tiered.Tiered(job, parts['local_steps'], job.loss)
    case ['local_steps']:
      return central.LocalSteps(job, parts['local_steps'])
    case ['mix_groups' | 'mix_without_waiting' as name]:
      return local.Peers(job, parts[name].get('matrix_at'))
  raise unsupported(f'a method cannot combine {" and ".join(parts)}')

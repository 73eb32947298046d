"""Programs in the terms of release 60c01fe. Each returns numbers.

`60c01fe/calls.json` is what this file prints in a checkout of that release.
"""

import importlib
import json
import zlib

import jax
import jax.numpy as jnp
import numpy as np
import optax

from jax_dsgd import (
  algorithms,
  clusters,
  codes,
  collectives,
  compressors,
  exchange,
  ledger,
  memories,
  runtime,
  simulation,
  topologies,
  transforms,
)

AXIS = 'workers'
CENTERS = np.float32([[1, -2, 4], [3, 5, -1], [-7, 2, 3], [2, 9, -4]])
CALLS = {}


def call(function):
  CALLS[function.__name__] = function
  return function


def numbers(tree):
  return [float(x) for leaf in jax.tree.leaves(tree) for x in np.ravel(leaf)]


def on_workers(function):
  return jax.jit(jax.vmap(function, axis_name=AXIS))(CENTERS)


def train(tx):
  def worker(center):
    def grad_fn(x):
      return jnp.sqrt(jnp.abs(center)) * (x - center)

    def step(_, carry):
      x, state = carry
      updates, state = tx.update(grad_fn(x), state, x, grad_fn=grad_fn)
      return x + updates, state

    x = jnp.zeros(3)
    return jax.lax.fori_loop(0, 5, step, (x, tx.init(x)))[0]

  return on_workers(worker)


def halve(state, params):
  return jax.tree.map(lambda x: x / 2, state)


def through(message):
  return np.round(message), 2 * np.round(message)


@call
def at_meeting():
  return [
    train(method(0.1, 2, axis_name=AXIS, momentum=0.9, at_meeting=hook))
    for method, hook in [
      (algorithms.local_sgd, halve),
      (algorithms.slow_mo, transforms.keep),
    ]
  ]


@call
def meet_before_step():
  outer = optax.chain(transforms.mean_over(AXIS), optax.sgd(1.0))
  inner = optax.sgd(0.1, 0.9)
  return train(
    transforms.local_steps(
      inner, outer, 2, meet_before_step=True, at_meeting=halve
    )
  )


@call
def plain_grad_fn():
  return train(algorithms.sasg(0.1, 0.3, axis_name=AXIS, weight=100.0))


@call
def diffusion_before_the_mixing():
  mix = transforms.mix_neighbors(topologies.ring(4), axis_name=AXIS)
  return train(optax.chain(optax.sgd(0.1), transforms.correct_diffusion(), mix))


@call
def own_memory_and_channel():
  def send(state, x, through):
    due = x + state.residual / 2
    own, received = through(due)
    return own, received, memories.ResidualState(due - own + x / 4)

  mean = exchange.mean_of_workers(compressors.top_k(0.3), axis_name=AXIS)

  def deliver(*args):
    d = mean.send(*args)
    return exchange.Delivery(d.own, d.received, d.state, (3 * d.sent[0],))

  parts = {
    'memory': memories.Memory(
      'mine', memories.residual().init, send, 'residual'
    ),
    'channel': exchange.Channel(mean.init, deliver, sends=mean.sends),
  }

  def worker(x):
    _, _, state = exchange.send(x, exchange.init(x, seed=0, **parts), **parts)
    return exchange.send(x, state, **parts)

  own, received, state = on_workers(worker)
  return own, received, state.memory, ledger.bytes_sent(state)


@call
def memories_send():
  x = CENTERS[0] / 3
  residual = memories.residual()
  return [
    memory.send(memory.send(memory.init(x), x, through)[2], x, through)
    for memory in (
      memories.reference(step=lambda n: 1 / n),
      memories.Memory('mine', residual.init, residual.send, kind='residual'),
      residual._replace(send=memories.none().send),
    )
  ]


@call
def compressor_by_position():
  mine = compressors.Compressor(
    'mine',
    lambda key, x: x,
    lambda x, like, key: 2 * x,
    None,
    True,
    False,
    abs,
    np.sqrt,
  )
  total = compressors.sum_of_decoded(mine, CENTERS, None, None, np.ones(3))
  return mine.summable, mine.shared_key, mine.omega(9), mine.delta(9), total


@call
def helpers():
  def worker(x):
    rows = collectives.trade_rows(collectives.cut(x, workers=4), AXIS)
    tree = collectives.crossing([x, jnp.int32(1)])
    return (
      collectives.whole(x, rows),
      collectives.fill(tree, whole=[0, 7]),
      collectives.mean_of_payloads(tree=x, axis_name=AXIS),
      exchange.squared_length(x),
    )

  return on_workers(worker)


@call
def tables():
  star = topologies.star(4)
  code = codes.gradient_code(4, 1, seed=0)
  return (
    star.sends,
    star.rounds[0].given,
    codes.decode_weights(code, [True, False, True, True]),
    ledger.link_bytes('all-reduce', 100, 4),
    simulation.best_step(3),
    simulation.View(clusters.uniform(2), 8, None).pace,
    algorithms.async_sgd(0.1)._replace(seed=3)._asdict()['seed'],
    transforms.PushSumState(weight=2.0, exchange=None).weight,
  )


@call
def own_policy():
  def meet(view):
    return simulation.Meeting(np.array([0, 1]), view.arrivals + 2)

  policy = simulation.Policy('mine', meet=meet)
  policy = simulation.Policy('copy')._replace(meet=policy.meet)
  trace = simulation.simulate_rounds(clusters.uniform(2), policy, rounds=2)
  return trace.seconds, trace.group


@call
def replay_with_a_period():
  on = np.array([[1, 0], [1, 1]])
  trace = simulation.RoundTrace(
    [1, 2], on > 0, 2 * on, on * [1, 3], 0 * on, on - 1, 0 * on, on
  )

  def gradient(x, work):
    return x - work.worker - work.count

  tx = algorithms.local_sgd(0.1, 2, axis_name=AXIS)
  return simulation.replay_rounds(
    trace, tx, gradient, jnp.ones(1), runtime.simulate(2), period=2, record=abs
  )[2]


@call
def removed_configs():
  compression = importlib.import_module('configs.compression')
  ray = importlib.import_module('configs.launch.asynchronous')
  found = [compression.get_config('smoke'), ray.get_config('dgs')]
  compression.sweep(
    lambda variant: found.append(compression.get_config(variant))
  )
  fields = 'algorithm method dataset model steps batch_size eval_every checkpoint_every'
  values = [[x.to_dict().get(k) for k in fields.split()] for x in found]
  texts = [json.dumps(x, sort_keys=True).encode() for x in values]
  return [zlib.crc32(text) % 1000 for text in texts]


@call
def parts_of_a_run():
  from configs import base
  from experiments import build, loop
  from experiments.data import datasets
  from experiments.models import losses

  config = base.get_base()
  config.update(runtime='simulate', workers=2, batch_size=4, log_every=2)
  config.dataset = {'name': 'quadratics', 'dimension': 3}
  config.model = {'name': 'linear'}
  config.algorithm = {'name': 'dgs_sgd', 'learning_rate': 0.1, 'fraction': 0.5}
  built = build.experiment(config)
  program = loop.program(built)
  rows, history, distance = program.advance(program.init(), 4, 2)
  x = jax.tree.map(lambda x: x[0], rows['params'])
  data = datasets.quadratics(dimension=3)
  sums = losses.evaluate(
    built.model, x, built.dataset.inputs[:2], data.targets[:2], np.ones(2)
  )
  return history, distance, sums


if __name__ == '__main__':
  print(json.dumps({name: numbers(run()) for name, run in CALLS.items()}))

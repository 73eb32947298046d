"""A GPT in plain JAX with FSDP: scanned layers with remat, and accumulated gradients."""

import functools

import jax
import jax.numpy as jnp
import optax

from tests.programs.one_jit import shared

SHAPES = {
  'table': (shared.VOCABULARY, 32),
  'attention': (2, 32, 96),
  'up': (2, 32, 128),
  'down': (2, 128, 32),
}


def init():
  keys = jax.random.split(jax.random.key(0), len(SHAPES))
  return {
    name: 0.1 * jax.random.normal(key, shape)
    for key, (name, shape) in zip(keys, SHAPES.items(), strict=True)
  }


def loss_fn(params, tokens, key, dropout):
  @jax.checkpoint
  def block(x, layer):
    attention, up, down, key = layer
    heads = jnp.split((x @ attention)[:, :, None], 3, axis=-1)
    x += jax.nn.dot_product_attention(*heads, is_causal=True)[:, :, 0]
    hidden = jax.nn.gelu(x @ up)
    hidden *= jax.random.bernoulli(key, 1 - dropout, hidden.shape)
    return x + hidden @ down, None

  layers = params['attention'], params['up'], params['down']
  x = params['table'][tokens[:, :-1]]
  x, _ = jax.lax.scan(block, x, (*layers, jax.random.split(key)))
  logits = x @ params['table'].T
  losses = optax.softmax_cross_entropy_with_integer_labels(
    logits, tokens[:, 1:]
  )
  return losses.mean(where=tokens[:, 1:] > 0)


def main(workdir, steps, inside, dropout):
  mesh = shared.mesh(replica=4, fsdp=inside)
  shardings = {
    name: jax.NamedSharding(mesh, jax.P(*[None] * (len(shape) - 1), 'fsdp'))
    for name, shape in SHAPES.items()
  }
  tx = optax.chain(optax.clip_by_global_norm(10), optax.adamw(3e-3, eps=1e-4))

  def train_step(params, opt_state, key, tokens):
    def add(total, micro_batch):
      loss, grads = jax.value_and_grad(loss_fn)(params, *micro_batch, dropout)
      grads = jax.lax.with_sharding_constraint(grads, shardings)
      return optax.tree.add_scale(total, 1 / len(tokens), grads), loss

    key, step_key = jax.random.split(key)
    parts = tokens, jax.random.split(step_key, len(tokens))
    grads, losses = jax.lax.scan(add, optax.tree.zeros_like(params), parts)
    updates, opt_state = tx.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state, key, losses.mean()

  pin = functools.partial(jax.jit, out_shardings=(shardings, None, None, None))
  step_fn = pin(train_step, donate_argnums=(0, 1))
  params = jax.jit(init, out_shardings=shardings)()
  with jax.set_mesh(mesh):
    state = params, jax.jit(tx.init)(params), jax.random.PRNGKey(1)
    start, state = shared.resumed(workdir, state)
    for step in range(start, steps):
      tokens = shared.tokens(step, (2, 8))
      tokens = jax.device_put(tokens, jax.P(None, ('replica', 'fsdp')))
      *state, loss = jax.block_until_ready(step_fn(*state, tokens))
    shared.save(workdir, steps, tuple(state))
    return state[0], {'loss': loss}, step_fn.lower(*state, tokens)

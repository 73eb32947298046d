"""A Linen language model with logical axes, a `TrainState`, dropout and summed metrics."""

import jax
import jax.numpy as jnp
import optax
from flax import linen as nn
from flax.training.train_state import TrainState

from tests.programs.one_jit import shared

RULES = (('batch', 'data'), ('vocabulary', 'tensor'), ('mlp', 'tensor'))


def named(*axes):
  return nn.with_logical_partitioning(nn.initializers.lecun_normal(), axes)


class Model(nn.Module):
  dropout: float

  @nn.compact
  def __call__(self, tokens):
    table = named('vocabulary', None)
    embed = nn.Embed(shared.VOCABULARY, 64, embedding_init=table)
    x = embed(tokens)
    hidden = nn.Dense(256, kernel_init=named(None, 'mlp'))(nn.LayerNorm()(x))
    hidden = nn.with_logical_constraint(hidden, ('batch', None, 'mlp'))
    hidden = nn.Dropout(self.dropout, deterministic=False)(nn.gelu(hidden))
    return embed.attend(
      x + nn.Dense(64, kernel_init=named('mlp', None))(hidden)
    )


def train_step(state, batch, schedule, dropout_key):
  targets = batch['tokens'][:, 1:]
  weights = targets > 0
  key = jax.random.fold_in(dropout_key, state.step)

  def loss_fn(params):
    logits = state.apply_fn(params, batch['tokens'][:, :-1], rngs=key)
    losses = optax.softmax_cross_entropy_with_integer_labels(logits, targets)
    return jnp.sum(losses * weights) / weights.sum(), losses

  grads, losses = jax.grad(loss_fn, has_aux=True)(state.params)
  metrics = {
    'loss': jnp.sum(losses * weights),
    'tokens': weights.sum(),
    'learning_rate': schedule(state.step),
  }
  return state.apply_gradients(grads=grads), metrics


def main(workdir, steps, inside, dropout):
  mesh = shared.mesh(data=4, tensor=inside)
  model = Model(dropout)
  schedule = optax.linear_schedule(0.003, 0.001, 20)
  tx = optax.adamw(schedule, eps=1e-4)

  def create():
    params = model.init(jax.random.key(0), shared.tokens(0))
    return TrainState.create(apply_fn=model.apply, params=params, tx=tx)

  specs = nn.get_partition_spec(jax.eval_shape(create))
  shardings = nn.logical_to_mesh_sharding(specs, mesh, RULES)
  by_example = jax.NamedSharding(mesh, jax.P('data'))
  step_fn = jax.jit(
    train_step,
    in_shardings=(shardings, by_example, None),
    out_shardings=(shardings, None),
    static_argnums=2,
    donate_argnums=0,
  )
  with jax.set_mesh(mesh), nn.logical_axis_rules(RULES):
    state = jax.jit(lambda: nn.unbox(create()), out_shardings=shardings)()
    start, state = shared.resumed(workdir, state)
    for step in range(start, steps):
      others = {'tokens': shared.tokens(step)}, schedule, jax.random.key(1)
      state, metrics = jax.block_until_ready(step_fn(state, *others))
    shared.save(workdir, steps, state)
    return state.params, metrics, step_fn.lower(state, *others)

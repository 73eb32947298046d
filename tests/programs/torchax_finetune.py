"""Fine-tunes a PyTorch model from Hugging Face on a text file."""

import pathlib
import sys

import jax
import numpy as np
import optax
import torch
import torchax
import transformers

import jax_dsgd as dsgd

name, file, prefix = sys.argv[1:]
text = pathlib.Path(file).read_text()
tokens = np.array(transformers.AutoTokenizer.from_pretrained(name).encode(text))
model = transformers.AutoModelForCausalLM.from_pretrained(
  name, dtype=torch.float32, attn_implementation='eager', use_cache=False
)
frozen, forward = torchax.extract_jax(model)
names = [key for key, _ in model.named_parameters() if key.startswith(prefix)]
params = {key: frozen.pop(key) for key in names}

mesh = dsgd.runtime.make_mesh(data=jax.device_count())
workers = dsgd.runtime.on_mesh(mesh, 'data')
method = dsgd.error_feedback(optax.adamw(1e-3), axis_name='data')
tx = workers.wrap_optimizer(method)


@jax.jit(donate_argnums=(0, 1))
@workers.wrap_step
def step(params, state, frozen, batch):
  def loss_fn(params):
    logits = forward(params | frozen, (batch[:, :-1],)).logits
    loss = optax.softmax_cross_entropy_with_integer_labels(logits, batch[:, 1:])
    return loss.mean()

  loss, grads = jax.value_and_grad(loss_fn)(params)
  updates, state = tx.update(grads, state, params)
  return optax.apply_updates(params, updates), state, loss


replicated = jax.NamedSharding(mesh, jax.P())
params, frozen = jax.device_put((params, frozen), replicated)
state = tx.init(params)
rng = np.random.default_rng(0)
for i in range(10):
  starts = rng.integers(len(tokens) - 32, size=(2 * workers.count, 1))
  batch = workers.place_local(tokens[starts + np.arange(33)])
  params, state, loss = step(params, state, frozen, batch)
  jax.block_until_ready(state)
  print(f'step {i}: loss {loss:.2f}')
report = dsgd.audit(step, params, state, frozen, batch)

# Back to PyTorch, where `model.save_pretrained` stores the result.
for key, x in tx.mean_model(params, state).items():
  model.get_parameter(key).data = torch.from_numpy(np.array(x))

"""Post-trains a tiny random Qwen3 with LoRA and Tunix's trainers; see docs/tunix.md.

JAX_NUM_CPU_DEVICES=4 python tunix_post_training.py {sft,dpo,grpo} CHECKPOINT_FOLDER
"""

import sys

import jax
import numpy as np
import optax
import orbax.checkpoint as ocp
import qwix
import tunix
from flax import nnx
from tunix.models.qwen3 import model as qwen3
from tunix.rl import common

import jax_dsgd as dsgd

# The models of Tunix shard themselves over 'fsdp' and 'tp', which lie inside a worker.
mesh = jax.make_mesh(
  (2, jax.device_count() // 2, 1),
  ('data', 'fsdp', 'tp'),
  (jax.sharding.AxisType.Auto,) * 3,
)
workers = dsgd.runtime.on_mesh(mesh, 'data')
VOCABULARY = 32


def distribute(trainer):
  """Makes a trainer run its step on each worker, and returns that step."""
  step = workers.wrap_step(trainer.create_train_step_fn(), batch='inputs')
  trainer.create_train_step_fn = lambda: step
  return step


def base_model():
  config = qwen3.ModelConfig(
    num_layers=1,
    vocab_size=VOCABULARY,
    embed_dim=32,
    hidden_dim=64,
    num_heads=2,
    head_dim=8,
    num_kv_heads=1,
    rope_theta=10_000,
    norm_eps=1e-6,
  )
  return sharded(qwen3.Qwen3(config, rngs=nnx.Rngs(0)))


def lora_model():
  base = base_model()
  lora = qwix.LoraProvider(
    module_path='.*q_proj|.*gate_proj|.*down_proj', rank=8, alpha=16.0
  )
  return sharded(
    qwix.apply_lora_to_model(
      base, lora, rngs=nnx.Rngs(1), **base.get_model_input()
    )
  )


def sharded(model):
  state = nnx.state(model)
  nnx.update(model, jax.device_put(state, nnx.get_named_sharding(state, mesh)))
  return model


def options(folder, steps):
  """Returns what the three configs share."""
  return {
    'max_steps': steps,
    'eval_every_n_steps': 100,
    'data_sharding_axis': (('data', 'fsdp'),),
    'checkpoint_root_directory': folder,
    'checkpointing_options': ocp.CheckpointManagerOptions(
      save_interval_steps=3
    ),
  }


def sequences(seed, step=1):
  """Returns eight sequences that count, and the mask of their different lengths."""
  random = np.random.default_rng(seed)
  tokens = 3 + (random.integers(32, size=(8, 1)) + step * np.arange(8)) % (
    VOCABULARY - 3
  )
  mask = np.arange(8) < random.integers(5, 9, size=(8, 1))
  return np.int32(tokens * mask), mask


def sft(model, tx, folder, steps):
  """Returns the trainer, and a function that trains."""

  def model_input(batch):
    tokens, mask = batch
    return {
      'input_tokens': tokens,
      'input_mask': mask,
      'positions': common.build_positions_from_mask(mask),
      'attention_mask': common.make_causal_attn_mask(mask),
    }

  config = tunix.TrainingConfig(
    gradient_accumulation_steps=2, **options(folder, steps)
  )
  trainer = tunix.PeftTrainer(model, tx, config).with_gen_model_input_fn(
    model_input
  )
  return trainer, lambda: trainer.train(map(sequences, range(2 * steps)))


def dpo(model, tx, folder, steps):
  """Like `sft`. The chosen answer counts up, and the rejected one down."""

  def pairs(seed):
    (up, mask), (down, _) = sequences(seed), sequences(seed, -1)
    return {
      'prompt_ids': up[:, :1],
      'prompt_mask': mask[:, :1],
      'chosen_ids': up[:, 1:],
      'chosen_mask': mask[:, 1:],
      'rejected_ids': down[:, 1:],
      'rejected_mask': mask[:, 1:],
    }

  config = tunix.DPOTrainingConfig(
    gradient_accumulation_steps=2, **options(folder, steps)
  )
  # Tunix puts all chosen answers before all rejected ones. If the batch were sharded over
  # 'data', every step would move attention masks between workers to join the pairs.
  config.data_sharding_axis = ('fsdp',)
  trainer = tunix.DPOTrainer(model, base_model(), tx, config)
  return trainer, lambda: trainer.train(map(pairs, range(2 * steps)))


class Numbers:
  """A tokenizer whose words are the numbers of the tokens."""

  def encode(self, text):
    return [int(word) for word in text.split()]

  def decode(self, tokens):
    return ' '.join(map(str, tokens))

  def pad_id(self):
    return 0

  def bos_id(self):
    return 1

  def eos_id(self):
    return 2


def grpo(model, tx, folder, steps):
  """Like `sft`. The reward is the sum of an answer's numbers."""

  def reward(prompts, completions, **_):
    return [float(sum(Numbers().encode(text))) for text in completions]

  config = tunix.ClusterConfig(
    role_to_mesh=dict.fromkeys(tunix.Role, mesh),
    training_config=tunix.RLTrainingConfig(
      actor_optimizer=tx,
      mini_batch_size=4,
      train_micro_batch_size=2,
      **options(folder, steps),
    ),
    rollout_config=tunix.RolloutConfig(
      max_tokens_to_generate=6, max_prompt_length=4, kv_cache_size=16
    ),
  )
  cluster = tunix.RLCluster(
    actor=model,
    reference=base_model(),
    tokenizer=Numbers(),
    cluster_config=config,
  )
  learner = tunix.GRPOLearner(
    cluster, tunix.GRPOConfig(num_generations=4), reward
  )
  prompts = [
    {
      'prompts': np.array(
        [Numbers().decode(x) for x in sequences(seed)[0][:4, :3]]
      )
    }
    for seed in range(steps)
  ]
  return cluster.actor_trainer, lambda: learner.train(prompts)


TRAINERS = {'sft': sft, 'dpo': dpo, 'grpo': grpo}

if __name__ == '__main__':
  tx = workers.wrap_optimizer(
    dsgd.error_feedback(optax.adamw(1e-2), axis_name='data')
  )
  with mesh:
    trainer, train = TRAINERS[sys.argv[1]](
      lora_model(), tx, sys.argv[2], steps=20
    )
    distribute(trainer)
    train()
  print('Bytes per worker:', dsgd.ledger.bytes_on_link(trainer.optimizer))

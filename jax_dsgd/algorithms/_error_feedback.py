"""Error feedback: methods that add what compression dropped to the next message."""

from __future__ import annotations

import optax

from jax_dsgd import compressors, memories, transforms


def topk_sgd(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.01,
  *,
  axis_name: str,
  momentum: float | None = None,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends the largest entries of each update, with error feedback.

      acc_w = e_w + lr g_w;   c_w = top_k(acc_w);   e_w <- acc_w - c_w;   x <- x - mean_w c_w

  Use it as the standard sparse method. The exact top-k is slow on TPUs and GPUs:
  use `d_ef_sgd(lr, compressors.block_top_k(0.01), axis_name=...)` there. Let y be
  the iterate that receives every update at once: then `x - y = mean_w e_w` holds
  at every step.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      updates, so a later rate does not rescale them.
    fraction: k / n, the fraction of the entries of each leaf that are sent.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker, before compression (not in
      the paper); None for no momentum.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends `fraction n` values of 4 bytes and their indices of 2
    bytes (4 bytes for leaves of more than 65,536 entries) per step. State: e, 4
    bytes per entry, and the momentum.

  >>> tx = topk_sgd(0.02, 0.2, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Alistarh, Hoefler, Johansson, Khirirat, Konstantinov, Renggli, "The
    Convergence of Sparsified Gradient Methods", arXiv 1809.10505. There k is
    0.1 to 1 %, and in practice k and the rate are warmed up; here k is
    constant, and a fraction of each leaf.
  """
  return d_ef_sgd(
    learning_rate,
    compressors.top_k(fraction),
    axis_name=axis_name,
    momentum=momentum,
    server=server,
  )


def ef_sign_sgd(
  learning_rate: optax.ScalarOrSchedule,
  *,
  axis_name: str,
  momentum: float | None = None,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends the signs of each update and their mean magnitude, with error feedback.

      p_w = lr g_w + e_w;   c_w = mean|p_w| sign(p_w);   e_w <- p_w - c_w;   x <- x - mean_w c_w

  Use it where one bit per entry is sent; unlike `signum`, it reaches the
  optimum on heterogeneous data as the rate decays.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      updates.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker, before compression; None
      for no momentum.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends 1 bit per entry and 4 bytes per leaf, once per step.
    State: e, 4 bytes per entry, and the momentum.

  >>> tx = ef_sign_sgd(0.01, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Karimireddy, Rebjock, Stich, Jaggi, "Error Feedback Fixes SignSGD
    and other Gradient Compression Schemes", arXiv 1901.09847, in its
    distributed form with the mean of all messages.
  """
  return d_ef_sgd(
    learning_rate,
    compressors.scaled_sign(),
    axis_name=axis_name,
    momentum=momentum,
    server=server,
  )


def d_ef_sgd(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  momentum: float | None = None,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends compressed updates, with error feedback on each worker.

      p_w = e_w + lr g_w;   c_w = C(p_w);   e_w <- p_w - c_w;   x <- x - mean_w c_w

  Use it for any contractive compressor. Heterogeneous data affect it far less
  than `d_qsgd`, but a constant rate still stays away from the optimum.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      updates.
    compressor: C, a contractive compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker, before compression; None
      for no momentum.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform. Sends one payload per step. State: e, 4 bytes per entry, and
    the momentum.

  Raises:
    ValueError: a compressor that is unbiased and not contractive.

  >>> tx = d_ef_sgd(0.1, compressors.sign_top_k(0.5), axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Stich, "On Communication Compression for Distributed Optimization
    on Heterogeneous Data", arXiv 2009.02388.
  """
  mean = transforms.compressed_mean(
    compressor,
    axis_name=axis_name,
    memory=memories.residual(),
    seed=seed,
    server=server,
  )
  return optax.chain(optax.sgd(learning_rate, momentum=momentum), mean)


def linear_ef_sgd(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.1,
  *,
  axis_name: str,
  momentum: float | None = None,
  seed: int = 0,
) -> optax.GradientTransformationExtraArgs:
  """Sends the same random entries from all workers, with error feedback.

      p_w = e_w + lr g_w;   c_w = C(p_w);   e_w <- p_w - c_w;   x <- x - mean_w c_w

  C is linear, so `mean_w C(p_w) = C(mean_w p_w)`, and x moves as if one worker
  had the mean gradient. Use it on heterogeneous data: at the optimum the mean
  gradient is zero, so a constant rate converges.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memory holds
      updates.
    fraction: the fraction of the entries of each leaf that are sent.
    axis_name: the name of the workers' axis.
    momentum: the heavy-ball momentum of each worker, before compression; None
      for no momentum.
    seed: the seed of the choice of entries.

  Returns:
    A transform. Sends `4 fraction n` bytes per step, in one all-reduce. State:
    e, 4 bytes per entry, and the momentum.

  >>> tx = linear_ef_sgd(0.1, 0.2, axis_name='workers')
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> update = jax.jit(jax.vmap(tx.update, axis_name='workers'))
  >>> for _ in range(500):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   updates, state = update(x - jnp.eye(5), state, x)
  ...   x = x + updates
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Stich, "On Communication Compression for Distributed Optimization
    on Heterogeneous Data", arXiv 2009.02388.
  """
  return d_ef_sgd(
    learning_rate,
    compressors.random_k(fraction),
    axis_name=axis_name,
    momentum=momentum,
    seed=seed,
  )


def saef_sgd(
  learning_rate: optax.ScalarOrSchedule,
  compressor: compressors.CompressorOrPolicy,
  *,
  axis_name: str,
  step_ahead: float = 1.0,
  average_every: int | None = None,
  momentum: float | None = None,
  server_compressor: compressors.CompressorOrPolicy | None = None,
  seed: int = 0,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Takes gradients where the model would be without compression.

      z_w = x + a e_w;   p_w = e_w - lr m(g_w(z_w));   c_w = C(p_w);   e_w <- p_w - c_w
      x <- x + mean_w c_w;   every p steps e_w <- mean_w e_w

  Here m is the momentum. Use step-ahead error feedback with a decaying rate: at
  a constant one, x itself stays `mean_w e_w` away. With one worker and a = 1, x
  + e is exactly uncompressed SGD. With a server compressor C' the mean is
  compressed too, with the server's own residual s:

      b = C'(mean_w c_w + s);   s <- mean_w c_w + s - b;   x <- x + b

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories hold
      updates.
    compressor: C, a contractive compressor, or a policy of them.
    axis_name: the name of the workers' axis.
    step_ahead: a, in [0, 1]; 0 is plain error feedback.
    average_every: p, steps between means of the residuals; None for never.
    momentum: the heavy-ball momentum of each worker, before compression; None
      for no momentum.
    server_compressor: C', a contractive compressor or a policy; None sends the
      mean uncompressed.
    seed: the seed of random compressors.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.compressed_mean`.

  Returns:
    A transform that needs `params` and the extra argument `grad_fn`. Sends one
    payload per step and, every p steps, 4 bytes per entry. The server's answer
    is computed on every worker and not counted. State: e, 4 bytes per entry; as
    much for s and for the momentum where they are used.

  Raises:
    ValueError: a compressor that is unbiased and not contractive, a server
      compressor that is not contractive, a number outside its range.

  >>> tx = saef_sgd(0.02, compressors.top_k(0.2), axis_name='workers', average_every=2)
  >>> def step(x, state, target):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   gradient = jax.grad(lambda x: jnp.sum((x - target) ** 2) / 2)
  ...   gradients, grad_fn = transforms.gradients_of(gradient, x)
  ...   updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
  ...   return x + updates, state
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> step = jax.jit(jax.vmap(step, axis_name='workers'))
  >>> for _ in range(500):
  ...   x, state = step(x, state, jnp.eye(5))
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Xu, Huo, Huang, "Step-Ahead Error Feedback for Distributed Training
    with Compressed Gradient", arXiv 2008.05823. The official code averages
    every 20 steps on ImageNet and uses momentum 0.9; values of a between 0 and
    1 are from later work. A weight decay acts at z, as there, if it is put in
    front with `transforms.transform_gradients`.
  """
  tx = d_ef_sgd(
    learning_rate,
    compressor,
    axis_name=axis_name,
    momentum=momentum,
    seed=seed,
    server=server,
  )
  if average_every is not None:
    tx = transforms.average_residual(tx, average_every, axis_name=axis_name)
  tx = transforms.step_ahead(tx, step_ahead)
  if server_compressor is None:
    return tx

  server_compressor = compressors.require_contractive(
    'saef_sgd: server_compressor', server_compressor
  )
  answer = transforms.recompress(
    server_compressor, memory=memories.residual(), seed=seed
  )
  return transforms.skip_empty(optax.chain(tx, answer), axis_name=axis_name)


def sasg(
  learning_rate: optax.ScalarOrSchedule,
  fraction: float = 0.01,
  *,
  axis_name: str,
  weight: float,
  window: int = 10,
  server: memories.Memory | None = None,
) -> optax.GradientTransformationExtraArgs:
  """Sends the largest entries, and only when a worker's gradient has changed enough.

      send if |g_w(x; b) - g_w(x_stale; b)|^2 >= (alpha / W^2) sum_{d <= D} |x_{t+1-d} - x_{t-d}|^2
           or if the worker has sent nothing for D steps
      then p_w = lr g_w + e_w;   s_w <- top_k(p_w);   e_w <- p_w - s_w
      x <- x - mean_w s_w,  where s_w of a worker that does not send is its last one

  Use it where messages to a server are expensive and a second gradient per step
  is not.

  Args:
    learning_rate: lr, a float or a schedule over steps. The memories e and s
      hold updates.
    fraction: the fraction of the entries of each leaf that are sent; 1 is LASG.
    axis_name: the name of the workers' axis.
    weight: alpha; 0 sends at every step. It compares a change of gradients with
      a distance, so it grows with W^2 / D times a squared curvature; the authors'
      code has W / (2 lr).
    window: D, how many steps the rule looks back, and the longest time without
      a message.
    server: None, or `memories.residual()` for link bytes that do not grow with
      the number of workers; see `transforms.lazy_mean`.

  Returns:
    A transform that needs `params` and the extra argument `grad_fn`. It
    evaluates a second gradient per step. A message has `fraction n` values of 4
    bytes and their indices of 2 bytes (4 bytes for leaves of more than 65,536
    entries); see `transforms.lazy_mean` for what one SPMD program moves.
    State: 8 bytes per entry and one payload.

  >>> tx = sasg(0.02, 0.2, axis_name='workers', weight=1.0)
  >>> def step(x, state, target):  # worker w minimizes |x - eye[w]|^2 / 2
  ...   gradient = jax.grad(lambda x: jnp.sum((x - target) ** 2) / 2)
  ...   gradients, grad_fn = transforms.gradients_of(gradient, x)
  ...   updates, state = tx.update(gradients, state, x, grad_fn=grad_fn)
  ...   return x + updates, state
  >>> x = jnp.zeros((5, 5))
  >>> state = jax.vmap(tx.init)(x)
  >>> step = jax.jit(jax.vmap(step, axis_name='workers'))
  >>> for _ in range(500):
  ...   x, state = step(x, state, jnp.eye(5))
  >>> print(x[0].round(1))
  [0.2 0.2 0.2 0.2 0.2]

  Reference: Deng, Li, Sun, Lu, "Communication-Efficient Distributed Learning
    via Sparse and Adaptive Stochastic Gradient", arXiv 2112.04088, with the
    trigger LASG-WK2 (recalled from Chen, Sun, Yin, arXiv 2002.11360, and not
    re-checked: constant alpha; here a worker also sends if both sides are
    equal).
  """
  mean = transforms.lazy_mean(
    compressors.top_k(fraction),
    axis_name=axis_name,
    weight=weight,
    window=window,
    server=server,
  )
  method = transforms.skip_empty(
    optax.chain(optax.sgd(learning_rate), mean), axis_name=axis_name
  )

  # Both sides of the rule must see the same gradient: refuse what is in front.
  return transforms.transform_gradients(optax.identity(), method)

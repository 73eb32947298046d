"""The six methods in NumPy, from their docstrings. Leaves are float64 [workers, ...].

Only four choices come from the library: the samples and random sums, the coin of a worker that
abstains, the rotation, and the lengths and the order of blocks.
"""

import functools

import jax
import jax.numpy as jnp
import numpy as np

from jax_dsgd._internal import sketches
from jax_dsgd.exchange import _block_layout
from jax_dsgd.transforms._mean import vote
from jax_dsgd.transforms._methods import recipe, sampling, signs

RATE, DECAY, B2 = 0.02, 0.3, 0.95
EPS = 1.0  # Adam's. With a tiny one, all entries of a first step would tie in top-k.
MAX_NORM = 8.0  # The optimizers with '+clip' clip to it. The first mean gradient is longer.


def each(function, *trees):
  return {k: function(*(x[k] for x in trees)) for k in trees[0]}


def leaf_mean(x):
  """The mean over each worker's entries."""
  return x.mean(tuple(range(1, x.ndim)), keepdims=True)


def sampled_mean(x):
  """`leaf_mean` over the library's sample."""
  places = np.arange(x[0].size).reshape(x.shape[1:])
  chosen = np.isin(places, sampling.sample_entries(places))
  return leaf_mean(x * chosen) / chosen.mean()


def rms(x):
  return np.sqrt(np.mean(x**2))


def orthogonalized(x):
  """Five Newton-Schulz steps, for matrices with more columns than rows."""
  x = x / (np.linalg.norm(x, axis=(1, 2), keepdims=True) + EPS)
  for _ in range(5):
    gram = x @ x.swapaxes(1, 2)
    x = 3.4445 * x + (-4.7750 * gram + 2.0315 * gram @ gram) @ x
  return x * np.sqrt(x.shape[2] / x.shape[1])


def margins(v):
  """Each worker's vector, or the column means and then the row means of its wide matrix."""
  return v if v.ndim == 2 else np.hstack([v.mean(1), v.mean(2)])


def levels(v):
  """The squared mean roots of each worker's column means and row means."""
  return np.stack([np.sqrt(v.mean(x)).mean(1) ** 2 for x in (1, 2)], 1)


def fitted(v, target, waits):
  """min(min(ratio, 2) v + max(target - 2 own, 0) profile, ratio v), where ratio = target / own"""
  own = margins(v)
  ratio = np.where(waits, 1, target / own)
  factor, rest = np.minimum(ratio, 2), np.maximum(ratio - 2, 0) * own
  if v.ndim == 2:
    return factor * v + rest

  def columns(x):
    return x[:, None, : v.shape[2]]

  def rows(x):
    return x[:, v.shape[2] :, None]

  def profile(x):
    return x / leaf_mean(x)

  # An entry's factor is the product of its column's and its row's, but lies between the two.
  a, b = np.broadcast_arrays(columns(factor), rows(factor))
  new = np.median([a, b, a * b], 0) * v + np.maximum(
    columns(rest) * profile(rows(target)), rows(rest) * profile(columns(target))
  )
  return np.minimum(new, np.maximum(columns(ratio), rows(ratio)) * v)


def last_place(x, bits):
  """The spacing of floats with so many bits of mantissa, around x."""
  return 2.0 ** (np.frexp(x)[1] - 1 - bits)


@functools.cache
def _sums(shapes, samples=512):
  """The matrix from the concatenated leaves to the gain's random sums."""
  zeros = [np.zeros(x, 'f4') for x in shapes]
  constants = recipe.Recipe(samples=samples)
  parts = jax.jit(
    jax.jacrev(
      lambda x: sampling.random_sums(sampling.partial_sums(x, constants))
    )
  )(zeros)
  return np.hstack([np.reshape(x, (len(x), -1)) for x in parts]).T


@functools.partial(jax.jit, static_argnums=0)
def _sketch_of_entries(shapes, draw):
  zeros = [jnp.zeros(x) for x in shapes]
  return jax.jacrev(sketches.sketch)(zeros, 16, draw)


@functools.cache
def _sketch(shapes, draw):
  """The matrix from the concatenated leaves to the 16 sums of the shared norm."""
  parts = _sketch_of_entries(shapes, draw)
  return np.hstack([np.reshape(x, (len(x), -1)) for x in parts]).T


@functools.cache
def _gate_sums(shape, start):
  """The matrix from a leaf's entries to the 16 sums of its gate."""
  sums = jax.jacrev(sketches.signed_sums, 1)(
    16, jnp.zeros(shape), np.uint32(start)
  )
  return np.array(sums).reshape(16, -1).T


@functools.partial(jax.jit, static_argnums=0)
def _hadamard_sums(length, *counts):
  key = functools.reduce(jax.random.fold_in, counts, jax.random.key(0))
  return signs._rotate(jnp.eye(length), key)


@functools.cache
def rotation(length, *counts):
  """The transpose of R, for the key into which the exchange has folded these counts."""
  sums = np.float64(_hadamard_sums(length, *counts))
  return sums / np.linalg.norm(sums[0])


class Optimizer:
  """AdamW, heavy ball, or optax's Muon, which gives vectors Nesterov's Adam without decay."""

  def __init__(self, name, zeros):
    name, _, self.clips = name.partition('+')
    self.is_muon, self.is_sgd, self.t = name == 'muon', name == 'sgd', 0
    self.m, self.v = dict(zeros), dict(zeros)
    # The leaves that a second moment divides
    self.of_adam = {'adamw': sorted(zeros), 'muon': ['bias'], 'sgd': []}[name]

  def divisor(self, v, t):
    """Adam's divisor in step t, if that step's gradient were 0."""
    return np.sqrt(B2 * v / (1 - B2**t)) + EPS

  def in_units(self, grads):
    """Adam's gradients over d + mean(d), where d is their divisor in the next step."""
    d = {k: self.divisor(self.v[k], self.t + 1) for k in self.of_adam}
    return {k: grads[k] / (x + sampled_mean(x)) for k, x in d.items()}

  def steps(self, grads, gain=1.0):
    """Returns u. Adam's gradient is divided by the gain, and once also its momentum."""
    self.t += 1
    return {k: -RATE * self._direction(k, g, gain) for k, g in grads.items()}

  def decay(self, x):
    """Returns d."""
    return each(
      lambda x: -RATE * DECAY * x * (x.ndim == 3 or not self.is_muon), x
    )

  def _direction(self, k, g, gain):
    if self.is_sgd:
      self.m[k] = 0.9 * self.m[k] + g
      return self.m[k]
    is_matrix = self.is_muon and g.ndim == 3
    b, t = 0.95 if is_matrix else 0.9, self.t
    if not is_matrix:
      g = (g.T / gain).T
      self.m[k] = (self.m[k].T / (gain if t == 2 else 1)).T
    self.m[k] = b * self.m[k] + (1 - b) * g
    self.v[k] = B2 * self.v[k] + (1 - B2) * g**2
    m = self.m[k] / (1 - b**t)
    if self.is_muon:
      m = b * self.m[k] / (1 - b ** (t + 1)) + (1 - b) * g / (1 - b**t)
    if is_matrix:
      return orthogonalized(m)
    return m / (np.sqrt(self.v[k] / (1 - B2**t)) + EPS)


class Dual:
  """The dual variable of one leaf with its gate; see `dual` and `gate`."""

  def __init__(self, method, name):
    self.method, self.name = method, name
    W = method.workers
    self.h = method.zeros[name]
    self.sums, self.deviations = np.zeros((2, W, 16))
    self.squares = np.zeros((W, 2))
    self.rho, self.scale, self.norm = np.zeros((3, W))
    self.terms, self.spreading = np.zeros((2, W, 2))  # c o s, and the leak's o

  def corrected(self, g, e):
    """g + h + c o s e"""
    h, adam = self.h + (self.terms[:, 0] * e.T).T, self.method.optimizer
    if self.name in adam.of_adam:
      divisor = adam.divisor(adam.v[self.name], adam.t + 1)
      least = 0.3 * self.norm / g[0].size ** 0.5
      power = 1 if isinstance(self.method, Compression | Gossip) else 2
      h *= np.minimum(divisor.T / (least + 1e-30), 1).T ** power
    self.gradient_square = leaf_mean(g**2).ravel()
    g = g + h
    start = sorted(self.method.x).index(self.name) + 1
    sums = g.reshape(len(g), -1) @ _gate_sums(g.shape[1:], start)
    self.sums, self.norm = self.sums + sums, np.linalg.norm(sums, axis=1)
    return g

  def ascend(self, u, unsent, v):
    """h <- h + c o s (u - (e' - e) - v) - c l (1 - o) h"""
    c = self.method.dual_gain
    rate, hold = self.terms.T
    leak = c * 0.03 * (1 - hold)
    is_large = leaf_mean(self.h**2).ravel() * u[0].size > (0.2 * self.norm) ** 2
    is_used = leaf_mean(self.h**2).ravel() < 16 * self.gradient_square
    self.h = ((hold > 0) * (1 - leak) * self.h.T + rate * (u - unsent - v).T).T

    square = leaf_mean(u**2).ravel()
    most = np.where(self.scale > 0, 2 * self.scale, np.inf)
    self.scale = np.minimum(c * self.norm / np.sqrt(square * u[0].size), most)
    opening = self.opening()
    hold = np.where(is_large | (opening > 0), np.maximum(opening, 2**-10), 0)
    self.agree(is_used[:, None] * np.stack([opening * self.scale, hold], 1))
    self.compare_windows()

  def agree(self, own):
    """The workers' mean, or under gossip their maximum, which needs a hop per exchange."""
    method = self.method
    if method.exchanges % method.hops == 0:
      unit = last_place(own, 3)
      method.sign((own / unit % 1 - 0.5)[own > 0], 4)
      self.spreading = unit * np.round(own / unit)
    if isinstance(method, Gossip):
      self.spreading = method.heard(self.spreading).max(0)
    else:
      self.spreading = method.mean_of(self.spreading)
    if (method.exchanges + 1) % method.hops == 0:
      self.terms = self.spreading

  def opening(self):
    senders = len(self.method.heard(np.arange(self.method.workers)))
    noise = (0.3 / 1.7 / (16 * (senders - 1))) ** 0.5
    return np.clip((self.rho - 3 * noise) / 0.12, 0, 1)

  def compare_windows(self):
    method = self.method
    turns = max(8 // method.period, 1)
    ends = np.arange(16) // (16 // turns) == method.exchanges % turns
    A, B = method.averaged(self.squares).T
    rho = (A - B) / (A + B + 1e-30)
    self.rho += (1 - 0.7 ** (1 / turns)) * (rho - self.rho)
    sums, last = self.sums[:, ends], self.deviations[:, ends]
    d = sums - method.averaged(sums.clip(0)) + method.averaged((-sums).clip(0))
    d *= abs(d) > 1e-3 * abs(sums)
    self.squares = (np.stack([d + last, d - last], 1) ** 2).sum(2)
    self.deviations[:, ends] = d
    self.sums[:, ends] = 0


class Method:
  """What the methods share. `step(grads)` moves `x`.

  Attributes:
    margin: the relative distance of the closest decision, such as a sign, from its other
      outcome. Rounding changes no decision of a run with a wide margin.
  """

  dual_gain = 0.015
  gain_arrives_with_result = False
  period = hops = 1
  has_drift = False
  in_two_phases = True

  def __init__(self, x, optimizer, non_iid='auto', delay=0):
    self.x, self.anchor = x, x
    self.workers = len(x['bias'])
    self.delay = delay
    self.release = 0.5
    self.zeros = each(np.zeros_like, x)
    self.optimizer = Optimizer(optimizer, self.zeros)
    self.exchanges = 0
    self.e = self.zeros
    self.is_relative = non_iid is False
    if non_iid == 'auto':
      non_iid = self.has_drift or optimizer != 'sgd'
    is_corrected = non_iid and not isinstance(self, SignMomentum)
    self.duals = {k: Dual(self, k) for k in x if is_corrected}
    self.disagreement = 0.0
    self.S, self.k = None, None  # See `shared_norm`
    self.margin = np.inf

  def step(self, grads):
    grads = self.corrected(grads)
    units = self.optimizer.in_units(grads)
    u = self.optimizer.steps(self.clipped(grads), self.gain(self.disagreement))
    start = self.anchor if self.delay else self.x
    start = each(np.add, start, self.optimizer.decay(start))
    gained = self.with_gain(u, grads, units)
    self.anchor = each(np.add, start, self.exchanged(gained, grads))
    own = u if self.gain_arrives_with_result else gained
    if self.optimizer.is_muon:
      own = each(lambda u, own: u if u.ndim == 3 else own, u, own)
    self.x = each(np.add, start, own) if self.delay else self.anchor

  def corrected(self, grads):
    e = self.e if isinstance(self, Compression) else self.zeros
    return grads | {
      k: x.corrected(grads[k], e[k]) for k, x in self.duals.items()
    }

  def clipped(self, grads):
    """g min(1, MAX_NORM / N);   N^2 = k ((1 - 1 / W) S + |g|^2 / W)"""
    if not self.optimizer.clips:
      return grads
    W, square = self.workers, (self.flat(grads) ** 2).sum(1)
    mixed = square if self.S is None else (1 - 1 / W) * self.S + square / W
    k = 1 if self.k is None else np.clip(self.k, 1 / W, 1)
    if self.period > 1:
      self.store_square(mixed)
    factor = np.minimum(1, MAX_NORM / np.sqrt(k * mixed))
    return each(lambda g: (factor * g.T).T, grads)

  def store_square(self, S):
    self.S = S if self.S is None else np.minimum(S, 16 * self.S)

  def share_norms(self, grads):
    """S = mean_w |g_w|^2;   k follows |mean_w A g_w|^2 / mean_w |A g_w|^2, for new sums A"""
    g, n = self.flat(grads), len(self.heard(np.arange(self.workers)))
    shapes = tuple(grads[k].shape[1:] for k in sorted(grads))
    sums = g @ _sketch(shapes, self.exchanges)
    self.store_square(self.averaged((g**2).sum(1)))
    positive, negative = (self.averaged(x.clip(0)) for x in (sums, -sums))
    k = ((positive - negative) ** 2).sum(1) / self.averaged((sums**2).sum(1))
    # The mean of n vectors with the correlation r has k = r + (1 - r) / n.
    r = (k - 1 / n) / (1 - 1 / n)
    k = r + (1 - r) / self.workers
    decay = 0.9**self.period
    k = k if self.k is None else decay * self.k + (1 - decay) * k
    self.k = np.maximum(k, 1e-6)

  def share_moments(self):
    """Averages the next part of the margins of Adam's v, and fits v to the result."""
    adam = self.optimizer
    own = [margins(adam.v[k]) for k in adam.of_adam]
    targets = np.hstack(own)

    # These models are so small that a part has at most 40 margins per step, for up to 4 steps.
    total = targets.shape[1]
    parts = -(-total // (40 * min(self.period, 4)))
    turn = np.arange(total) // -(-total // parts) == self.exchanges % parts

    # The bias correction is read off the divisor of a large moment.
    unit = adam.divisor(1e4, adam.t) ** 2 / 1e4
    if self.is_relative:
      unit = (
        np.sqrt(targets).sum(1, keepdims=True) / (parts * -(-total // parts))
      ) ** -2
    targets[:, turn] = self.averaged(unit * targets[:, turn]) / unit
    targets = np.split(targets, [own[0].shape[1]], axis=1)
    for k, target in zip(adam.of_adam, targets, strict=False):
      v, waits = adam.v[k], False
      if v.ndim == 3:
        # While the workers' levels differ, the axis with the higher one keeps its own margins.
        mean = self.averaged(unit * levels(v)) / unit
        differs = abs(np.log2(mean / levels(v))) > 1
        waits = np.repeat(differs & (mean > mean[:, ::-1]), v.shape[:0:-1], 1)
      adam.v[k] = fitted(v, target, waits)

  def averaged(self, x):
    """x - Q(x) + mean_w Q(x_w), where Q rounds down to 3 bits of mantissa"""
    unit = last_place(x, 3)
    levels = x / unit
    self.sign((levels - np.round(levels))[x > 0], 4)
    sent = unit * np.floor(levels)
    return x - sent + self.mean_of(sent)

  def mean_of(self, sent):
    """The mean that each worker gets of numbers with 3 bits of mantissa."""
    mean = self.heard(sent).mean(0)
    if self.in_two_phases:
      # The mean returns with 11 bits. Its terms are exact, so this is no close decision.
      unit = last_place(mean, 11)
      mean = unit * np.floor(mean / unit + 0.5)
    return np.broadcast_to(mean, sent.shape)

  def heard(self, x):
    """The messages that a worker averages, along the first axis."""
    return x

  def exchanged(self, u, grads):
    """v = exchange(u), with all that rides on it"""
    e, v = self.e, self.exchange(u)
    if self.optimizer.of_adam:
      self.share_moments()
    if self.optimizer.clips:
      self.share_norms(grads)
    for k, dual in self.duals.items():
      dual.ascend(u[k], self.e[k] - e[k], v[k])
    self.exchanges += 1
    return v

  def gain(self, q):
    """min(8, (r + (1 - r) / W)^(-1/2)),   r = cos(pi q)"""
    r = np.maximum(np.cos(np.pi * q), 0)
    return np.minimum(8, (r + (1 - r) / self.workers) ** -0.5)

  def with_gain(self, u, grads, units):
    """g u, and g^(2/3) u for Muon's matrices. No gradient is 0 here."""
    if self.optimizer.is_sgd:
      return u
    warmup = min(self.exchanges / 32, 1) if isinstance(self, Gossip) else 1
    gain = self.gain(warmup * self.disagreement)
    of_adam = self.optimizer.of_adam
    shapes = tuple(units[k].shape[1:] for k in of_adam)
    signs = self.sign(self.flat(units) @ _sums(shapes))
    opposite = np.mean(signs != np.roll(signs, -1, axis=0), axis=1)
    weight = max(0.02, 1 / self.optimizer.t)
    self.disagreement = (1 - weight) * self.disagreement + weight * opposite
    gains = {k: gain if k in of_adam else gain ** (2 / 3) for k in u}
    if isinstance(self, Gossip) or self.delay:
      weights = self.anchor if self.delay else self.x
      size = abs(self.flat({k: weights[k] for k in of_adam})).mean(1)
      for k in of_adam:
        limit = 0.01 * np.maximum(size, 0.1) / abs(self.flat({k: u[k]})).mean(1)
        gains[k] = np.clip(limit, gain**0.5, gain)
    return {k: (gains[k] * x.T).T for k, x in u.items()}

  def sign(self, x, size=None):
    self.margin = min(
      self.margin, np.abs(x).min(initial=np.inf) / (size or rms(x))
    )
    return np.sign(x)

  def scaled_sign(self, x):
    return leaf_mean(np.abs(x)) * self.sign(x)

  def rounded(self, scale, size=16):
    """To the 8 bits of bfloat16."""
    unit = last_place(scale, 7)
    self.sign(scale / unit % 1 - 0.5, size)
    return unit * np.round(scale / unit)

  def rotated_signs(self, x, *counts, whole=False, pool=0):
    """R^T s sign(R x), for rows that are one block."""
    size = x.shape[-1]
    length = size + -size % (8 if size <= 64 else 16)
    matrix = rotation(length, self.exchanges, pool, *counts)[:size]
    q = x @ matrix
    scale = np.abs(q).mean(-1, keepdims=True)
    if whole:
      scale = (q**2).mean(-1, keepdims=True) / scale
    # What is sent is the factor of the Hadamard sums.
    norm = (8 if length <= 64 else 16) ** 1.5
    signs = self.sign(q + 1e-3 * np.abs(q).mean(-1, keepdims=True))
    return norm * self.rounded(scale / norm) * signs @ matrix.T

  def flat(self, tree):
    return np.hstack([tree[k].reshape(self.workers, -1) for k in sorted(tree)])

  def unflat(self, flat):
    bias, kernel = np.split(flat, [self.x['bias'].shape[1]], axis=1)
    return {'bias': bias, 'kernel': kernel.reshape(self.x['kernel'].shape)}


class ErrorFeedback(Method):
  def exchange(self, u):
    """p = u + e / 2;   c = s(p) sign(p);   e <- e + u - c"""
    p = each(lambda u, e: u + self.release * e, u, self.e)

    W = self.workers
    if self.optimizer.is_sgd:
      # The entries are dealt out, see `deal_short_pools`.
      order, hands = np.arange(self.flat(p).shape[1]), W | 1
      dealt = len(order) - len(order) % hands
      order[:dealt] = order[:dealt].reshape(-1, hands).T.ravel()
      c, v = self.two_phases(self.flat(p)[:, order], self.rotated_chunks)
      c, v = (self.unflat(x[:, np.argsort(order)]) for x in (c, v))
    else:
      c, v = self.in_blocks(p, self.signs_of_block, block=512, bits=1)
    self.e = each(lambda e, u, c: e + u - c, self.e, u, c)
    return v

  def in_blocks(self, p, quantize, block, bits):
    """Returns what each worker has sent, and the mean. Every leaf starts a new block."""
    W, names = self.workers, sorted(p)
    sizes = tuple(p[k][0].size for k in names)
    c, mean = {}, {}
    for bucket in _block_layout.buckets_of(sizes, W, block, bits):

      def compress(chunks, *_, length=bucket.block):
        blocks = chunks.reshape(-1, length).copy()
        for b in blocks:
          if (count := np.isfinite(b).sum()) > 0:
            b[:count] = quantize(b[:count])
        return blocks.reshape(chunks.shape)

      # NaN marks the padding.
      padded = np.full((W, sum(bucket.lengths)), np.nan)
      starts = np.cumsum([0, *bucket.lengths])
      places = {
        names[i]: slice(start, start + sizes[i])
        for i, start in zip(bucket.leaves, starts, strict=False)
      }
      for k, place in places.items():
        padded[:, place] = p[k].reshape(W, -1)
      results = self.two_phases(padded, compress)
      for k, place in places.items():
        c[k], mean[k] = (x[:, place].reshape(p[k].shape) for x in results)
    return c, mean

  def signs_of_block(self, b):
    mean, square = np.abs(b).mean(), np.mean(b**2)
    return self.rounded(min(square / mean, mean + 3 * square**0.5)) * self.sign(
      b
    )

  def rotated_chunks(self, x, *phase):
    chunks = [
      self.rotated_signs(x[..., j, :], *phase, j, whole=True)
      for j in range(self.workers)
    ]
    return np.stack(chunks, -2)

  def two_phases(self, p, compress):
    """An owner averages its own part uncompressed, and keeps the error of the way back."""
    W = self.workers
    chunks = p.reshape(W, W, -1)  # [sender, owner, entries]
    owned = np.arange(W), np.arange(W)
    c = compress(chunks)
    c[owned] = chunks[owned]
    mean = c.mean(0)
    v = compress(mean, W)
    c[owned] -= W * (mean - v)
    return c.reshape(W, -1), np.broadcast_to(v.reshape(1, -1), p.shape)


class Compression(Method):
  dual_gain = 0.005
  in_two_phases = False

  def exchanged(self, u, grads):
    if not (self.optimizer.is_muon or self.optimizer.is_sgd):
      self.e = self.e | {'kernel': 0.99**3 * self.e['kernel']}
    return super().exchanged(u, grads)

  def exchange(self, u):
    """p = (1 + L) u + k e;   c = C(p);   e <- k e + u - c"""
    if self.optimizer.is_sgd:  # Its leaves are small here.
      p = each(lambda u, e: np.pi / 2 * u + e, u, self.e)
      c = self.unflat(self.rotated_signs(self.flat(p)))
    else:
      c = {
        'bias': self.scaled_sign(u['bias'] + self.e['bias']),
        'kernel': self.largest((1 + 9.9) * u['kernel'] + self.e['kernel']),
      }
    self.e = each(lambda e, u, c: e + u - c, self.e, u, c)
    return each(lambda c: np.broadcast_to(c.mean(0), c.shape), c)

  def largest(self, p):
    """The sign of the largest of every 32 entries, at the mean magnitude of those."""
    groups = p.reshape(self.workers, 32, -1)
    second, first = np.split(np.sort(np.abs(groups), 1)[:, -2:], 2, 1)
    self.sign(first - second, rms(p))
    # Muon's iterations in float32 move this scale by a few millionths.
    scale = self.rounded(leaf_mean(first), 128)
    c = scale * np.sign(groups) * (np.abs(groups) == first)
    return c.reshape(p.shape)


class SignMomentum(Method):
  gain_arrives_with_result = True

  def with_gain(self, u, grads, units):
    """g u for Adam, where g is the gain of the gradients over that of the steps."""
    if self.optimizer.is_sgd:
      return u
    W, names = self.workers, self.optimizer.of_adam
    count = 256 + -256 % (8 * W)
    sums = _sums(tuple(u[k].shape[1:] for k in names), count)
    sums = sums[:, np.arange(count) * sums.shape[1] // count]

    def disagreement(tree):
      means = self.sign(self.flat({k: tree[k] for k in names}) @ sums).mean(0)
      levels = np.round([240 * rms(x) for x in means.reshape(W, -1)])
      return (1 - rms(levels / 240) ** 2) * W / (2 * W - 2)

    q = disagreement(u)
    gain = self.gain(min(disagreement(units), 8 * q)) / self.gain(q)
    gain = 1 + max(gain - 1, 0) * min(self.exchanges / 64, 1)
    return u | {k: gain * u[k] for k in names}

  def exchange(self, u):
    """v = sign(sum_w sign(u_w));   v rms(u) / rms(v)"""
    W, time = self.workers, self.optimizer.t - 1
    coins = np.array(_abstentions(time, np.arange(W + W % 2)))

    def result(name, u):
      own_rms = np.sqrt(leaf_mean(u**2))
      if name in self.optimizer.of_adam:
        kurtosis = leaf_mean(u**4) / own_rms**4
        own_rms *= np.sqrt(np.clip(kurtosis / 3, 1, 4))
      share = 0.1 + 0.9 * ((np.arange(W) + time) % W + 0.5) / W
      has_opinion = self.sign(np.abs(u) - (share * own_rms.T).T, rms(u)) > 0
      votes = np.where(has_opinion.T, np.sign(u).T, coins[:W]).T
      v = np.sign(
        votes.sum(0) + coins[W:].sum()
      )  # An odd worker has a partner.
      return np.broadcast_to(v * rms(u) / rms(v), u.shape)

    return {k: result(k, x) for k, x in u.items()}


_abstentions = jax.jit(jax.vmap(vote.abstention, (None, 0)))


class Gossip(Method):
  in_two_phases = False
  has_drift = True
  hops = 2  # on a ring of four or five
  h = None

  def heard(self, x):
    return np.stack([x, np.roll(x, 1, 0), np.roll(x, -1, 0)])

  def exchange(self, u):
    """y = x + u;   h <- h + C(y - h);   u + c sum_j W[i, j] (h_j - h_i)"""
    h = self.h or self.x
    difference = each(lambda x, u, h: x + u - h, self.x, u, h)
    # Muon's matrices and Adam's vectors have different factors, so they share no pool.
    ends = [u['bias'].shape[1]] * self.optimizer.is_muon
    pools = enumerate(np.split(self.flat(difference), ends, axis=1))
    c = self.unflat(
      np.hstack([self.rotated_signs(x, pool=i) for i, x in pools])
    )
    self.h = each(np.add, h, c)
    parts = 3 if self.optimizer.is_muon else 4
    return each(
      lambda u, h: u + (np.roll(h, 1, 0) + np.roll(h, -1, 0) - 2 * h) / parts,
      u,
      self.h,
    )


class LocalSteps(ErrorFeedback):
  # By whether it is Muon, and by period: a, r, and the factor of g, to more digits
  TABLE = {
    (True, 2): (1.85, 1.85 ** (2 / 3), 1),
    (True, 8): (1.85, 1, 1),
    (True, 36): (1.85, 1, 0.6368485),
    (False, 2): (1.6, 1.6 ** (2 / 3) * 0.4 ** (1 / 3), 1),
    (False, 8): (1.6, 0.4, 1),
    (False, 36): (1.6, 0.4, 0.6368485),
  }

  has_drift = True

  def __init__(self, x, optimizer, non_iid='auto', period=8):
    super().__init__(x, optimizer, non_iid)
    self.period = period
    is_slow = self.optimizer.is_muon or (self.optimizer.of_adam and period <= 4)
    self.release = 0.3 if is_slow else 0.5
    self.dual_gain = {2: 0.03, 8: 0.12, 36: 0.05}[period]
    self.m, self.slow, self.usual = self.zeros, self.zeros, self.zeros

  def step(self, grads):
    is_muon = self.optimizer.is_muon
    a, r, factor = self.TABLE[is_muon, self.period]
    if not is_muon:
      rounds = self.optimizer.t // self.period
      a = 1 + (a - 1) * min(max(rounds / 64, rounds * self.period / 512), 1)
      r = min(r, a)
    b = 1 - r / a
    gain = factor * min(self.workers ** (1 / 3), a)
    own_a = a
    if self.optimizer.is_sgd:
      gain, own_a = 1, 1 if self.period == 2 else 1.6

    # y <- y + (g u + d) / a
    own, grads = grads, self.corrected(grads)
    clipped, has_gain = (
      self.clipped(grads),
      self.optimizer.of_adam and not is_muon,
    )
    gains = dict.fromkeys(grads, gain)
    u = self.optimizer.steps(self.slower(clipped) if is_muon else clipped)
    if has_gain:
      gains = self.gains(gain, own, u)
    d = self.optimizer.decay(self.x)
    self.x = each(
      lambda y, g, u, d: y + (g * u + d) / own_a, self.x, gains, u, d
    )
    if self.optimizer.t % self.period:
      return

    # p = mean_w C(x - y_w);   m <- b m + p;   x <- x - r (p + b m)
    dual = self.duals.get('kernel')
    if is_muon and not (dual and dual.terms[0, 1] > 2**-10):
      self.e = self.e | {'kernel': 0.7 * self.e['kernel']}
    moved = each(np.subtract, self.x, self.anchor)
    if has_gain:
      self.measure(grads)
    p = each(lambda v: -own_a / a * v, self.exchanged(moved, grads))
    self.m = each(lambda m, p: b * m + p, self.m, p)
    self.anchor = each(
      lambda x, p, m: x - r * (p + b * m), self.anchor, p, self.m
    )
    self.x = self.anchor

  def measure(self, grads):
    """Updates the share q of opposite signs, given the round's last gradients."""
    W, size = self.workers, self.flat(grads).shape[1]
    count = 4 * max(size // (48 * W) // 4, 2)
    sums = _sums(tuple(grads[k].shape[1:] for k in sorted(grads)), count)
    sums = sums[:, np.arange(count) * sums.shape[1] // count]
    means = self.sign(self.flat(grads) @ sums).mean(0)
    q = np.mean(1 - means**2) * W / (2 * W - 2)
    decay = 0.9**self.period if self.disagreement > 0 else 0
    self.disagreement = decay * self.disagreement + (1 - decay) * q

  def gains(self, least, grads, u):
    """The gain of each entry, which keeps the step short, and leaves the epsilon as it is."""
    q = self.disagreement
    usual, rare = self.gain(q), self.gain(min(8 * q, 0.5))
    longest = 0.01 * np.maximum(abs(self.flat(self.x)).mean(1), 0.1)
    longest *= min(8 / self.period, 1) ** 0.5

    def gain(grad, u, v):
      limit = (longest / leaf_mean(abs(u)).T).T
      longer = np.where(leaf_mean(grad == 0) > 0.5, 4 * limit, np.inf)
      G = np.where(
        self.is_sparse(grad), np.minimum(longer, rare), np.minimum(limit, usual)
      )
      G = np.maximum(G, least)
      divisor = self.optimizer.divisor(v, self.optimizer.t + 1)
      fixed = EPS**2 / leaf_mean(divisor**2)
      return np.minimum(G, (fixed + (1 - fixed) / G**2) ** -0.5)

    return each(gain, grads, u, self.optimizer.v)

  def is_sparse(self, g):
    """Whether more than 80 % of a worker's squared gradients are below 1 % of their mean."""
    shares = g**2 / leaf_mean(g**2)
    axes = tuple(range(1, g.ndim))
    share = np.quantile(shares, 0.8, axes, method='higher', keepdims=True)
    return self.sign(share - 0.01, 0.01) < 0

  def slower(self, grads):
    """g + m_0.97 - m_0.9"""
    self.slow = each(lambda m, g: 0.97 * m + 0.03 * g, self.slow, grads)
    self.usual = each(lambda m, g: 0.9 * m + 0.1 * g, self.usual, grads)
    return each(lambda g, x, y: g + x - y, grads, self.slow, self.usual)


class QuantizedAllReduce(ErrorFeedback):
  def __init__(self, x, optimizer, bits=None):
    super().__init__(x, optimizer, non_iid=False)
    has_unit = [self.optimizer.is_sgd or k in self.optimizer.of_adam for k in x]
    self.bits = {
      k: bits or (4 if y else 8) for k, y in zip(x, has_unit, strict=True)
    }

  def step(self, grads):
    """p = g + e;   c = u Q(p / u);   e <- p - c;   x <- x + optimizer(mean_w c)"""
    sizes, units = ({k: self.unit(k)[i] for k in grads} for i in (0, 1))
    p = each(lambda g, e, s, u: g + s / u * e, grads, self.e, sizes, units)
    c, mean = {}, {}
    for bits in set(self.bits.values()):
      part = {k: p[k] / units[k] for k in p if self.bits[k] == bits}
      quantize = functools.partial(self.quantized, bits)
      own, averaged = self.in_blocks(part, quantize, 64, bits)
      c |= {k: own[k] * units[k] for k in part}
      mean |= {k: averaged[k] * units[k] for k in part}
    self.e = each(np.subtract, p, c)
    u, d = self.optimizer.steps(mean), self.optimizer.decay(self.x)
    self.x = each(lambda x, u, d: x + u + d, self.x, u, d)

  def unit(self, k):
    """Returns leaf k's unit without and with the early floor, from Adam's next divisor."""
    adam, t = self.optimizer, self.optimizer.t
    if k not in adam.of_adam:
      return 1, 1
    divisor = adam.divisor(adam.v[k], t + 1)
    size = divisor + 1e-4 * divisor.max()
    return size, size + 0.5**t * divisor.max()

  def quantized(self, bits, b):
    """Q(b) = M (round(s (b / M)^(1/p)) / s)^p, where M is the block's largest magnitude."""
    top, power = 2 ** (bits - 1) - 1, 2 if bits == 8 else 1
    largest = self.rounded(np.abs(b).max())
    levels = top * (np.abs(b) / largest) ** (1 / power)
    self.sign(levels % 1 - 0.5, top / 16)
    rounded = np.minimum(np.round(levels), top) / top
    return np.sign(b) * largest * rounded**power


METHODS = {
  'quantized_all_reduce': QuantizedAllReduce,
  'error_feedback': ErrorFeedback,
  'compression': Compression,
  'sign_momentum': SignMomentum,
  'gossip': Gossip,
  'local_steps': LocalSteps,
}

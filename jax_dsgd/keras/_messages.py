"""Says in the terms of Keras what cannot work, and what the library warns of."""

from __future__ import annotations

import contextlib
import dis
import inspect
import re
import warnings
from collections.abc import Iterator
from typing import Any

from jax_dsgd._internal.optimizers import of_keras

ONE_OPTIMIZER = (
  'keras.distribute: train_step must pass all gradients to self.optimizer.stateless_apply, which '
  'is the only optimizer that a method wraps: join several in keras.optimizers.MultiOptimizer'
)
# By class of Keras, the private names that this package and `of_keras` use
_PRIVATE = {
  'Model': '_flatten_layers _get_jax_state _get_metrics_result_or_logs _jax_state '
  '_make_function _symbolic_build',
  'Variable': '_constraint _initializer _value',
  'BaseOptimizer': '_accumulated_gradients _iterations _learning_rate _trainable_variables',
  **dict.fromkeys(('Adam', 'Lamb', 'Nadam'), '_momentums _velocities'),
  'Adagrad': '_accumulators',
  'Adamax': '_m _u',
}
_WORDS = {
  r'^wrap_(step|optimizer)': 'keras.distribute',
  r'dsgd\.verify': 'the verify method of its result',
  r' To combine the workers.* metrics=\S* \S*': '',
  r'give them an axis .* batch_axis=1': 'use gradient_accumulation_steps instead',
  r", and remove the workers' axis from Explicit shardings": '',
  r"from the optimizer's mean_model": 'in a callback',
  r'put a projection after .* Otherwise': 'with a schedule-free optimizer or Ftrl,',
  r'optax\.ema\(0\.9\) before its weight decay': 'momentum=0.9',
}


def translated(text: str, model: Any) -> str:
  """Replaces advice for optax, and the positions of variables in the step's trees."""
  parts = model.trainable_variables, model.non_trainable_variables
  parts += model.optimizer.variables, model.metrics_variables

  def path(found):
    variables = parts[int(found[1] or 0)][int(found[2]) :]
    return repr(variables[0].path) if variables else found[0]

  for old, new in _WORDS.items():
    text = re.sub(old, new, text)
  return re.sub(r"'(?:1/0/(\d)/)?(\d+)'", path, text).replace("'0/", "'")


@contextlib.contextmanager
def translating(model: Any, said: set[str]) -> Iterator[None]:
  """Translates the library's errors, and gives each warning that has not been `said`."""
  try:
    with warnings.catch_warnings(record=True) as caught:
      warnings.simplefilter('always', UserWarning)
      yield
  except ValueError as error:
    if re.match(r'wrap_|\w+: in leaf', str(error)):
      error.args = (translated(str(error), model),)
    raise
  for x in caught:
    text = str(x.message)
    if re.match(r'wrap_step|diagnostics', text):
      text = translated(text, model)
    if text not in said:
      said.add(text)
      warnings.warn_explicit(text, x.category, x.filename, x.lineno)


def check_keras(keras: Any, model: Any) -> None:
  """Raises if Keras is too old, or lacks a private name that this model would need."""
  text = (
    f'keras.distribute: Keras must be 3.13 to 3.16, got {keras.__version__}'
  )
  if tuple(map(int, keras.__version__.split('.')[:2])) < (3, 13):
    raise ValueError(text)
  optimizers = of_keras.parts(getattr(model, 'optimizer', None))
  for kind in (keras.Model, keras.Variable, *map(type, optimizers)):
    # An attribute may exist only once a method has assigned it.
    found = set(dir(kind))
    bases = [x for x in kind.__mro__ if x.__module__.startswith('keras.')]
    members = (y for x in bases for y in vars(x).values())
    for method in filter(inspect.isfunction, members):
      code = dis.get_instructions(inspect.unwrap(method))
      found.update(x.argval for x in code if x.opname == 'STORE_ATTR')
    needed = {y for x in bases for y in _PRIVATE.get(x.__name__, '').split()}
    if missing := needed - found:
      raise ValueError(f'{text}, which lacks {kind.__name__}.{min(missing)}')


def check(model: Any, workers: int) -> None:
  """Raises for a setting that cannot work with a method."""
  if (optimizer := getattr(model, 'optimizer', None)) is None:
    raise ValueError(
      'keras.distribute: the model must have an optimizer: call model.compile first, with one'
    )
  stateful = [
    x.name for x in model._flatten_layers() if getattr(x, 'stateful', False)
  ]
  obstacles = {
    'the step is compiled, whatever jit_compile is: pass run_eagerly=False': model.run_eagerly,
    "each worker would adapt a loss scale alone: use 'mixed_bfloat16', or auto_scale_loss=False "
    'with a fixed loss_scale_factor': hasattr(optimizer, 'inner_optimizer'),
    'use_ema works only without ema_overwrite_frequency and gradient_accumulation_steps': any(
      x.use_ema and (x.ema_overwrite_frequency or x.gradient_accumulation_steps)
      for x in of_keras.parts(optimizer)
    ),
    f'the state of {", ".join(stateful)} has a row for each example of the batch, which workers '
    'cannot divide: pass stateful=False': stateful and workers > 1,
    'float8 layers pass their scales as gradients, which a method would compress: use '
    "'mixed_bfloat16'": any(
      v.overwrite_with_gradient for v in model.trainable_variables
    ),
  }
  for text, is_present in obstacles.items():
    if is_present:
      raise ValueError(f'keras.distribute: {text}')

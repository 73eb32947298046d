"""Records `own_states.tar.xz`, in a checkout of 0b032b8 or later; see `record.py`."""

import json

import orbax.checkpoint as ocp
import own_states
import record
from flax import serialization


def write(case, folder):
  program = own_states.Program(case)
  train = program.trainer()
  saved = train(program.init(), own_states.SAVED)
  folder.mkdir()
  (folder / 'flax.msgpack').write_bytes(serialization.to_bytes(saved))
  with ocp.StandardCheckpointer() as checkpointer:
    checkpointer.save(folder / 'orbax', saved)
  losses = [program.loss(x) for x in (saved, train(saved, own_states.MORE))]
  (folder / 'losses.json').write_text(json.dumps(losses))


if __name__ == '__main__':
  record.use_this_checkout()
  record.write_cases('own_states.tar.xz', own_states.OF_RELEASE, write)

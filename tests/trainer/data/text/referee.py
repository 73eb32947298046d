"""Renders chats with transformers and the published templates that trl collects.

It runs in .venv-torch. Its input is `{name: [messages, tools]}`, and its output
`{template: {name: [text, spans of generation blocks] or None}}`.
"""

import datetime
import importlib.util
import json
import pathlib
import sys

from transformers.utils import chat_template_utils


class FixedDate(datetime.datetime):
  @classmethod
  def now(cls):
    return cls(2025, 1, 1)


chat_template_utils.datetime = FixedDate
folder = pathlib.Path(importlib.util.find_spec('trl').origin).parent
tokens = {'bos_token': '<s>', 'eos_token': '</s>'}
records = json.load(sys.stdin)
results = {}
for file in sorted(folder.glob('chat_templates/*.jinja')):
  source = file.read_text()
  results[file.stem] = found = {'source': source}
  for name, (messages, tools) in records.items():
    try:
      (text,), spans = chat_template_utils.render_jinja_template(
        [messages],
        tools=tools,
        chat_template=source,
        return_assistant_tokens_mask='endgeneration' in source,
        **tokens,
      )
      found[name] = text, spans[0] if spans else None
    except Exception:
      found[name] = None
print(json.dumps(results))

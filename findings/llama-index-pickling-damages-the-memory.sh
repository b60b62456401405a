#!/usr/bin/env bash
# llama-index-core 0.14.26: `pickle.dumps(memory)` removes the chat store from the original `Memory`.
#
# `__getstate__` deletes each field that cannot be pickled, from a dict that is the object's own `__dict__`. After the first message
# the store has a database engine, and so is deleted. The log only says "Removing unpickleable attribute".
# Prints: the original has its store: {'before': True, 'after': False}
set -euo pipefail
box=$(mktemp -d); trap 'rm -rf "$box"' EXIT
python3 -m venv "$box/venv"
"$box/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile llama-index-core==0.14.26 2>"$box/log"
"$box/venv/bin/python" - <<'PY'
import asyncio
import pickle

from llama_index.core.llms import ChatMessage
from llama_index.core.memory import Memory


async def main():
    memory = Memory.from_defaults("chat", tokenizer_fn=str.split)  # the default tokenizer downloads a vocabulary
    await memory.aput(ChatMessage("hello"))
    store = memory.sql_store
    seen = {"before": hasattr(memory, "sql_store")}
    pickle.dumps(memory)
    seen["after"] = hasattr(memory, "sql_store")
    await store._async_engine.dispose()  # ends the database's thread
    print(f"the original has its store: {seen}")
    assert seen == {"before": True, "after": False}, "this changed"


asyncio.run(main())
PY

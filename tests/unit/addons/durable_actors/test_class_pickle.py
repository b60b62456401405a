"""The errors for a script's class whose global variables cannot be sent to another process."""

from __future__ import annotations

from typing import Any

import pytest

from raft_actors.addons.durable_actors.process.class_pickle import pickled_class
from raft_actors.errors import ConfigError

SCRIPT = """
import functools, threading
UNUSED, LIMIT, CLIENTS = threading.Lock(), 5, {"a": threading.Lock()}
@functools.cache
def client(): ...
def helper(): return CLIENTS
class Chat:
    def say(self): return LIMIT
"""


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("def use(self): return helper()", "the global 'CLIENTS', which cannot be pickled .*lock"),
        ("lock = threading.Lock()", "an object, which cannot be pickled .*lock"),
        ("def use(self): return client()", "the script's cached function 'client'"),
        ("use = functools.lru_cache(8)(say)", "the script's cached function 'Chat.say'"),
    ],
)
def test_the_error_names_the_global_and_the_cure(line: str, expected: str) -> None:
    script: dict[str, Any] = {"__name__": "__main__"}
    exec(f"{SCRIPT}    {line}", script)
    with pytest.raises(ConfigError, match=f"Chat uses {expected}.*: move it into a module"):
        pickled_class(script["Chat"])

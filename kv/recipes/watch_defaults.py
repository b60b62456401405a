"""The defaults of `watch` and `wait_for`, kept here so that the client can use them without loading watch.py."""

from __future__ import annotations

from typing import Any, Final

from raft_actors.common.checks import number
from raft_actors.kv.errors import InvalidArgument

SILENCE_S: Final = 60.0
"""Seconds of silence from the store after which a watch raises `NoQuorum`."""
SILENCE: Final = number("a number of seconds above 0", lambda s: s > 0, InvalidArgument)


def is_there(value: Any) -> bool:
    """The default predicate of `wait_for`."""
    return value is not None

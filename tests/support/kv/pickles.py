"""A value that its writer can pickle but no reader can unpickle, as when the reader lacks a module."""

from __future__ import annotations

import uuid
from typing import Any

_UNOPENED: set[str] = set()


class OnlyItsWriterReads:
    """Each pickle of this class loads only once, and the writer's own check uses up that one time."""

    def __reduce__(self) -> tuple[Any, ...]:
        _UNOPENED.add(token := uuid.uuid4().hex)
        return _open_once, (token,)


def _open_once(token: str) -> OnlyItsWriterReads:
    if token not in _UNOPENED:
        raise ModuleNotFoundError("No module named 'the_writers_own'")
    _UNOPENED.remove(token)
    return OnlyItsWriterReads()

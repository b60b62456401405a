"""Two fakes for tests of the client: an in-memory recorder, and a value that notes which thread unpickles it."""

from __future__ import annotations

import threading
from typing import Any

from raft_actors.recording.columns import columns_of
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.schema import FRAMES, Row


class Opaque:
    """A value that must be pickled. Unpickling it stores the thread's name in `opened_in`."""

    opened_in: str | None = None

    def __reduce__(self) -> Any:
        return _open, ()


def _open() -> str:
    Opaque.opened_in = threading.current_thread().name
    return "opened"


class Rows:
    """A recorder that keeps its rows in a list, except spans, in the form of a run with `record_values`."""

    enabled = True

    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.time = 0
        self._fingerprinter = Fingerprinter(reveals_values=True)

    def now_ns(self) -> int:
        self.time += 1
        return self.time

    def flush(self) -> None: ...

    def record(self, frame: str, row: Row) -> None:
        self._fingerprinter.apply(frame, row)
        assert columns_of(FRAMES[frame], [row])
        if frame != "spans":
            self.rows.append(row)

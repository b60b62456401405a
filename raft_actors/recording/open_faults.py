"""The faults that a run shows as in force. If their injector dies, the recorder writes their ends."""

from __future__ import annotations

import json
import threading
from typing import Final

from raft_actors.recording.columns import Lines
from raft_actors.recording.schema import Row

GUARDED_KINDS: Final = ("pause", "fail_disk")
"""The faults that outlive their injector, until a shell process ends them after `for_s` (faults/node_agent.py)."""


class OpenFaults:
    """The latest rows of the injector's faults that have no end yet. Thread-safe."""

    def __init__(self) -> None:
        self._rows: dict[str, Row] = {}
        self._ending: list[Row] = []
        self._lock = threading.Lock()

    def __bool__(self) -> bool:
        return bool(self._rows)

    def note(self, lines: Lines) -> None:
        """Takes rows of the frame `faults`."""
        with self._lock:
            for columns in map(json.loads, lines.data.splitlines()):
                for values in zip(*columns.values(), strict=True):
                    row = dict(zip(columns, values, strict=True))
                    if row.get("t_end") is None:
                        self._rows[row["fault_id"]] = row
                    else:
                        self._rows.pop(row["fault_id"], None)

    def note_injector_dead(self, now_ns: int) -> None:
        """Decides when each fault ends."""
        with self._lock:
            for row in self._rows.values():
                for_s = row["params"]["for_s"] if row["kind"] in GUARDED_KINDS else 0
                self._ending.append(row | {"t_end": max(now_ns, row["t_start"] + int(for_s * 1e9))})
            self._rows.clear()

    def take_ended(self, now_ns: int) -> list[Row]:
        """Removes and returns the last rows of the dead injectors' faults that have ended by now."""
        with self._lock:
            ended = [row for row in self._ending if row["t_end"] <= now_ns]
            self._ending = [row for row in self._ending if row["t_end"] > now_ns]
        return ended

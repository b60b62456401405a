"""Records the duration and outcome of each RPC, if the group was started with `record_dir`.

Raft peers (peer/transport.py) and clients (client/ray_servers.py) wrap their calls with `CallRecords`. Each call
becomes a row of the table `rpcs` (schema.py).
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from raft_actors.network.pending import CallLost
from raft_actors.recording.recorder import Recorder


class CallRecords:
    """Records the calls made by `src`, a member or client named as in the other frames. Thread-safe."""

    def __init__(self, src: int | str, recorder: Recorder, deadline_ms: float = math.inf) -> None:
        """A call that is answered after `deadline_ms` is recorded as "late" instead of "ok"."""
        self._deadline_ms = deadline_ms
        self.recorder: Final = recorder
        self._src = src

    def watch(
        self,
        dst: int,
        method: str,
        size_bytes: int,
        ended: Callable[[Future[Any]], None],
        *,
        term: int | None = None,
        entries: int | None = None,
        operations: int | None = None,
    ) -> Callable[[Future[Any]], None]:
        """Starts timing a call. Returns a callback that records its row, if recording is on, and calls `ended`."""
        if not self.recorder.enabled:
            return ended
        record = self.begin(dst, method, size_bytes, term=term, entries=entries, operations=operations)

        def on_done(future: Future[Any]) -> None:
            failure = future.exception()
            record("ok" if failure is None else "dropped" if isinstance(failure, CallLost) else "unavailable")
            ended(future)

        return on_done

    def begin(
        self,
        dst: int,
        method: str,
        size_bytes: int,
        *,
        term: int | None = None,
        entries: int | None = None,
        operations: int | None = None,
    ) -> Callable[[str], None]:
        """Like `watch`, for a call without a future. Returns a function that records its row, given its outcome."""
        recorder = self.recorder
        t_sent = recorder.now_ns()

        def record(outcome: str) -> None:
            latency_ms = (recorder.now_ns() - t_sent) / 1e6
            row = {
                "method": method,
                "src": self._src,
                "dst": dst,
                "t_sent": t_sent,
                "latency_ms": latency_ms,
                "outcome": "late" if outcome == "ok" and latency_ms > self._deadline_ms else outcome,
                "bytes": size_bytes,
                "entries": entries,
                "operations": operations,
                "term": term,
            }
            recorder.record("rpcs", row)

        return record

"""Calls between processes, as rows of a run's `rpcs`.

See also: making calls (peer/transport.py, client/ray_servers.py).
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from typing import Any, Final

from raft_actors.network.pending import CallLost
from raft_actors.recording.recorder import Recorder


class CallRecords:
    """Records the calls made by `src`, a member or client named as in the other frames. Thread-safe."""

    def __init__(self, src: int | str, recorder: Recorder) -> None:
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
        recorder = self.recorder
        if not recorder.enabled:
            return ended
        t_sent = recorder.now_ns()

        def on_done(future: Future[Any]) -> None:
            failure = future.exception()
            row = {
                "method": method,
                "src": self._src,
                "dst": dst,
                "t_sent": t_sent,
                "latency_ms": (recorder.now_ns() - t_sent) / 1e6,
                "outcome": "ok" if failure is None else "dropped" if isinstance(failure, CallLost) else "unavailable",
                "bytes": size_bytes,
                "entries": entries,
                "operations": operations,
                "term": term,
            }
            recorder.record("rpcs", row)
            ended(future)

        return on_done

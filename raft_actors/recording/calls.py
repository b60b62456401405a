"""Records the duration and outcome of each RPC, if the group was started with `record_dir`.

Raft peers (peer/transport.py) and clients (client/ray_servers.py) wrap their calls with `CallRecords`. Each
call becomes a row of the table `rpcs` (schema.py).

A call that a fault drops fails only seconds later, when the run may be over. So its row is written at the drop, with
the latency that the call will have.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any, Final, Protocol

from raft_actors.network.pending import CallLost, Dropped, ignore_drop
from raft_actors.recording.recorder import Recorder


class CallEnded(Protocol):
    """Receives a call's outcome, such as "ok", and in how many milliseconds the caller will learn of it."""

    def __call__(self, outcome: str, in_ms: float = 0, /) -> None: ...


def _record_nothing(outcome: str, in_ms: float = 0) -> None:
    """The `CallEnded` of a run that is not recorded."""


def _outcome(call: Future[Any]) -> str:
    if (failure := call.exception()) is None:
        return "ok"
    return "dropped" if isinstance(failure, CallLost) else "unavailable"


class CallRecords:
    """Records the calls made by `src`, a member or client named as in the other frames. Thread-safe."""

    def __init__(self, src: int | str, recorder: Recorder, deadline_ms: float = math.inf) -> None:
        """A call that is answered after `deadline_ms` is recorded as "late" instead of "ok"."""
        self._deadline_ms = deadline_ms
        self.recorder: Final = recorder
        self._src = src

    def watch(
        self, dst: int, method: str, size_bytes: int, ended: Callable[[Future[Any]], None], **columns: int | None
    ) -> tuple[Callable[[Future[Any]], None], Dropped]:
        """Starts timing a call. Returns the callbacks `ended` and `dropped` for `Wire.send`, which record the call's
        row if recording is on. The first also calls the given `ended`. `columns`: `term`, `entries` or `operations`."""
        if not self.recorder.enabled:
            return ended, ignore_drop
        record = self.begin(dst, method, size_bytes, **columns)

        def on_done(future: Future[Any]) -> None:
            record(_outcome(future))
            ended(future)

        return on_done, partial(record, "dropped")

    def begin(self, dst: int, method: str, size_bytes: int, **columns: int | None) -> CallEnded:
        """Like `watch`, for a call without a future. Returns a function that records the first outcome it gets."""
        recorder = self.recorder
        if not recorder.enabled:
            return _record_nothing
        t_sent = recorder.now_ns()
        is_recorded = False

        def record(outcome: str, in_ms: float = 0) -> None:
            nonlocal is_recorded
            if is_recorded:
                return
            is_recorded = True
            latency_ms = (recorder.now_ns() - t_sent) / 1e6 + in_ms
            row = {
                "method": method,
                "src": self._src,
                "dst": dst,
                "t_sent": t_sent,
                "latency_ms": latency_ms,
                "outcome": "late" if outcome == "ok" and latency_ms > self._deadline_ms else outcome,
                "bytes": size_bytes,
                **columns,
            }
            recorder.record("rpcs", row)

        return record

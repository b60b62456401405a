"""Writes a durable actor's measurements (measuring.py) into the run of a store that was started with `record_dir`.

A call becomes a row of `calls`, a commit a row of `commits`, and a start two rows of `events`
(raft_actors/recording/schema.py). No argument, result or error message is recorded.

Rows normally go to the recorder, a Ray actor, in batches, and a crash loses the batch that has not left yet. Two rules
keep the cause of a crash visible. A call that stays open for long gets an early row with the outcome "unfinished". And
a process sends some rows at once, and waits for the recorder: those of its start, and after a restart those of retries.
"""

from __future__ import annotations

import heapq
import itertools
import os
import secrets
from typing import Any, Final

from raft_actors.addons.durable_actors.monitoring.measuring import CallMeasurement, CommitMeasurement, DirtyCheckCost
from raft_actors.addons.durable_actors.process.interface import Process
from raft_actors.addons.durable_actors.store import RemoteRecorder
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import ATTRIBUTES_MAX, RawValue

OPEN_FOR_NS: Final = 100_000_000
"""A call that has been open for this long when a batch of rows is sent gets a row as "unfinished"."""
WAIT_S_MAX: Final = 0.5
"""The longest wait for the recorder to confirm rows. After one wait has timed out, the process never waits again."""
WAITS_MAX: Final = 100
"""The most waits for the recorder in one process. Ray may retry thousands of calls, and each wait delays a call."""


class ActorRecording:
    """Turns the measurements of one actor's process into rows. `ActorMeter` (measuring.py) reports each load, call and
    commit here. Thread-safe."""

    def __init__(self, recorder: Recorder, process: Process, key: str, class_name: str) -> None:
        """Records the start, and waits for the recorder."""
        self._recorder: Final = recorder
        self._actor: Final = {"key": key, "class_name": class_name, "process": f"{os.getpid()}-{secrets.token_hex(3)}"}
        self._process = process
        self._numbers = itertools.count(1)
        """Numbers the calls. A call's "unfinished" row and its final row have the same number."""
        self._open: dict[CallMeasurement, int] = {}
        """The start time, in nanoseconds, of each open call that has no row yet."""
        self._is_restart = process.is_restarted()
        self._waits_left = WAITS_MAX
        self._methods_called: set[str] = set()
        """After a restart: the methods whose first call `call_began` has already treated as a retry."""
        self._started_ns = recorder.now_ns()
        self._record_start()

    def _record_start(self) -> None:
        # From now on a remote recorder calls `record_open` regularly. `sender` identifies this process to the recorder.
        sender = self._recorder.begin_heartbeats(self) if isinstance(self._recorder, RemoteRecorder) else None
        self._send_event("actor_restart" if self._is_restart else "actor_start", sender=sender)

    def loaded(self, took_s: float, is_first: bool) -> None:
        """Records that the object has its state. `is_first`: false if it replaces a discarded object."""
        if is_first:  # count from the start's event, to include a new process's wait for the store's first answer
            took_s = (self._recorder.now_ns() - self._started_ns) / 1e9
        self._send_event("actor_loaded" if is_first else "actor_reloaded", load_ms=_in_ms(took_s))

    def flush(self) -> None:
        """Sends the remaining rows, when the actor ends in an orderly way."""
        self._recorder.flush()

    def _send_event(self, kind: str, **details: Any) -> None:
        self._recorder.record(
            "events", {"time": self._recorder.now_ns(), "kind": kind, "details": self._actor | details}
        )
        self._send_now()

    def _send_now(self) -> None:
        """Sends the rows so far at once, because a process in a crash loop may not live until the next batch."""
        if not isinstance(self._recorder, RemoteRecorder):  # there is no Ray actor to wait for
            self._recorder.flush()
        elif self._waits_left > 0:
            is_confirmed = self._recorder.send_now(WAIT_S_MAX)
            if is_confirmed:
                self._waits_left -= 1
            else:
                self._waits_left = 0

    def call_began(self, call: CallMeasurement) -> None:
        """Notes that the call is open. In a restarted process, a retried call may be the one that killed the previous
        process, and may kill this one too. So its row is sent as "unfinished" before the method runs. Ray does not tell
        an async actor which calls are retries, so the first call of each method is treated as a retry too."""
        call.number = next(self._numbers)
        self._open[call] = self._recorder.now_ns()
        if not (self._is_restart and self._waits_left > 0):
            return
        if call.method not in self._methods_called or self._process.is_retry():
            self._methods_called.add(call.method)
            self._record_unfinished(call)
            self._send_now()

    def record_open(self) -> None:
        """Records each call that has been open for `OPEN_FOR_NS` as unfinished. The recorder calls this from time to
        time."""
        before_ns = self._recorder.now_ns() - OPEN_FOR_NS
        for call, began_ns in self._open.copy().items():
            if began_ns < before_ns:
                self._record_unfinished(call)

    def _record_unfinished(self, call: CallMeasurement) -> None:
        began_ns = self._open.pop(call, None)
        if began_ns is not None:  # otherwise another thread has recorded the call meanwhile
            row = {"method": call.method, "t_start": began_ns, "call_id": _id_of(call), "number": call.number}
            self._recorder.record("calls", {**self._actor, **row, "outcome": "unfinished"})

    def call_ended(self, call: CallMeasurement) -> None:
        """Records the call's final row, just before its answer leaves. "checkpoint" is the number of the last
        checkpoint that may hold a change of the call, and so leads to the row of its commit."""
        self._open.pop(call, None)
        wait_s, run_s, pickle_s, commit_s = call.seconds
        row = {
            **self._actor,
            "method": call.method,
            "t_start": self._recorder.now_ns() - int(1e9 * sum(call.seconds)),
            "outcome": call.outcome,
            "error": call.error,
            "wait_ms": _in_ms(wait_s),
            "run_ms": _in_ms(run_s),
            "pickle_ms": _in_ms(pickle_s),
            "commit_ms": _in_ms(commit_s),
            "write_behind": call.is_write_behind,
            "call_id": _id_of(call),
            "number": call.number or next(self._numbers),  # a call may end without `call_began`
            "checkpoint": call.checkpoint,
        }
        # `written`: the changed bytes, by attribute. With write-behind, the dirty check may not have run yet.
        if not call.is_write_behind:
            row["bytes"], row["attribute"] = _total_and_largest(call.written or {})
        self._recorder.record("calls", row)

    def committed(self, commit: CommitMeasurement) -> None:
        """Records a commit that has written something, with the summed costs of its checkpoints' dirty checks. The
        commit of a start has no checkpoints. "op_id" leads to the commit's row in the table `ops`."""
        cost = DirtyCheckCost(took_s=0.0, written={})
        for checkpoint_cost in commit.costs:
            cost.add(checkpoint_cost)
        row: dict[str, Any] = {
            **self._actor,
            "t_start": self._recorder.now_ns() - int(1e9 * commit.took_s),
            "pickle_ms": _in_ms(cost.took_s),
            "commit_ms": _in_ms(commit.took_s),
            "attributes": cost.written,
            "result_bytes": commit.result_bytes,
            "op_id": commit.op_id,
        }
        row["bytes"], row["attribute"] = _total_and_largest(cost.written)
        row["first_checkpoint"], row["last_checkpoint"] = commit.checkpoints or (None, None)
        if len(cost.written) > ATTRIBUTES_MAX:
            largest = heapq.nlargest(ATTRIBUTES_MAX, cost.written, key=cost.written.__getitem__)
            row["attributes"] = {name: cost.written[name] for name in largest}
        self._recorder.record("commits", row)


def _in_ms(seconds: float) -> float:
    """Keeps whole microseconds, which are quicker to encode."""
    return int(seconds * 1e6) / 1000


def _total_and_largest(written: dict[str, int]) -> tuple[int, str | None]:
    """Returns the bytes of all attributes together, and the name of the attribute with the most bytes."""
    return sum(written.values()), max(written, key=written.__getitem__, default=None)


def _id_of(call: CallMeasurement) -> str | RawValue | None:
    """Returns the id to record. The id of a `kv.once` call is the user's data, so the recorder hashes it."""
    if call.call_id is None or not call.is_once:
        return call.call_id
    return RawValue("str", call.call_id.encode(errors="surrogatepass"))

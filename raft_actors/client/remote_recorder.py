"""Sends the rows that a process records to the group's recorder actor.

A group that was started with `record_dir` logs every client operation as a table row, for later analysis; the whole
recording is a *run*. Each process buffers its rows here, and a thread sends them to the actor that writes the files
(cluster/recorder.py). Times are converted to that actor's clock.

The thread sends one message per *round*, every `SEND_INTERVAL_S` or when it is woken, if there is anything to say. Each
message also says whether more rows may come. So if this process is killed, or the run ends while it is at work, the
recorder knows that rows may be missing.

A process can also die right after a write, before it has said anything. So it *enrols* when its first client connects,
sends a message at least every second, and *signs off* when it leaves Ray. If an enrolled process is silent at the end
of the run, rows may be missing too.

Rows take the way that is still open:

    a worker's task or actor has ended   the rows are sent before Ray disconnects the worker
    a worker runs its exit handlers      it has lost Ray, and can write only through the socket of a server on its node;
                                         that server forwards the rows, and before each write an announcement
    `ray.shutdown()`, then `ray.init()`  the recorder actor is looked up again
    the run has ended                    the rows are discarded; if a newer run lacks writes for that, it reports a gap

So a write in an exit handler succeeds only if the client is already connected to a leader on its node. Otherwise it
raises `ClientClosed` at once, and `kv.status` raises `UnsupportedEnvironment` there. The same holds in the `__del__` of
an actor that is in a reference cycle.

A process that gives its operations due times is a *driver* of an experiment. A second thread records its stalls,
because they would pass for slow answers of the store.
"""

from __future__ import annotations

import atexit
import contextlib
import json
import logging
import math
import os
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol
from weakref import WeakValueDictionary, ref

import ray
from ray.exceptions import RayError

from raft_actors.client.operation_rows import client_name
from raft_actors.client.ray_servers import BEFORE_WRITE_AT_EXIT, call_local_server
from raft_actors.client.shared_client import close_at_exit, end_clients, has_unfinished_writes
from raft_actors.client.spans import record_unfinished
from raft_actors.common.clock import TimeLimit, Wakeup
from raft_actors.common.process import StallGauge
from raft_actors.common.system import boot_id
from raft_actors.errors import HeadUnreachable, RecorderUnreachable, UnsupportedEnvironment
from raft_actors.network.actors import (
    ACTOR_ENDED,
    begin,
    call_with_own_task_ids,
    connection,
    find_actor,
    has_left_ray,
    head_timeout,
    is_worker,
    result_of,
    runtime_context,
    this_node_id,
)
from raft_actors.network.disconnecting import IN_USE, before_disconnect
from raft_actors.network.names import recorder_name
from raft_actors.protocol.frames import IpcKind
from raft_actors.recording.columns import Lines
from raft_actors.recording.recorder import RowBuffer, RunClock, compare
from raft_actors.recording.schema import INT64_MIN, STALL, STALL_MS_MIN, WRITE_OPS, Row

if TYPE_CHECKING:  # the caller of a store that is not recorded need not load it
    from raft_actors.recording.fingerprints import Fingerprinter

LOG: Final = logging.getLogger(__name__)

SEND_INTERVAL_S: Final = 0.25
STALL_CHECK_S: Final = 0.05
HEARTBEAT_S: Final = 1.0
SEND_TIMEOUT_S: Final = 5.0
ANSWER_TIMEOUT_S: Final = 10.0
"""How long a new client waits for the recorder."""
COMPARE_S: Final = 10.0
"""Seconds between two comparisons of this machine's clock with the recorder's. Any drift adds to the error bound."""
SPAN_OPEN_NS: Final = 250_000_000
"""A span that has been open this long gets a row without an end."""
LABELS_MAX: Final = 5
"""A gap names this many of a process's clients, the newest ones."""
ROWS_WAITING_MAX: Final = 50_000
"""Rows that one process holds for the recorder; more are dropped and counted."""


def _shows_work(frame: str, row: Row) -> bool:
    """Whether the row's process is at work. Even an idle process polls, with reads and RPCs, waits, and may stall."""
    if frame == "ops":
        return row.get("op") in WRITE_OPS
    return frame not in ("rpcs", "spans") and row.get("kind") != STALL


class RowBatch(NamedTuple):
    """One message to the recorder actor: the arguments of `append` in cluster/recorder.py."""

    written: list[tuple[str, Lines]]
    dropped: dict[str, int]
    boot: str
    bound_ns: int
    sender: str
    more_may_come: bool


def encode_forwarded(clock: RunClock, has_worked: bool, batch: RowBatch) -> bytes:
    """Encodes a batch that a server forwards. `clock` names its run, because the server knows only the present one."""
    written = [(frame, lines.data.decode(), *lines[1:]) for frame, lines in batch.written]
    return json.dumps([asdict(clock), has_worked, written, *batch[1:]]).encode()


def decode_forwarded(data: bytes) -> tuple[RunClock, bool, RowBatch]:
    """The reverse of `encode_forwarded`. Raises ValueError."""
    try:
        clock, has_worked, written, *rest = json.loads(data)
        lines = [(frame, Lines(text.encode(), *counts)) for frame, text, *counts in written]
        return RunClock(**clock), has_worked, RowBatch(lines, *rest)
    except (AttributeError, RecursionError, TypeError) as rejection:
        raise ValueError("forwarded rows are malformed: run one version of raft-actors everywhere") from rejection


class OpenWork(Protocol):
    """An object with work in progress. Before each round, `record_open` lets it write rows for that work, which would
    otherwise have no row if it never ended."""

    def record_open(self) -> None: ...


class RemoteRecorder:
    """A `Recorder` that sends its rows to the recorder actor in batches. Neither blocks nor raises."""

    enabled: Final = True

    def __init__(self, group: str, actor: Any, clock: RunClock, fingerprinter: Fingerprinter) -> None:
        """Compares its clock with the recorder's, if that is on another machine. Raises RayError."""
        self.group = group
        self._actor = actor
        self._connection = connection()
        """The Ray connection that `_actor` belongs to."""
        self._has_run_ended = False
        self._has_warned = False
        self._clock = clock
        self._fingerprinter = fingerprinter
        self._bound_ns = 0
        """The clock's error bound."""
        self._corrected_at_ns = INT64_MIN
        """The time before the last correction. A clock that is set back waits there, so that rows keep their order."""
        self._compare_at_s = math.inf
        """When to compare the clocks again; never if the recorder is on this machine."""
        if clock.boot_id != boot_id():
            self._compare(first=True)
        self._rows = RowBuffer(ROWS_WAITING_MAX)
        self._dropped: Counter[str] = Counter()
        """Counts of dropped rows already reported to the recorder actor."""
        self._name = secrets.token_hex(6)
        """Identifies this process in its messages."""
        self._labels: tuple[str, ...] = ()
        """The labels of this process's clients. Empty if the process does not enrol."""
        self._enrolled_labels: tuple[str, ...] = ()
        """Those that the recorder actor has confirmed since the last sign-off."""
        self._has_signed_off = False
        self._sent_at_s = time.monotonic()
        self._has_worked = False
        """Whether a row since the last round has shown work."""
        self._more_may_come = False
        """Whether the last message to the recorder actor announced more rows."""
        self._heartbeat_at_s = math.inf
        """When a message is due even without rows; never until `begin_heartbeats`."""
        self._open_work: list[ref[OpenWork]] = []
        self._next_sent = threading.Event()
        """Set when the thread has ended its next round."""
        self._sending = threading.Lock()
        self._wakeup = Wakeup()
        self._is_driver = False
        self._switching = threading.RLock()
        """Held while the threads are started or stopped."""
        self._start()

    def _start(self) -> None:
        self._stop = threading.Event()
        self._stall_watcher = threading.Thread(target=self._record_stalls, name="record stalls", daemon=True)
        self._thread = threading.Thread(target=self._send_for_ever, name="record", daemon=True)
        self._thread.start()
        _RECORDERS[self._name] = self

    def resume(self) -> None:
        """Undoes `close`, for a client that is used again."""
        with self._switching:
            if not self.closed:
                return
            self._has_signed_off = False
            self._start()
        if self._labels:
            self.send_now(HEARTBEAT_S)  # enrols again, before the client's first write

    def report_process(self) -> None:
        """Tells the recorder actor where this process runs, so that the actor watches this machine's load."""
        node = None if self._clock.boot_id == boot_id() else (this_node_id(), ray.util.get_node_ip_address())
        begin(self._actor, "add_process", boot_id(), node, None if is_worker() else os.getpid())

    def enrol(self, label: str, timeout_s: float) -> None:
        """Tells the recorder actor that a client of this process may write from now on. Raises RayError."""
        if label in self._enrolled_labels and not self._has_signed_off:
            return
        self._labels = (*(each for each in self._labels if each != label), label)[-LABELS_MAX:]
        self._has_signed_off = False
        try:
            self._send_labels(timeout_s)
        except RayError:
            if not self._enrolled_labels:  # otherwise only the label is missing, and the next round sends it
                raise

    def _send_labels(self, timeout_s: float) -> None:
        labels, worker_id = self._labels, runtime_context().get_worker_id() if is_worker() else None
        result_of(self._actor.enrol.remote(self._name, labels, worker_id), timeout_s)
        self._enrolled_labels = labels

    def sign_off(self) -> None:
        """Like `flush`, for a process that may end next. Its silence is then no gap, unless it records more work."""
        self._send(is_last=True, signs_off=True)

    @property
    def closed(self) -> bool:
        return self._stop.is_set()

    def is_for(self, actor: Any) -> bool:
        """Whether this recorder sends its rows to `actor`. Each run of a group has its own actor."""
        is_current = not self.closed and not self._has_run_ended and connection() == self._connection
        return is_current and bool(self._actor == actor)

    def now_ns(self) -> int:
        return max(self._clock.now_ns(), self._corrected_at_ns)

    def begin_heartbeats(self, *work: OpenWork) -> str:
        """From now on sends a message every second, even without rows, so that the run shows until when this process
        has lived. Returns the process's name in those messages. `work` is asked before each batch."""
        self._open_work = [*(each for each in self._open_work if each() is not None), *map(ref, work)]
        self._heartbeat_at_s = 0.0
        return self._name

    def record(self, frame: str, row: Row) -> None:
        self._rows.offer(frame, self._fingerprinter.apply(frame, row))
        if row.get("t_intended") is not None:
            self._is_driver = True
        if _shows_work(frame, row):
            self._has_worked = True
            if not self._more_may_come:  # announce the work at once: this process may be killed any time
                self._wakeup.wake()

    def _compare(self, *, first: bool = False) -> None:
        """Corrects the clock; the drift since the last comparison adds to its error bound."""
        ahead_ns, bound_ns = compare(
            self._clock.now_ns, lambda: int(result_of(self._actor.now_ns.remote(), ANSWER_TIMEOUT_S))
        )
        if not first:
            self._corrected_at_ns = self.now_ns()
        self._clock = self._clock.shifted(ahead_ns)
        self._bound_ns = max(self._bound_ns, bound_ns + (0 if first else abs(ahead_ns)))
        self._compare_at_s = time.monotonic() + COMPARE_S

    def flush(self) -> None:
        """Sends the buffered rows. Returns when the recorder actor has all rows so far, or does not answer."""
        self._send(is_last=True)

    def send_now(self, timeout_s: float) -> bool:
        """Has the thread send the buffered rows. Returns whether it has done so within `timeout_s` seconds."""
        sent = self._next_sent
        self._wakeup.wake()
        return not self.closed and sent.wait(timeout_s)

    def _send(self, *, is_last: bool, signs_off: bool = False) -> None:
        """Sends the buffered rows. Unless `is_last`, announces more rows while this process is at work.

        For example, three rounds find 5 puts, no rows, and no rows. The first sends the rows, and announces more. The
        second sends an empty message, which withdraws the announcement. The third sends nothing, unless a heartbeat is
        due.
        """
        call_with_own_task_ids(lambda: self._send_from_this_thread(is_last=is_last, signs_off=signs_off))

    def _send_from_this_thread(self, *, is_last: bool, signs_off: bool) -> None:
        with self._sending, IN_USE, contextlib.suppress(RayError, HeadUnreachable, UnsupportedEnvironment):
            if connection() != self._connection and not has_left_ray():
                if connection() is None:
                    return  # the rows wait for the next `ray.init()`
                self._reconnect()
            is_waiting = has_unfinished_writes(self.group)  # first, because a write may end meanwhile
            has_worked, self._has_worked = self._has_worked, False
            announced_more, self._more_may_come = self._more_may_come, (is_waiting or has_worked) and not is_last
            record_unfinished(self, 0 if is_last else SPAN_OPEN_NS)
            batch = self._take_batch()
            has_news = bool(batch.written or batch.dropped) or announced_more != batch.more_may_come
            if has_left_ray():
                if has_news or self._enrolled_labels:
                    self._forward(batch, has_worked)
                return
            self._has_signed_off = signs_off or (self._has_signed_off and not has_worked)
            if not self._has_run_ended and (has_news or self._is_heartbeat_due()):
                self._append(batch)
            if not self._has_run_ended:  # after the rows: a process whose rows have not arrived must stay enrolled
                self._update_enrolment()
            if self._has_run_ended and has_worked:
                self._report_gap_to_newer_run()

    def _is_heartbeat_due(self) -> bool:
        due_s = self._sent_at_s + HEARTBEAT_S if self._labels and not self._has_signed_off else math.inf
        return time.monotonic() >= min(due_s, self._heartbeat_at_s)

    def _update_enrolment(self) -> None:
        if self._has_signed_off and self._enrolled_labels:
            self._enrolled_labels = ()
            result_of(self._actor.sign_off.remote(self._name), SEND_TIMEOUT_S)
        elif not self._has_signed_off and self._labels != self._enrolled_labels:
            self._send_labels(SEND_TIMEOUT_S)

    def _take_batch(self) -> RowBatch:
        if time.monotonic() >= self._compare_at_s and not (self._has_run_ended or has_left_ray()):
            with contextlib.suppress(RayError):  # send the rows anyway; the next round compares again
                self._compare()
        rows, dropped = self._rows.take(), Counter(self._rows.dropped())
        newly_dropped, self._dropped = dropped - self._dropped, dropped
        return RowBatch(rows, dict(newly_dropped), boot_id(), self._bound_ns, self._name, self._more_may_come)

    def _append(self, batch: RowBatch) -> None:
        """Calls the recorder actor, whose end is the end of the run. Raises RayError."""
        self._sent_at_s = time.monotonic()
        try:
            if self._heartbeat_at_s < math.inf:  # `begin_heartbeats` has turned heartbeats on
                self._heartbeat_at_s = time.monotonic() + HEARTBEAT_S
                sent = self._actor.append_with_heartbeat.remote(*batch)
            else:
                sent = self._actor.append.remote(*batch)
            result_of(sent, SEND_TIMEOUT_S)
        except ACTOR_ENDED:
            self._has_run_ended = True

    def _forward(self, batch: RowBatch, has_worked: bool) -> None:
        """Sends the batch through a server on this node, which also signs off. If that fails, the next batch reports
        the rows as dropped."""
        data = encode_forwarded(self._clock, has_worked, batch)
        if call_local_server(self.group, IpcKind.ROWS, data, SEND_TIMEOUT_S):
            self._enrolled_labels = ()
        else:
            self._dropped -= Counter(batch.dropped)
            for frame, lines in batch.written:
                self._rows.count_dropped(frame, lines.row_count)

    @head_timeout(SEND_TIMEOUT_S)
    def _reconnect(self) -> None:
        """Finds this run's recorder actor on the new Ray connection, or finds that the run has ended."""
        name, actor, clock = connection(), find_actor(recorder_name(self.group)), None
        if actor is not None:
            with contextlib.suppress(*ACTOR_ENDED):
                clock, _ = result_of(actor.join.remote(), SEND_TIMEOUT_S)
        self._actor, self._connection, self._has_run_ended = actor, name, not self._clock.is_of(clock)

    @head_timeout(SEND_TIMEOUT_S)
    def _report_gap_to_newer_run(self) -> None:
        """A newer run cannot take these rows, whose times and hashes are the old run's. Without the gap, a read of one
        of this client's writes would look like a violation."""
        if (newer := find_actor(recorder_name(self.group))) is None:
            return
        result_of(newer.append.remote(*RowBatch([], {}, boot_id(), 0, self._name, more_may_come=True)), SEND_TIMEOUT_S)
        if not self._has_warned:
            self._has_warned = True
            LOG.warning(
                "store=%s this client connected during an earlier run, so its operations are not recorded, and the "
                "present run reports a gap: connect again to get a new client",
                self.group,
            )

    def close(self) -> None:
        """Sends the buffered rows, signs off and stops the thread."""
        with self._switching:
            self._stop.set()
            self._wakeup.wake()
            self._thread.join(SEND_TIMEOUT_S)
        self.sign_off()

    def _record_open_work(self) -> None:
        for each in self._open_work:
            if (work := each()) is not None:
                work.record_open()

    def _record_stalls(self) -> None:
        """Runs in a thread of its own, because the sending thread also waits for the recorder."""
        gauge, due_s = StallGauge(), time.monotonic() + STALL_CHECK_S
        stop = self._stop  # `resume` replaces it
        while not stop.wait(STALL_CHECK_S):
            if (stall := gauge.check(due_s)).ms >= STALL_MS_MIN:
                details = {"process": "driver", **stall._asdict()}
                self.record("events", {"time": self.now_ns(), "kind": STALL, "details": details})
            due_s = time.monotonic() + STALL_CHECK_S

    def _send_for_ever(self) -> None:
        stop = self._stop  # `resume` replaces it
        while not stop.is_set():
            self._wakeup.wait(SEND_INTERVAL_S)
            if self._is_driver and self._stall_watcher.ident is None:
                self._stall_watcher.start()
            sent, self._next_sent = self._next_sent, threading.Event()
            try:
                self._record_open_work()
                self._send(is_last=False)
            except Exception:  # for example, a row cannot be pickled; later rows are still sent
                LOG.exception(
                    "store=%s rows could not be sent to the recorder, so the recorded run is incomplete: fix the error "
                    "below, and record the run again",
                    self.group,
                )
            sent.set()


_RECORDERS: WeakValueDictionary[str, RemoteRecorder] = WeakValueDictionary()
"""The recorders of this process. A process that completes a run flushes them first."""


def _recorders() -> list[RemoteRecorder]:
    """Copies the references in one step, because another thread may add a recorder."""
    return [recorder for reference in _RECORDERS.valuerefs() if (recorder := reference()) is not None]


@contextlib.contextmanager
def closing_recorders(group: str) -> Iterator[None]:
    """Wraps the end of the group's run. This process's recorders close only after the block, because operations may
    still end during it."""
    recorders = [recorder for recorder in _recorders() if recorder.group == group]
    try:
        for recorder in recorders:
            recorder.flush()
        yield
    finally:
        for recorder in recorders:
            recorder.close()


def _close_at_disconnect() -> None:
    """Runs at `ray.shutdown()`: ends the operations in flight, and then sends the last rows. A write that took effect
    without a row would make the run look non-linearizable.

    An exiting worker keeps its clients, for its leases and exit handlers. Its writes in flight are announced instead.
    """
    for recorder in _recorders():
        if recorder.closed:
            continue
        if is_worker():
            recorder._send(is_last=not has_unfinished_writes(recorder.group), signs_off=True)
        else:
            end_clients(recorder.group, keep_unflushed=True)
            recorder.close()


def _announce_write_at_exit() -> None:
    """An exiting worker has signed off, so its death after a write would pass unnoticed without this message."""
    for recorder in _recorders():
        recorder._send(is_last=False)


def _flush_at_exit() -> None:
    """Runs at process exit: closes the clients, which may record more rows, and then sends the last rows."""
    close_at_exit()
    for recorder in _recorders():
        recorder.flush()


def find_recorder(
    group: str,
    timeout_s: float = ANSWER_TIMEOUT_S,
    *,
    label: str | None = None,
    enrols: bool = True,
    check: Callable[[str], None] = lambda group: None,
) -> RemoteRecorder | None:
    """Returns the `RemoteRecorder` shared by this process's clients of the group; None if it is not recorded.

    `label` is that of the connecting client. `enrols` is False for a caller that is no client. `check` runs before
    this process joins a run, and may raise to prevent that. Raises `RecorderUnreachable`.
    """
    if connection() is None:
        return None
    try:
        if (actor := find_actor(recorder_name(group))) is None:
            return None
        deadline = TimeLimit(timeout_s := min(timeout_s, ANSWER_TIMEOUT_S))
        recorder = next((recorder for recorder in _recorders() if recorder.is_for(actor)), None)
        if recorder is None:
            check(group)
            recorder = RemoteRecorder(group, actor, *result_of(actor.join.remote(), timeout_s))
            recorder.report_process()
        if enrols:
            recorder.enrol(label or client_name(), max(SEND_INTERVAL_S, deadline.left_s))
        return recorder
    except ACTOR_ENDED:
        return None  # the run ended with its actor, and is marked incomplete
    except RayError as failure:
        raise RecorderUnreachable(
            f"the recorder of store {group!r} does not answer ({type(failure).__name__}): try again, or start the "
            "store without record_dir"
        ) from failure


before_disconnect(_close_at_disconnect)
BEFORE_WRITE_AT_EXIT.append(_announce_write_at_exit)
atexit.register(_flush_at_exit)  # runs before Ray's exit handler, which was registered on import
os.register_at_fork(after_in_child=_RECORDERS.clear)  # the parent keeps the recorders' threads and rows

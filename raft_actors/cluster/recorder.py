"""Records a group: one actor writes the run, and a `RemoteRecorder` in each client process sends it rows.

See also: what a row means (raft_actors/recording/schema.py), files (recording/recorder.py).
"""

from __future__ import annotations

import atexit
import contextlib
import itertools
import logging
import math
import os
import platform
import queue
import secrets
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any, Final, NamedTuple
from weakref import WeakSet

import ray
from ray.exceptions import ActorDiedError, RayError

from raft_actors.client.shared_client import close_all
from raft_actors.cluster.actors import peers_of
from raft_actors.cluster.nodes import pin_here
from raft_actors.core.types import MemberId
from raft_actors.network.actors import (
    ANSWERED_S,
    answers_of,
    begin,
    begin_named,
    connection,
    create_or_find,
    detached,
    find_actor,
    get,
    result_of,
)
from raft_actors.network.head import ask_head, note_change
from raft_actors.network.names import recorder_name
from raft_actors.peer.status import PeerEvent, PeerRow
from raft_actors.recording.columns import Lines
from raft_actors.recording.recorder import RecorderSilent, RowBuffer, RunClock, boot_id, compare
from raft_actors.recording.schema import Row
from raft_actors.recording.writer import RunFacts, RunWriter, new_run_directory

LOG: Final = logging.getLogger("raft_actors.cluster")

COLLECT_INTERVAL_S: Final = 0.5
"""Seconds between two fetches of the members' events and gauges; a killed member loses what was not yet fetched."""
SEND_INTERVAL_S: Final = 0.25
SEND_TIMEOUT_S: Final = 5.0
LAST_ROWS_S: Final = 3 * SEND_INTERVAL_S
"""Seconds that a closing run waits for other processes to send their last rows and confirm that. Without these rows the
run is misjudged: other clients may have read the writes that they record."""
START_TIMEOUT_S: Final = 30.0
ANSWER_TIMEOUT_S: Final = 10.0
"""How long a new client waits for the recorder."""
COMPARE_S: Final = 10.0
"""Seconds between two comparisons of another machine's clock with the run's. The drift adds to its error bound."""
ROWS_WAITING_MAX: Final = 50_000
"""Rows that one process holds for the recorder; more are dropped and counted."""


class _MemberClock(NamedTuple):
    """The run's clock for one member."""

    clock: RunClock
    bound_ns: int
    """The clock's error bound."""
    until_s: float
    """Monotonic time of the next comparison."""


class RunRecorder:
    """Writes the run of one group: rows that clients send, events and gauges that it fetches from the members."""

    def __init__(self, group: str, began: str, members: int, record_dir: str, config: dict[str, Any]) -> None:
        facts = RunFacts(
            cluster_size=members,
            began=began,
            nodes=tuple(sorted({row["NodeManagerAddress"] for row in ask_head(ray.nodes) if row["Alive"]})),
            fsync="fdatasync per write group",
            config=config,
            versions={"ray": ray.__version__, "python": platform.python_version()},
        )
        self._group = group
        self._writer = RunWriter(new_run_directory(Path(record_dir), group), facts)
        self._seen: dict[MemberId, tuple[int, int]] = {}
        """Each member's process, and the number of the newest event fetched from it."""
        self._fetched: dict[MemberId, tuple[int, int]] = {}
        """Each member's process, and the number of the newest batch of rows fetched from it."""
        self._dropped: dict[tuple[MemberId, int], dict[str, int]] = {}
        """Counts of rows that each member process dropped for lack of room, by frame."""
        self._clocks: dict[MemberId, _MemberClock] = {}
        self._sampled: dict[MemberId, tuple[int, PeerRow]] = {}
        """The time and content of each member's last status."""
        self._unfinished: set[str] = set()
        """Client processes that may hold more rows. A process still listed at the end was killed or is still busy."""
        self._injectors = itertools.count(1)
        self._closing = threading.Lock()
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._collect_for_ever, name="collect", daemon=True)
        self._thread.start()

    def clock(self) -> RunClock:
        return self._writer.clock

    def now_ns(self) -> int:
        """Returns the run's current time, for processes on other machines."""
        return self._writer.now_ns()

    def directory(self) -> str:
        """Where the run lies, on this actor's node."""
        return str(self._writer.directory)

    def count_injector(self) -> int:
        """Returns the caller's number among this run's fault injectors, starting at 1."""
        return next(self._injectors)

    def append(
        self,
        written: list[tuple[str, Lines]],
        dropped: dict[str, int],
        boot: str,
        bound_ns: int,
        sender: str,
        more_may_come: bool,
    ) -> None:
        """Takes a client's rows. `dropped`: rows it dropped since its last call; `boot`: its machine's boot id;
        `bound_ns`: its clock's error bound; `more_may_come`: whether rows could be lost if `sender` exited now."""
        (self._unfinished.add if more_may_come else self._unfinished.discard)(sender)
        for frame, lines in written:
            self._writer.note_clock(frame, boot, bound_ns)
            self._writer.append(frame, lines)
        for frame, row_count in dropped.items():
            self._writer.count_dropped(frame, row_count)

    def close(self) -> str:
        """Fetches the members' last rows, completes the run and returns its directory. A second call waits for the
        first, because its caller kills this process afterwards."""
        with self._closing:
            if not self._stop.is_set():
                self._stop.set()
                time.sleep(LAST_ROWS_S)
                self._thread.join(10.0)
                self._collect_what_can_be()
            self._writer.close(clients_cut_off=len(self._unfinished))
        return self.directory()

    def _collect_for_ever(self) -> None:
        while not self._stop.wait(COLLECT_INTERVAL_S):
            self._collect_what_can_be()

    def _collect_what_can_be(self) -> None:
        try:
            self._collect()
        except RayError:
            pass  # the next round retries
        except Exception:
            LOG.exception("group=%s cannot fetch what its members have for the run", self._group)

    def _collect(self) -> None:
        peers = peers_of(self._group)
        events = {each: begin(peer, "events", *self._seen.get(each, (0, 0))) for each, peer in peers.items()}
        clocks = {each: self._clock_of(each, peer) for each, peer in peers.items()}
        rows = {
            each: begin(peers[each], "rows", known.clock, *self._fetched.get(each, (0, 0)))
            for each, known in clocks.items()
            if known is not None
        }
        asked_ns = self._writer.now_ns()  # taken now: a paused member delays reading the others' answers
        statuses = {each: begin(peer, "status") for each, peer in peers.items()}
        for member_id, found in answers_of(events, 1.0, ()).items():
            for event in found:
                self._record_event(member_id, event)
        for member_id, fetched in answers_of(rows, ANSWERED_S).items():
            if fetched is not None:
                self._take_rows(member_id, *fetched)
        for member_id, status in answers_of(statuses, ANSWERED_S).items():
            if status is not None:
                self._record_sample(member_id, status, asked_ns)

    def _clock_of(self, member_id: MemberId, peer: Any) -> _MemberClock | None:
        """Returns the run's clock adjusted for this member, compared periodically if the member is on another machine.
        Returns None until the member has reported its machine."""
        known, now_s = self._clocks.get(member_id), time.monotonic()
        if known is not None and now_s < known.until_s:
            return known
        clock, boots = self._writer.clock, set()

        def theirs() -> int:
            boot, time_ns = ray.get(peer.run_time.remote(clock), timeout=ANSWERED_S)
            boots.add(boot)
            return int(time_ns)

        try:
            theirs()
            is_here = boots == {clock.boot_id}
            ahead_ns, bound_ns = (0, 0) if is_here else compare(self._writer.now_ns, theirs)
        except RayError:  # the member does not answer; its rows are fetched later, too
            return known
        drift_ns = 0 if known is None else abs(known.clock.utc_start_ns - clock.utc_start_ns - ahead_ns)
        found = _MemberClock(clock.shifted(-ahead_ns), bound_ns + drift_ns, now_s + COMPARE_S)
        self._clocks[member_id] = found
        return found

    def _take_rows(
        self,
        member_id: MemberId,
        process: int,
        boot: str,
        number: int,
        written: list[tuple[str, Lines]],
        dropped: dict[str, int],
    ) -> None:
        """Appends the rows that a member has recorded itself, unless they were already fetched."""
        if (process, number) == self._fetched.get(member_id):
            return
        self._fetched[member_id] = process, number
        before = self._dropped.get((member_id, process), {})
        self._dropped[member_id, process] = dropped
        news = {frame: row_count - before.get(frame, 0) for frame, row_count in dropped.items()}
        self.append(written, news, boot, self._clocks[member_id].bound_ns, str(member_id), more_may_come=False)

    def _record_event(self, member_id: MemberId, event: PeerEvent) -> None:
        process, number = self._seen.get(member_id, (0, 0))
        if event["process"] == process and event["number"] <= number:
            return
        self._seen[member_id] = (event["process"], event["number"])
        clock = self._writer.clock
        theirs = self._clocks.get(member_id) or _MemberClock(clock, 0, 0.0)
        self._writer.note_clock("events", event["boot_id"], theirs.bound_ns)
        if event["boot_id"] == clock.boot_id:
            time_ns = event["monotonic_ns"] - clock.monotonic_start_ns
        else:  # another machine: its wall clock is all that both share
            time_ns = event["wall_ns"] - theirs.clock.utc_start_ns
        details, member = event["details"], event["member"]
        self._writer.record("events", {"time": time_ns, "member": member, "kind": event["kind"], "details": details})
        if event["kind"] == "role" and details.get("role") == "leader":
            led = {"term": details["term"]}
            self._writer.record("events", {"time": time_ns, "member": member, "kind": "leader", "details": led})

    def _record_sample(self, member_id: MemberId, status: PeerRow, asked_ns: int) -> None:
        row: Row = {"time": asked_ns, "member": int(member_id)}
        if "log_bytes" in status:
            row["log_bytes"] = status["log_bytes"]
            row["last_index"] = status["last_index"]
            row["commit_index"] = status["commit_index"]
            row["lag_entries"] = max(0, status["commit_index"] - status["last_applied"])
            row["in_flight"] = status["calls_open"]
            row["longest_stall_ms"] = status["stall_ms_max"]
        row["rss_bytes"] = status["rss_bytes"]
        time_ns, before = self._sampled.get(member_id, (0, status))
        self._sampled[member_id] = row["time"], status
        if before is not status and before["pid"] == status["pid"]:
            row["cpu_percent"] = 1e11 * (status["cpu_s"] - before["cpu_s"]) / (row["time"] - time_ns)
            if "log_syncs" in before and "log_syncs" in status:
                row["fsyncs"] = syncs = status["log_syncs"] - before["log_syncs"]
                row["fsync_ms"] = 1000 * (status["log_sync_s"] - before["log_sync_s"]) / syncs if syncs else None
        self._writer.record("samples", row)


class RemoteRecorder:
    """A `Recorder` that sends its rows to the recorder actor in batches. Neither blocks nor raises."""

    enabled: Final = True

    def __init__(self, group: str, actor: Any, clock: RunClock) -> None:
        """Compares its clock with the recorder's, if that is on another machine. Raises RayError."""
        self.group = group
        self._actor = actor
        self._connection = connection()
        self._clock = clock
        self._bound_ns = 0
        """The clock's error bound."""
        self._compare_at_s = math.inf
        if clock.boot_id != boot_id():
            self._compare(first=True)
        self._rows = RowBuffer(ROWS_WAITING_MAX)
        self._dropped: Counter[str] = Counter()
        """Counts of dropped rows already reported to the recorder actor."""
        self._name = secrets.token_hex(6)
        self._more_may_come = False
        """What the recorder was told last."""
        self._sending = threading.Lock()
        self._wakeup: queue.SimpleQueue[None] = queue.SimpleQueue()
        """No `Event`, whose lock a signal handler that records a row might find taken."""
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._send_for_ever, name="record", daemon=True)
        self._thread.start()
        _HERE.add(self)

    @property
    def closed(self) -> bool:
        return self._stop.is_set()

    def is_for(self, actor: Any) -> bool:
        """Whether this recorder sends its rows to `actor`. Each run of a group has its own actor."""
        return not self.closed and connection() == self._connection and bool(self._actor == actor)

    def now_ns(self) -> int:
        return self._clock.now_ns()

    def record(self, frame: str, row: Row) -> None:
        self._rows.offer(frame, row)
        # Send the first row after a pause at once: this process may be killed any time.
        if not self._more_may_come and self._wakeup.empty():
            self._wakeup.put(None)

    def _compare(self, *, first: bool = False) -> None:
        """Corrects the clock; the drift since the last comparison adds to its error bound."""
        ahead_ns, bound_ns = compare(
            self._clock.now_ns, lambda: int(result_of(self._actor.now_ns.remote(), ANSWER_TIMEOUT_S))
        )
        self._clock = self._clock.shifted(ahead_ns)
        self._bound_ns = max(self._bound_ns, bound_ns + (0 if first else abs(ahead_ns)))
        self._compare_at_s = time.monotonic() + COMPARE_S

    def flush(self) -> None:
        """Sends the buffered rows. Returns when the recorder actor has all rows so far, or does not answer."""
        self._send(is_last=True)

    def _send(self, *, is_last: bool) -> None:
        """Sends the buffered rows. Unless `is_last`, announces more rows until a round finds the buffer empty."""
        with self._sending, contextlib.suppress(RayError):
            written, dropped = self._rows.take(), Counter(self._rows.dropped())
            had_more, self._more_may_come = self._more_may_come, bool(written) and not is_last
            news, self._dropped = dropped - self._dropped, dropped
            if connection() != self._connection:
                return  # the run belonged to an earlier Ray connection
            if time.monotonic() >= self._compare_at_s:
                with contextlib.suppress(RayError):  # the rows go all the same; the next round compares again
                    self._compare()
            if written or news or had_more != self._more_may_come:
                sent = self._actor.append.remote(
                    written, dict(news), boot_id(), self._bound_ns, self._name, self._more_may_come
                )
                result_of(sent, SEND_TIMEOUT_S)

    def close(self) -> None:
        """Sends the buffered rows and stops the thread."""
        self._stop.set()
        self._wakeup.put(None)
        self._thread.join(SEND_TIMEOUT_S)
        self.flush()

    def _send_for_ever(self) -> None:
        while not self._stop.is_set():
            with contextlib.suppress(queue.Empty):
                self._wakeup.get(timeout=SEND_INTERVAL_S)
            try:
                self._send(is_last=False)
            except Exception:  # a row that cannot be pickled, for example: later ones are sent
                LOG.exception("group=%s rows of its run are lost", self.group)


_HERE: WeakSet[RemoteRecorder] = WeakSet()
"""The recorders of this process. A process that completes a run flushes them first."""


def _flush_at_exit() -> None:
    """Runs at process exit: closes the clients, which may record more rows, and then sends the last rows."""
    close_all()
    for recorder in list(_HERE):
        recorder.flush()


atexit.register(_flush_at_exit)  # runs before Ray's exit handler, which was registered on import
os.register_at_fork(after_in_child=_HERE.clear)  # their threads stayed in the parent, which has their rows


def recorder_options(group: str) -> dict[str, Any]:
    return detached(recorder_name(group), max_restarts=0) | {"max_concurrency": 4}  # a restart would begin another run


def start_recorder(group: str, began: str, members: int, record_dir: str, config: dict[str, Any]) -> None:
    """Starts the recorder on this driver's node, where the user looks for the run. `began`: `start_group`'s result.

    Returns when it records. Raises `RecorderSilent`.
    """
    actor_class = ray.remote(RunRecorder).options(**recorder_options(group), **pin_here())
    actor, was_made = create_or_find(
        recorder_name(group), lambda: actor_class.remote(group, began, members, record_dir, config)
    )
    if not was_made:
        return
    try:
        get(actor.clock.remote(), START_TIMEOUT_S)
    except RayError as failure:
        raise RecorderSilent(
            f"group {group!r} runs, and is not recorded: its recorder did not begin in {record_dir!r} "
            f"({type(failure).__name__}); check that the directory is writable"
        ) from failure


def count_injector(group: str) -> int:
    """Returns this process's number among the run's fault injectors; 1 if no recorder answers."""
    with contextlib.suppress(RayError):
        if connection() is not None and (asked := begin_named(recorder_name(group), "count_injector")) is not None:
            return int(result_of(asked, ANSWER_TIMEOUT_S))
    return 1


def find_recorder(group: str) -> RemoteRecorder | None:
    """Returns the `RemoteRecorder` shared by this process's clients of the group; None if it is not recorded.

    Raises `RecorderSilent`.
    """
    if connection() is None:
        return None
    try:
        actor = find_actor(recorder_name(group))
        known = next((recorder for recorder in list(_HERE) if recorder.is_for(actor)), None)
        if known is not None:
            return known
        if actor is None:
            return None
        return RemoteRecorder(group, actor, result_of(actor.clock.remote(), ANSWER_TIMEOUT_S))
    except ActorDiedError:
        return None  # the run ended with its actor, and is marked incomplete
    except RayError as failure:
        raise RecorderSilent(
            f"the recorder of group {group!r} does not answer ({type(failure).__name__}): try again, or start the "
            "group without record_dir"
        ) from failure


def stop_recorder(group: str, timeout_s: float = 15.0) -> str | None:
    """Completes the run, kills its actor and returns the run's directory. Returns None if nothing was recorded, or if
    another process stopped the recorder first."""
    actor = find_actor(recorder_name(group))
    if actor is None:
        return None
    note_change()
    for recorder in list(_HERE):
        if recorder.group == group:
            recorder.close()
    try:
        directory: str = get(actor.close.remote(), timeout_s)
    except ActorDiedError as failure:
        if "ray.kill" not in str(failure):  # if another process ran the kill below, it reports the run's outcome
            raise
        return None
    finally:
        ray.kill(actor, no_restart=True)
    return directory

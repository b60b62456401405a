"""The actor that records a group's activity for later analysis, if the group was started with `record_dir`.

A *run* is one such recording: a directory of tables (raft_actors/recording/schema.py) that `raft_actors.analysis` loads
into pandas. Client processes send the actor one row per operation, and the actor polls the members for their events and
gauges. All rows carry times of one clock, the recorder's.

The code calls a table a *frame*. A process on another machine converts its times by an estimated offset between the two
machines' clocks (`_clock_of`), and the run records the error bound of that estimate.

`RunRecorder` is the actor. The functions after it run in the callers that start and stop the actor.

The verdict ILLEGAL needs a complete history. But a client records a write only after the answer, and its process may
die before the row is sent. To send a row before each write would slow every call. So a process *enrols* with the
recorder before its first operation. When the run closes, each enrolled process must be accounted for in one of three
ways. Any other process is a gap, which turns ILLEGAL into UNKNOWN.

- It has *signed off*, which it does only after the recorder has confirmed its rows.
- It has sent a message since the closing began, and that message announced no more rows.
- Ray's table of workers says that Ray has ended it as idle, and it had announced no more rows.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import platform
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import ray
from ray.exceptions import GetTimeoutError, RayError

from raft_actors.client.remote_recorder import (
    ANSWER_TIMEOUT_S,
    COMPARE_S,
    HEARTBEAT_S,
    LOG,
    SEND_INTERVAL_S,
    closing_recorders,
    decode_forwarded,
)
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.members.actors import peers_of
from raft_actors.cluster.nodes import pin_here
from raft_actors.cluster.phases import RUN_RECORDED
from raft_actors.cluster.recording.machines import Machines, Node
from raft_actors.cluster.recording.open_run import find_open_run, forget_open_run, note_open_run, recording_problem
from raft_actors.cluster.recording.record_dir import make_run_directory
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.cluster.shipping.job_environment import call_outside_job
from raft_actors.cluster.shipping.packages import supply, with_packages
from raft_actors.common.failures import last_line
from raft_actors.common.system import SYNC_DATA_CALL
from raft_actors.config import RECORD_BYTES_MAX
from raft_actors.core.types import MemberId
from raft_actors.errors import RecorderUnreachable, StartTimeout
from raft_actors.network.actors import (
    ACTOR_ENDED,
    ANSWERED_S,
    answers_of,
    begin,
    begin_named,
    connection,
    create_or_find,
    detached,
    find_actor,
    get,
    head_timeout,
    result_of,
    this_node_id,
)
from raft_actors.network.head import ask_head, note_change
from raft_actors.network.names import faults_name, recorder_name
from raft_actors.network.priority import with_priority_if_needed
from raft_actors.network.ray_internals import was_reaped_as_idle
from raft_actors.peer.event_journal import PeerEvent
from raft_actors.recording.columns import Lines
from raft_actors.recording.fingerprints import Fingerprinter
from raft_actors.recording.member_rows import SAMPLE_INTERVAL_S, Samples, event_rows
from raft_actors.recording.open_faults import OpenFaults
from raft_actors.recording.recorder import RunClock, compare
from raft_actors.recording.writer import RunFacts, RunWriter

COLLECT_INTERVAL_S: Final = SAMPLE_INTERVAL_S
"""Seconds between two fetches of the members' events and gauges. If a member is killed, unfetched rows are lost."""
LAST_ROWS_S: Final = 3 * SEND_INTERVAL_S
"""Seconds that the recorder waits, when it closes, for all processes to send and confirm their last rows. Without
those rows the checker could report a false violation, because other clients may have read the writes that the rows
record."""
LAST_SEEN_AFTER_S: Final = 5 * HEARTBEAT_S
"""Seconds of silence after which the last message of a durable actor's process becomes an event, and after which the
recorder asks Ray what has become of a worker."""


@dataclass(slots=True)
class _Enrolment:
    """A client process that has not signed off."""

    labels: Sequence[str]
    worker_id: str | None
    """None for a driver, and for a worker that is known to have ended."""
    heard_at_s: float


class _MemberClock(NamedTuple):
    """The run's clock for one member."""

    clock: RunClock
    bound_ns: int
    """The clock's error bound."""
    until_s: float
    """Monotonic time at which the member's clock is next compared with the run's clock."""


class RunRecorder:
    """The actor that writes a group's run: the rows that clients send, and the members' events and gauges."""

    def __init__(
        self,
        group: str,
        began: str,
        members: int,
        record_dir: str,
        config: dict[str, Any],
        bytes_max: int = RECORD_BYTES_MAX,
        reveals_values: bool = False,
        starter_pid: int | None = None,
    ) -> None:
        facts = RunFacts(
            cluster_size=members,
            began=began,
            nodes=tuple(sorted({row["NodeManagerAddress"] for row in ask_head(ray.nodes) if row["Alive"]})),
            fsync=f"{SYNC_DATA_CALL} per write group",
            config=config,
            versions={"ray": ray.__version__, "python": platform.python_version()},
            reveals_values=reveals_values,
        )
        self._group = group
        self._writer = RunWriter(make_run_directory(record_dir, group), facts, bytes_max=bytes_max)
        self._newest_event: dict[MemberId, tuple[int, int]] = {}
        """By member: (id of its process, number of the newest event fetched from that process)."""
        self._newest_batch: dict[MemberId, tuple[int, int]] = {}
        """By member: (id of its process, number of the newest batch of rows fetched from that process)."""
        self._dropped: dict[tuple[MemberId, int], dict[str, int]] = {}
        """The number of rows that each member process dropped because its buffer was full, by frame."""
        self._clocks: dict[MemberId, _MemberClock] = {}
        self._machines = Machines(self._writer)
        self._machines.add(self._writer.clock.boot_id, None, starter_pid)
        self._samples = Samples()
        self._unfinished: set[str] = set()
        """Client processes that may hold more rows. A process still listed at the end was killed or is still busy."""
        self._enrolled: dict[str, _Enrolment] = {}
        """By sender. A process that is silent at the end may have died after a write, before it could announce that."""
        self._closing_since_s = 0.0
        self._last_seen: dict[str, int] = {}
        """By sender: the run's time at which a durable actor's process last called `append_with_heartbeat`."""
        self._injectors = itertools.count(1)
        self._open_faults = OpenFaults()
        self._has_ended = False
        self._closing, self._collecting = threading.Lock(), threading.Lock()
        self._stop = threading.Event()
        self._try_to_collect()  # a member records only after a first fetch, and the first operations need its rows
        self._thread = threading.Thread(target=self._collect_for_ever, name="collect", daemon=True)
        self._thread.start()

    def announce(self) -> None:
        """Notes the run on Ray's head, so that it can be named even after this actor's death."""
        with self._closing:
            if not self._stop.is_set():  # otherwise a shutdown may have deleted the note already
                note_open_run(self._group, self.directory())

    def join(self) -> tuple[RunClock, Fingerprinter]:
        """Returns what a process needs in order to record rows of this run."""
        return self._writer.clock, self._writer.fingerprinter

    def enrol(self, sender: str, labels: Sequence[str], worker_id: str | None) -> None:
        """Notes a process whose clients may write. It sends a message every second until it signs off."""
        self._enrolled[sender] = _Enrolment(labels, worker_id, time.monotonic())

    def add_process(self, boot: str, node: tuple[str, str] | None, driver_pid: int | None) -> None:
        """Notes where a process that has joined runs, so that the run knows whether its machine is overloaded.

        Args:
            boot: The boot id of its machine.
            node: The id and the address of its Ray node. None on the recorder's machine.
            driver_pid: Its pid, unless it is a Ray worker.
        """
        self._machines.add(boot, node and Node(*node), driver_pid)

    def sign_off(self, sender: str) -> None:
        if sender not in self._unfinished:  # otherwise the process is a gap, which needs its labels
            self._enrolled.pop(sender, None)

    def now_ns(self) -> int:
        """Returns the run's current time, for processes on other machines."""
        return self._writer.now_ns()

    def directory(self) -> str:
        """Returns the run's directory, which is on this actor's node."""
        return str(self._writer.directory)

    def describe(self) -> str:
        return self._writer.describe()

    def count_injector(self) -> int:
        """Returns the caller's number among this run's fault injectors, starting at 1."""
        self._open_faults.note_injector_dead(self.now_ns())  # the previous one: a store has one at a time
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
        """Appends a client's rows to the run.

        Args:
            written: The rows, by frame.
            dropped: The number of rows that the client has dropped since its last call, by frame.
            boot: The boot id of the client's machine.
            bound_ns: The error bound of the client's clock.
            sender: Identifies the client's process.
            more_may_come: Whether rows could be lost if that process exited now.
        """
        if self._has_ended:  # the closing writer would count these rows as dropped from a full buffer
            return
        (self._unfinished.add if more_may_come else self._unfinished.discard)(sender)
        self._machines.hear(boot)
        if (enrolment := self._enrolled.get(sender)) is not None:
            enrolment.heard_at_s = time.monotonic()
        for frame, lines in written:
            self._writer.note_clock(frame, boot, bound_ns)
            self._writer.append(frame, lines)
            if frame == "faults":
                self._open_faults.note(lines)
        for frame, row_count in dropped.items():
            self._writer.count_dropped(frame, row_count)

    def append_with_heartbeat(self, *arguments: Any) -> None:
        """Takes the arguments of `append` from a durable actor's process, and also notes that the process is alive."""
        *_, sender, _ = arguments
        self.append(*arguments)
        self._last_seen[sender] = self._writer.now_ns()

    def append_forwarded(self, *fragments: bytes) -> bool:
        """Takes the rows of an exiting worker from the server that forwards them. Returns True."""
        clock, has_worked, batch = decode_forwarded(b"".join(fragments))
        if clock.is_of(self._writer.clock):
            self.append(*batch)
            self.sign_off(batch.sender)
        elif has_worked:  # the worker belongs to an earlier run
            self._unfinished.add(batch.sender)
        return True

    def _record_last_seen(self, silent_s: float) -> None:
        """Writes an event for each process that has been silent for so long. A later event overrides an earlier one."""
        for sender, seen_ns in self._last_seen.copy().items():
            if self._writer.now_ns() - seen_ns >= silent_s * 1e9:
                details = {"sender": sender, "has_unsent_rows": sender in self._unfinished}
                row = {"time": self._last_seen.pop(sender, seen_ns), "kind": "actor_last_seen", "details": details}
                self._writer.record("events", row)

    def collect_now(self) -> None:
        """Fetches the members' new rows. The keeper calls this before it ends a member, whose rows would be lost."""
        with self._collecting:
            if not self._stop.is_set():  # otherwise `close` fetches them
                self._collect(takes_samples=False)  # a sample right after the last would have meaningless rates

    def close(self) -> str:
        """Fetches the members' last rows, completes the run and returns its directory.

        A second call waits until the first has finished, because each caller kills this process once its call returns.
        """
        with self._closing:
            if not self._stop.is_set():
                self._stop.set()
                self._closing_since_s = time.monotonic()
                time.sleep(LAST_ROWS_S)
                self._thread.join(10.0)
                self._try_to_collect()
                self._wait_for_clients()
                self._record_last_seen(0.0)
                self._machines.close()
            self._has_ended = True
            senders = self._unfinished | self._silent_since(self._closing_since_s).keys()
            labels = {
                label for sender, each in self._enrolled.copy().items() if sender in senders for label in each.labels
            }
            self._writer.close(clients_cut_off=len(senders), labels_cut_off=sorted(labels))
        return self.directory()

    def _wait_for_clients(self) -> None:
        """Waits briefly until each client has spoken and is not at work, so that a periodic write is no gap."""
        self._sign_off_reaped_workers(self._closing_since_s)
        until_s = time.monotonic() + 2 * LAST_ROWS_S
        while (self._unfinished or self._silent_since(self._closing_since_s)) and time.monotonic() < until_s:
            time.sleep(0.01)
        self._sign_off_reaped_workers(self._closing_since_s)  # Ray may have ended one meanwhile

    def _silent_since(self, since_s: float) -> dict[str, _Enrolment]:
        return {sender: each for sender, each in self._enrolled.copy().items() if each.heard_at_s < since_s}

    def _sign_off_reaped_workers(self, silent_since_s: float) -> None:
        """Ray ends an idle worker without a warning, so that worker cannot sign off itself."""
        for sender, enrolment in self._silent_since(silent_since_s).items():
            if enrolment.worker_id is None:
                continue
            try:
                with head_timeout(ANSWERED_S):
                    was_idle = was_reaped_as_idle(enrolment.worker_id)
            except Exception:  # such as a silent head; the run must close all the same, and then reports a gap
                return
            if was_idle:
                self.sign_off(sender)
            if was_idle is not None:
                enrolment.worker_id = None

    def _collect_for_ever(self) -> None:
        while not self._stop.wait(COLLECT_INTERVAL_S):
            self._record_last_seen(LAST_SEEN_AFTER_S)
            self._sign_off_reaped_workers(time.monotonic() - LAST_SEEN_AFTER_S)
            self._try_to_collect()

    def _try_to_collect(self) -> None:
        try:
            with self._collecting:
                self._collect()
        except RayError:
            pass  # the next round retries
        except Exception:
            LOG.exception(
                "store=%s the recorder cannot fetch the members' events and will retry; if this repeats, check that "
                "record_dir is writable and has free space",
                self._group,
            )

    def _collect(self, *, takes_samples: bool = True) -> None:
        """Fetches each peer's new events, its own recorded rows and its status, and writes them to the run."""
        if self._open_faults and find_actor(faults_name(self._group)) is None:
            self._open_faults.note_injector_dead(self.now_ns())
        for row in self._open_faults.take_ended(self.now_ns()):
            self._writer.record("faults", row)
        peers = peers_of(self._group)
        # A peer sends what follows the (process, number) that it is given. (0, 0) names no process, so it sends all.
        events = {each: begin(peer, "events", *self._newest_event.get(each, (0, 0))) for each, peer in peers.items()}
        clocks = {each: self._clock_of(each, peer) for each, peer in peers.items()}
        rows = {
            each: begin(peers[each], "rows", known.clock, *self._newest_batch.get(each, (0, 0)))
            for each, known in clocks.items()
            if known is not None
        }
        asked_ns = self._writer.now_ns()  # taken now: a paused member delays reading the others' answers
        statuses = {each: begin(peer, "status") for each, peer in peers.items() if takes_samples}
        for member_id, found in answers_of(events, 1.0, ()).items():
            for event in found:
                self._record_event(member_id, event)
        boots = {}
        for member_id, fetched in answers_of(rows, ANSWERED_S).items():
            if fetched is not None:
                self._take_rows(member_id, *fetched)
                _, boots[member_id], *_ = fetched
        for member_id, status in answers_of(statuses, ANSWERED_S).items():
            if status is not None:
                self._writer.record("samples", self._samples.row(asked_ns, int(member_id), status["pid"], status))
                if member_id in boots:
                    self._machines.add(boots[member_id], Node(status["node_id"], status["node"]))

    def _clock_of(self, member_id: MemberId, peer: Any) -> _MemberClock | None:
        """Returns the run's clock, adjusted for this member, or None until the member has reported its machine.

        If the member is on another machine, the two clocks are compared again periodically.
        """
        known, now_s = self._clocks.get(member_id), time.monotonic()
        if known is not None and now_s < known.until_s:
            return known
        clock, boots = self._writer.clock, set()

        def theirs() -> int:
            """Reads the member's clock, and notes the boot id of the member's machine in `boots`."""
            boot, time_ns = ray.get(peer.run_time.remote(clock), timeout=ANSWERED_S)
            boots.add(boot)
            return int(time_ns)

        try:
            theirs()  # only for the boot id: on this machine, the clocks need no comparison
            is_here = boots == {clock.boot_id}
            ahead_ns, bound_ns = (0, 0) if is_here else compare(self._writer.now_ns, theirs)
        except RayError:  # the member does not answer; its rows are fetched later, too
            return known
        # How far the offset has moved since the previous comparison. That drift widens the error bound.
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
        if (process, number) == self._newest_batch.get(member_id):
            return
        self._newest_batch[member_id] = process, number
        before = self._dropped.get((member_id, process), {})
        self._dropped[member_id, process] = dropped
        newly_dropped = {frame: row_count - before.get(frame, 0) for frame, row_count in dropped.items()}
        self.append(written, newly_dropped, boot, self._clocks[member_id].bound_ns, str(member_id), more_may_come=False)

    def _record_event(self, member_id: MemberId, event: PeerEvent) -> None:
        process, number = self._newest_event.get(member_id, (0, 0))
        if event["process"] == process and event["number"] <= number:
            return
        self._newest_event[member_id] = (event["process"], event["number"])
        clock = self._writer.clock
        theirs = self._clocks.get(member_id) or _MemberClock(clock, 0, 0.0)
        self._writer.note_clock("events", event["boot_id"], theirs.bound_ns)
        if event["boot_id"] == clock.boot_id:
            time_ns = event["monotonic_ns"] - clock.monotonic_start_ns
        else:  # the event is from another machine, so only wall-clock time is comparable
            time_ns = event["wall_ns"] - theirs.clock.utc_start_ns
        for row in event_rows(time_ns, event["member"], event["kind"], event["details"]):
            self._writer.record("events", row)


def recorder_options(group: str) -> dict[str, Any]:
    return detached(recorder_name(group), max_restarts=0) | {"max_concurrency": 4}  # a restart would begin another run


def start_recorder(options: GroupOptions, began: str, deadline: Deadline) -> None:
    """Starts the recorder on this driver's node, where the user will look for the run, and waits until it is recording.

    `began` is the result of `start_group`, and `deadline` is that of the whole start. Raises `StartTimeout`, and
    `RecorderUnreachable` if the recorder fails.
    """
    # The functions below must not refer to `options`: a helper process may be unable to unpickle the user's class.
    group, record_dir, config = options.group, options.record_dir, options.config.to_dict()
    arguments = group, began, options.members, record_dir, config, options.record_bytes_max, options.record_values
    too_slow = StartTimeout(
        f"store {group!r} is running, but Ray has not started its recorder within {deadline.timeout_s:.0f} s: repeat "
        "the start, which waits for the recorder again"
    )
    starter_pid = os.getpid()
    node_id, pin = this_node_id(), pin_here()  # a helper process may join another node of this machine

    def failed(why: str) -> RecorderUnreachable:
        return RecorderUnreachable(
            f"store {group!r} is running but is not recorded, because its recorder failed to start in {record_dir!r} "
            f"({why}): fix that cause, and start again"
        )

    def wait_for(actor: Any, deadline: Deadline) -> None:
        try:
            get(actor.announce.remote(), max(ANSWERED_S, deadline.left_s))
        except GetTimeoutError:
            raise too_slow from None
        except RayError as failure:
            raise failed(last_line(failure)) from failure

    def create(deadline: Deadline, _report: object) -> None:
        supply([node_id], deadline.left_s)  # the driver may run in another environment than its node's workers
        if deadline.has_passed:  # the node may not have said which packages it lacks
            raise too_slow
        actor_options = with_packages(with_priority_if_needed(recorder_options(group)))
        actor_class = ray.remote(RunRecorder).options(**actor_options, **pin)
        actor, _ = create_or_find(recorder_name(group), lambda: actor_class.remote(*arguments, starter_pid))
        wait_for(actor, deadline)

    if (running := find_actor(recorder_name(group))) is not None:
        wait_for(running, deadline)
        return
    if problem := recording_problem(group):
        LOG.warning("store=%s begins another run, because %s", group, problem)
    call_outside_job(create, deadline, timed_out=lambda _: too_slow, failed=failed)


def count_injector(group: str) -> int:
    """Returns this process's number among the run's fault injectors; 1 if no recorder answers."""
    with contextlib.suppress(RayError):
        if connection() is not None and (asked := begin_named(recorder_name(group), "count_injector")) is not None:
            return int(result_of(asked, ANSWER_TIMEOUT_S))
    return 1


def stop_recorder(group: str, timeout_s: float = 15.0) -> str | None:
    """Completes the run, logs where it is, kills its actor and returns the run's directory.

    Returns None if nothing was recorded, if another process stopped the recorder first, or, with a warning, if the
    recorder has died. Raises `RayError` if a living recorder cannot complete the run.
    """
    actor, run = find_actor(recorder_name(group)), find_open_run(group)
    if actor is None and run is None:
        return None
    note_change()
    directory: str | None = None
    try:
        with closing_recorders(group), contextlib.suppress(*ACTOR_ENDED):
            if actor is not None:
                directory = get(actor.close.remote(), timeout_s)
        if directory is not None:
            node = "the recorder's node" if run is None else f"node {run.node}"  # `announce` may not have run
            # Python shows no lower level by default, and a job's output may be all that its user sees.
            LOG.warning(RUN_RECORDED, group, directory, node)
        elif run is not None and run == find_open_run(group):  # otherwise another shutdown has reported the run
            LOG.warning("store=%s %s", group, run.describe_early_end())
    except RayError:
        if run is not None:
            LOG.warning("store=%s could not complete its run in %s on node %s", group, run.directory, run.node)
        raise
    finally:
        forget_open_run(group)
        if actor is not None:
            ray.kill(actor, no_restart=True)
    return directory

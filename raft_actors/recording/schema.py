"""The schema of a recorded run: every table (*frame*) and column, with its type, unit and meaning.

A *run* is what a group records if it is started with `record_dir`. The writer and `raft_actors.analysis` both validate
against this file. In place of a user's value, a run holds its fingerprint (fingerprints.py).

A row is a plain dict from column name to value. Columns that may be null may be left out. All times are int64
nanoseconds since the start of the run on its one clock (recorder.py); in frames, `time` is the same moment in UTC,
computed when a run is loaded.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from functools import partial
from types import NoneType
from typing import Any, Final, TypeAlias

Row: TypeAlias = dict[str, Any]

RUN_FORMAT: Final = 18
"""Format of a run directory. Any change to a column raises it."""
RUN_FORMAT_MIN: Final = 10
"""The format of release 1.0.0, and the lowest that `analysis` reads."""

INT64_MIN: Final = -(2**63)
INT64_MAX: Final = 2**63 - 1

UNKNOWN_VALUE: Final = "?"
"""Stands in `parts` for the fingerprint of a sum that the client has not learned."""
NEW_BYTES: Final = "new_bytes"
"""The column of `ops` with the bytes that reads have returned. A check is faster with it, but does not need it."""
UNKNOWN_WRITE: Final = "unknown_write"
"""The kind of an event whose details are a deleted row of `ops`: a write that may still take effect."""
ACTIVATION: Final = "(wake)"
"""The `method` in the row of `calls` that an entity's load gets."""
HOST_START: Final = "host_start"
HOST_STOP: Final = "host_stop"
"""The kinds of the events with which a process begins and ends to serve as a host of entities."""
SKEW_CLOCK: Final = "skew_clock"
"""The kind of fault that changes a simulated clock."""
STALL: Final = "stall"
"""The kind of the event at the end of a stall. Its details are the `process`, `ms` and `cpu_ms` (process.py)."""
MACHINE: Final = "machine"
"""The `process` of a stall that stands for a time in which other programs took the CPU. Its `node` is that machine's
address, unless it is the recorder's machine."""
LOAD_UNKNOWN: Final = "load_unknown"
"""The kind of the event that says `why` the recorder could not measure a machine's load. It has a `node` likewise."""
DISK: Final = "disk"
"""The `process` of a stall in which a member's log waited for its disk."""
STALL_MS_MIN: Final = 250
"""Shorter stalls are not recorded. One of this length delays over 1 % of a step of 20 s, and so decides its p99."""
STALLS_SINCE_FORMAT: Final = 14
PARTS_SINCE_FORMAT: Final = 15
"""The first format with the frame `logs`, and with the columns of `ops` that `analysis.explain` needs."""
SPANS_SINCE_FORMAT: Final = 17
MESSAGES_SINCE_FORMAT: Final = 18
"""The first format with the fields of the members' messages, and with a member's term and cluster in `logs`."""
ABANDONED: Final = ("ClientClosed", "OperationError")
"""The `error` of an operation whose client was closed, and of one that was cancelled before it was sent."""
SETUP_CLIENT: Final = "bench-setup"
"""The `client` of the operations that prepare a fault experiment, or read its keys back. They are in no step."""
STEP_START: Final = "step_start"
STEP_END: Final = "step_end"
"""The kinds of the events that enclose a `mark_step` block. Both have its random id, and the first its parameters."""
MEMBERSHIP: Final = "membership"
"""The kind of the event with which a member learns that a change of a `slot` is committed (peer/membership.py)."""
TRANSFER: Final = "transfer"
"""The kind of the event with which a leader begins a requested transfer of its leadership `to` another member."""
COMMAND: Final = "command"
"""The kind of the event whose `line` is the command that ran an experiment."""
DURABLE_KEYS: Final = ".durable/"
"""The prefix of the keys that hold the state of durable actors."""

WRITE_OPS: Final = frozenset(
    {
        *("put", "append", "delete", "put_many", "commit", "add", "take", "submit"),
        *("delete_prefix", "set_quota"),
        *("configure", "forget"),
        *("grant_lease", "end_lease", "enter", "confirm", "withdraw"),
        *("enqueue", "claim", "await_room", "ack", "purge_queue"),
    }
)
"""Operations that go through the log; a gap in acknowledged writes is a gap of these."""


@dataclass(slots=True, repr=False)
class RawValue:
    """A user's value in a row that has not reached its recorder yet. No file can hold it, since it is no JSON."""

    kind: str
    body: bytes


class ColumnType(Enum):
    """The type of a column; the value is its dtype in a loaded frame."""

    INT = "int64"
    NULLABLE_INT = "Int64"
    FLOAT = "float64"
    FLAG = "boolean"
    TEXT = "string"
    NAME = "category"
    DETAILS = "json"
    """A dict in a row, its JSON text in a frame (dtype string): parquet would mix the keys of all rows otherwise."""


@dataclass(frozen=True, slots=True)
class Column:
    """One column of a frame."""

    name: str
    meaning: str
    unit: str = ""
    kind: ColumnType = ColumnType.NAME
    required: bool = False
    values: tuple[str, ...] = ()
    """The only values a NAME column may hold; empty: any."""
    is_node: bool = False
    """Whether the column may name members. Files hold their numbers as text, loaded frames as ints."""
    is_member: bool = False
    """Whether it names members alone: its dtype in a loaded frame is Int64."""
    row_name: str = ""
    """The name in a row, where it differs from the name in the frame."""
    since_format: int = RUN_FORMAT_MIN
    """A run of an earlier format lacks the column, and loads with nulls in it."""

    @property
    def key(self) -> str:
        return self.row_name or self.name


@dataclass(frozen=True, slots=True, kw_only=True)
class FrameSchema:
    """One table of a run."""

    name: str
    meaning: str
    columns: tuple[Column, ...]
    clock: str
    """The column that `time` (UTC) is computed from when the frame is loaded."""

    @property
    def column_names(self) -> tuple[str, ...]:
        """All columns of the loaded frame, `time` last."""
        return (*(column.name for column in self.columns), "time")


_node: Final = partial(Column, is_node=True)
_member: Final = partial(Column, is_node=True, is_member=True)
_text: Final = partial(Column, kind=ColumnType.TEXT)
_details: Final = partial(Column, kind=ColumnType.DETAILS)
_number: Final = partial(Column, kind=ColumnType.FLOAT)
_count: Final = partial(Column, kind=ColumnType.NULLABLE_INT)
_for_parts: Final = partial(_count, since_format=PARTS_SINCE_FORMAT)
_for_messages: Final = partial(_count, since_format=MESSAGES_SINCE_FORMAT)
_flag: Final = partial(Column, kind=ColumnType.FLAG)
_time: Final = partial(Column, kind=ColumnType.INT, unit="ns", required=True)
_time_or_null: Final = partial(Column, kind=ColumnType.NULLABLE_INT, unit="ns")

OPS: Final = FrameSchema(
    name="ops",
    meaning="one row per operation of a client, from its invocation to its outcome",
    clock="t_invoke",
    columns=(
        _text(
            "op_id",
            "unique within the run: `<who>-<n>`, where n numbers that caller's operations from 1",
            required=True,
        ),
        Column("client", "who asked", required=True),
        Column(
            "op",
            "get, put, append, delete, put_many, commit, compare (a commit without changes), scan ...; submit, query "
            "of a state machine",
            required=True,
        ),
        Column("key", "the key, or the name of a lock, semaphore, barrier, queue or limiter; null for none or many"),
        Column("status", "how it ended", required=True, values=("ok", "not_done", "unknown")),
        _time_or_null("t_intended", "when it was due, as given to `due_at`; null without one, or if its span has it"),
        _time("t_invoke", "when the client began, before it encoded the request"),
        _time_or_null("t_return", "when the client had the outcome; null if it never had one"),
        _number(
            "latency_ms",
            "from `t_intended`, or else `t_invoke`, to `t_return`; null if the end of its client has cut it short",
            "ms",
        ),
        _count("attempts", "requests sent for it, retries included", "count"),
        _member("server", "the server whose answer it was"),
        _member("leader", "the member that led when it was answered"),
        _count("term", "the term in which a write was answered; null for a read"),
        _count(
            "version",
            "the version read or written, also by a delete. After a `VersionMismatch`, the key's actual version, or 0."
            " For a later step of `delete_prefix`, the highest version that it removes",
        ),
        Column("error", "`code` of the error it ended with"),
        _count("value_size", "size of the encoded value, written or read", "bytes"),
        _text("value", "fingerprint of the value, written or read (fingerprints.py)"),
        _flag(
            "found",
            "whether the key that was read or deleted was there; of a commit, whether its conditions held",
        ),
        _count("if_version", "the version that a conditional write asked for"),
        Column("consistency", "what a read was promised", values=("linearizable", "lease", "stale")),
        _details(
            "parts",
            "[version, fingerprint] by key, of put_many, commit, get_many and scan; [0, null]: a missing key,"
            " [number, null] for one that a commit removed,"
            ' [null, "?"] for a counter whose sum is not known; null for too many keys',
        ),
        _details("otherwise", "like `parts`, the other branch of a commit without an answer", since_format=15),
        _details(
            "conditions",
            "the versions by key that a commit depended on; 0 for a missing key. If `found` is false, the one that the"
            " key did not have",
        ),
        _flag(
            "leased",
            "whether what was written goes with a lease, which appends and adds keep: it may be gone later "
            "although no row removes it",
        ),
        _flag("expires", "whether what was written has a time to live, which appends and adds keep"),
        _details(
            "lifetimes_ms",
            "by key, how long what was written stays at least: its time to live, or 0 with a lease; null for a counter,"
            " which keeps its own. A key that stays permanently is left out",
            "ms",
            since_format=15,
        ),
        _details(
            "scanned",
            "where a scan looked: `prefix`, `start_after`, and whether there was `more` after its last key;"
            " of a step of delete_prefix, `until` is its last key; a count has only `prefix`, as has a range that"
            " is bounded by a durable actor's chunk or failed message",
        ),
        Column(
            "verdict",
            "what a lock, semaphore, barrier, queue or rate limiter answered; an `ack` counts as released, and gone is "
            "a lease that had already ended",
            values=("granted", "waiting", "rejected", "empty", "added", "duplicate", "released", "gone"),
            since_format=12,
        ),
        _for_parts("batch", "identifies the operations that were sent together; null if its caller sent it alone"),
        _for_parts("batch_ahead", "the batch behind which it was queued, if it was"),
        _for_parts("log_index", "the log entry of a write's answered attempt, or of a slower earlier one"),
        _for_parts("queued_us", "until the first attempt that was not rejected, without `seeking_us`", "µs"),
        _for_parts("seeking_us", "looking for the leader, before the answered or last open attempt", "µs"),
        _for_parts("lost_us", "waiting for earlier attempts that got no answer", "µs"),
        _for_parts("server_wait_us", "in the server, until it had the committed entry, or the read index", "µs"),
        _for_parts("apply_us", "in the server, from then until the answer", "µs"),
        _details(
            NEW_BYTES,
            "with `record_values`, the bytes of a read by key, in hex; of a value that has grown, only the new ones",
            since_format=16,
        ),
        _text("span_id", "the innermost span around it; null if none", since_format=SPANS_SINCE_FORMAT),
    ),
)

SPAN_WAITS: Final = ("lock wait", "barrier wait", "queue wait", "rate limit", "watch wait", "client queue")
SPANS: Final = FrameSchema(
    name="spans",
    meaning="one row per call that waits or consists of several operations, and per block of `span`",
    clock="t_invoke",
    columns=(
        _text("span_id", "unique within the run", required=True),
        _text("parent_id", "the innermost span around it; null if none"),
        Column("client", "who called", required=True),
        Column("op", "the method, such as acquire or transact; or the name that was given to `span`", required=True),
        Column("key", "the key or prefix, or the name of a lock, semaphore, barrier, queue or limiter"),
        _flag("marked", "whether it is a block of `span`", required=True),
        _details("tags", "the keyword arguments of `span` and `tag`"),
        Column("wait", "what the call waits for between its operations", values=SPAN_WAITS),
        Column("status", "how it ended", required=True, values=("ok", "not_done", "unknown")),
        Column("error", "`code` or class name of the error it ended with"),
        Column(
            "verdict",
            "set if it got no permit, got no item, or put an item with a delay",
            values=("rejected", "empty", "delayed"),
        ),
        _time_or_null("t_intended", "of the outermost spans in a block of `due_at`, when they were due"),
        _time("t_invoke", "when it began"),
        _time_or_null("t_return", "when it ended; null if it never did"),
        _number("latency_ms", "as in `ops`", "ms"),
        _count("attempts", "how often `transact` has run its function", "count"),
        _time_or_null("t_conflict_start", "when `transact` began to lose time to other writers"),
        _time_or_null("t_conflict_end", "when its last conflict ended"),
    ),
)

RPCS: Final = FrameSchema(
    name="rpcs",
    meaning="one row per call between members, and from a client's process to a member's server",
    clock="t_sent",
    columns=(
        Column("method", "append_entries, request_vote, ...; of a client submit, query, ...", required=True),
        _node("src", "the member that called, or the client; `client-<pid>` for all of a process", required=True),
        _member("dst", "the member that was called, or whose server was", required=True),
        _time("t_sent", "when it was sent"),
        _number("latency_ms", "until its reply, or until it was known that there is none", "ms"),
        Column(
            "outcome",
            "late: a member's call was answered after `rpc_deadline_ms`, "
            "or a blocking caller stopped waiting for its first attempt, so that `latency_ms` is a lower bound; "
            "dropped: lost by an injected fault; unavailable: Ray reported a failure; open: a member's call had not "
            "ended when the run or its sender did, and has no `latency_ms`. A client's open call has no row",
            required=True,
            values=("ok", "late", "dropped", "unavailable", "open"),
        ),
        _count("bytes", "size of the request", "bytes"),
        _count("entries", "log entries that an append_entries carried; 0: a heartbeat", "count"),
        _count("operations", "operations that a client's call carried", "count"),
        _count("term", "term of a member's request"),
        Column(
            "message",
            "Raft's name for a member's request",
            values=("PreVote", "RequestVote", "TimeoutNow", "AppendEntries", "InstallSnapshot"),
            since_format=MESSAGES_SINCE_FORMAT,
        ),
        _for_messages(
            "log_index", "the sender's last entry; of AppendEntries the previous one; of InstallSnapshot the last in it"
        ),
        _for_messages("log_term", "the term of that entry"),
        _for_messages("leader_commit", "the commit index in an AppendEntries"),
        _for_messages("t_arrived", "when a member's request first arrived; only a simulation records it", "ns"),
        _for_messages("t_replied", "when the reply was sent, even if it was then dropped; likewise", "ns"),
        _for_messages("reply_term", "term of the reply"),
        _flag(
            "accepted",
            "whether the reply grants the vote, reports success, or says that its sender campaigns",
            since_format=MESSAGES_SINCE_FORMAT,
        ),
        _for_messages("match_index", "the last entry that the reply acknowledges"),
    ),
)

EVENTS: Final = FrameSchema(
    name="events",
    meaning="one row per thing that happened to a member or a durable actor",
    clock="t_event",
    columns=(
        _time("t_event", "when it happened", row_name="time"),
        _member("member", "whom it happened to; null: the store, or a durable actor"),
        Column("kind", "state, role, leader, snapshot, config, error, ...", required=True),
        _details("details", "what else is known; kind `leader` has `term`"),
    ),
)

FAULTS: Final = FrameSchema(
    name="faults",
    meaning="one row per fault that was injected",
    clock="t_start",
    columns=(
        _text("fault_id", "unique within the run", required=True),
        Column("kind", "kill, pause, partition, drop, delay, ...", required=True),
        _node("target", "member, server, client or link that it was done to"),
        _time("t_start", "when it began"),
        _time_or_null("t_end", "when it ended; null while it is in force, or if the run was cut off meanwhile"),
        _details("params", "its parameters"),
    ),
)

SAMPLES: Final = FrameSchema(
    name="samples",
    meaning="gauges, two rows per second and member",
    clock="t_sample",
    columns=(
        _time("t_sample", "when it was taken", row_name="time"),
        _member("member", "whose gauges", required=True),
        _count("log_bytes", "size of its log files", "bytes"),
        _count("last_index", "index of its newest log entry"),
        _count("commit_index", "index up to which it knows entries to be committed"),
        _count("lag_entries", "entries committed and not yet applied", "count"),
        _count("in_flight", "calls to other members that are open", "count"),
        _count("rss_bytes", "resident memory of its process", "bytes"),
        _number("cpu_percent", "of one core, since the sample before", "%"),
        _count("fsyncs", "times that its log was synced since the sample before", "count"),
        _number("fsync_ms", "how long one of them took on average, writing included", "ms"),
        _number("longest_stall_ms", "longest stall of its peer's main loop in the last minute", "ms"),
    ),
)

LOGS: Final = FrameSchema(
    name="logs",
    meaning="one row per change of a member's log, for a range of entries",
    clock="t_change",
    columns=(
        _time("t_change", "when it happened", row_name="time"),
        _member("member", "whose log", required=True),
        Column(
            "kind",
            "truncated: dropped for a leader's entries; compacted: dropped for a snapshot; listed: the whole log, "
            "whose terms follow as held. A member lists its log at its start, at its election, and every 10 s",
            required=True,
            values=("appended", "synced", "committed", "truncated", "compacted", "listed", "held"),
        ),
        _count("first_index", "the first entry of the range", required=True),
        _count("last_index", "its last entry", required=True),
        _count("term", "the term of these entries; null if truncated, compacted or listed"),
        _member("decided_by", "of a leader's commit, the member whose sync completed the majority"),
        _count("call_us", "if that is a follower, how long the leader's call to it took", "µs"),
        _count("synced_index", "of a listed log, the last entry that is on disk"),
        _count("commit_index", "of a listed log, the last entry that is known to be committed"),
        _for_messages("current_term", "the member's term after the change"),
        _flag("is_leader", "whether it leads that term after the change", since_format=MESSAGES_SINCE_FORMAT),
        Column(
            "cluster",
            "the first 8 hexadecimal digits of the cluster's id, which a restore or a recovery changes",
            since_format=MESSAGES_SINCE_FORMAT,
        ),
    ),
)

CALL_PHASES: Final = ("wait_ms", "run_ms", "pickle_ms", "commit_ms")
ATTRIBUTES_MAX: Final = 16
_ACTOR_KEY: Final = Column("key", "the durable actor's key", required=True)
_ACTOR_CLASS: Final = Column("class_name", "the actor's class", required=True)
_ACTOR_PROCESS: Final = Column("process", "the actor's process: its pid, and a random suffix", required=True)

CALLS: Final = FrameSchema(
    name="calls",
    meaning="one row per call of a durable actor",
    clock="t_start",
    columns=(
        _ACTOR_KEY,
        _ACTOR_CLASS,
        Column("method", "the method that was called", required=True),
        _time("t_start", "when Ray handed the call to the actor; the time in Ray's queue lies before"),
        Column(
            "outcome",
            "raised: the method's own exception. replayed: a repeat, answered from the stored record. interrupted: "
            "`kv.Interrupted`. failed: another error, such as a rejected commit. unfinished: no answer is recorded",
            required=True,
            values=("returned", "raised", "replayed", "interrupted", "cancelled", "failed", "unfinished"),
        ),
        Column("error", "class name of the exception that the call ended with"),
        _number("total_ms", "until the answer; the sum of the next four", "ms"),
        _number("wait_ms", "waiting for other calls, for a load, or for the consumer of a stream", "ms"),
        _number("run_ms", "in the method, including its awaits", "ms"),
        _number("pickle_ms", "finding what has changed, and encoding the result", "ms"),
        _number("commit_ms", "waiting for the store, as even a call without changes may", "ms"),
        _count("bytes", "what the call wrote of the state; calls that are saved together share it equally", "bytes"),
        Column("attribute", "the attribute that wrote most of those bytes"),
        _flag("write_behind", "whether the call was answered before its commit"),
        _text("op_id", "its last commit, in `commits` and `ops`; of a read, the commit that it shared; else null"),
        _text("call_id", "the same in a repeat: Ray's task id, or the hash of a `kv.once` id"),
        _ACTOR_PROCESS,
        _count("number", "the call's sequence number in its process"),
        _count("checkpoint", "numbers the sets of changes that the process has queued for a commit"),
    ),
)

COMMITS: Final = FrameSchema(
    name="commits",
    meaning="one row per commit of a durable actor, also of its start and its background work",
    clock="t_start",
    columns=(
        _ACTOR_KEY,
        _ACTOR_CLASS,
        _time("t_start", "when the commit began"),
        _number("pickle_ms", "finding its changes, before it began", "ms"),
        _number("commit_ms", "until the store had confirmed it", "ms"),
        _count("bytes", "the summed sizes of the state's changes in it", "bytes", required=True),
        Column("attribute", "the attribute that wrote most of those bytes"),
        _details("attributes", f"bytes by attribute, for the {ATTRIBUTES_MAX} that wrote most", required=True),
        _count("result_bytes", "the results of calls that it stored", "bytes", required=True),
        _text("op_id", "its row in `ops`; the last one, if a large change took several operations"),
        _ACTOR_PROCESS,
        _count("first_checkpoint", "the lowest `checkpoint` of `calls` that it holds; null for a start"),
        _count("last_checkpoint", "the highest"),
    ),
)

FRAMES: Final[Mapping[str, FrameSchema]] = {
    frame.name: frame for frame in (OPS, SPANS, RPCS, EVENTS, FAULTS, SAMPLES, LOGS, COMMITS, CALLS)
}
"""Every frame of a run by its name, which is also the stem of its file."""


def column_fault(column: Column, values: Sequence[object]) -> str | None:
    """Says in a few words what is wrong with these values of a column; None: nothing.

    Rows arrive from other processes and from files, so they are validated and never asserted on. Validation competes
    with the work being measured, so values are checked in bulk unless a value is wrong.
    """
    if _fit(column, values):
        return None
    if column.required and any(value is None for value in values):
        return f"column {column.key!r} is missing"
    wrong = next(value for value in values if not _fit(column, [value]))
    return f"column {column.key!r} ({column.kind.value}) cannot hold {wrong!r:.80}"


def _fit(column: Column, values: Sequence[Any]) -> bool:
    kinds = set(map(type, values))
    has_nulls = NoneType in kinds and not column.required
    if has_nulls:
        kinds.remove(NoneType)
    if not kinds <= _KINDS[column.kind]:
        return False
    if column.values:
        return set(values) <= {*column.values, None}
    if has_nulls:
        values = list(filter(None, values))  # this also drops 0 and "", which are in range
    if len(kinds) == 1:
        return _are_in_range(kinds.pop(), values)
    return all(_are_in_range(kind, [value for value in values if type(value) is kind]) for kind in kinds)


def _are_in_range(kind: type, values: Sequence[Any]) -> bool:
    """Whether a frame can hold these values of one type: ints of 64 bits, finite floats, and no lone surrogates."""
    try:
        if kind is int:
            struct.Struct(f"{len(values)}q").pack(*values)  # faster than `min` and `max`
        elif kind is str:
            "".join(values).encode()
    except struct.error, UnicodeEncodeError:
        return False
    return kind is not float or all(map(math.isfinite, values))


_KINDS: Final[Mapping[ColumnType, set[type]]] = {
    ColumnType.INT: {int},
    ColumnType.NULLABLE_INT: {int},
    ColumnType.FLOAT: {int, float},
    ColumnType.FLAG: {bool},
    ColumnType.TEXT: {str, int},
    ColumnType.NAME: {str, int},  # members are numbers
    ColumnType.DETAILS: {dict},
}

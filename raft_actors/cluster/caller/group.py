"""The public API for a group with any state machine: `raft_actors.start`, `connect`, `Group` and `MemberStatus`.

A *group* is one Raft cluster. Each member is two Ray actors: a *peer* that runs Raft, and a *server* that holds the
state machine. One *keeper* actor creates and supervises the members. The *archive* is the optional copy of the log at
`storage_path`. The second half of this file builds `status` and its warnings, which `kv` uses too.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

from ray.exceptions import RayError

from raft_actors.application.actor import ApplicationActor
from raft_actors.application.machine import StateMachine
from raft_actors.application.settings import ApplicationSettings, SessionLimits, encode_settings
from raft_actors.client.discovery import group_options, may_have_faults, recorder_of
from raft_actors.client.operation import FlushRequest, Request
from raft_actors.client.records import Records
from raft_actors.client.remote_recorder import find_recorder
from raft_actors.client.shared_client import Requester, shared_caller
from raft_actors.client.timeouts import USE_DEFAULT, UseDefault, limit_s
from raft_actors.cluster.actors import MemberAnswers
from raft_actors.cluster.annotations import Annotations
from raft_actors.cluster.caller.archive_settings import change_archive_settings
from raft_actors.cluster.caller.arguments import (
    binding_arguments,
    build_options,
    shared_arguments,
)
from raft_actors.cluster.caller.flushing import FLUSH_TIMEOUT_S
from raft_actors.cluster.caller.lifecycle import (
    ASK_TIMEOUT_S,
    KEEPER_TIMEOUT_S,
    Blocked,
    Progress,
    each_reason_once,
    ignore_progress,
    member_rows,
    members_failed,
    members_of,
    start_group,
    waited_for,
)
from raft_actors.cluster.caller.membership import Members, change_settings
from raft_actors.cluster.caller.shutdown import stop_group
from raft_actors.cluster.caller.unused_arguments import unused_placement
from raft_actors.cluster.deadline import Deadline, start_limit_s
from raft_actors.cluster.descriptions import SILENT
from raft_actors.cluster.memory import memory_kill
from raft_actors.cluster.nodes import live_nodes
from raft_actors.cluster.options import DYNAMIC_SETTINGS, Began, GroupOptions, RestorePoint, StartProgress
from raft_actors.cluster.phases import AWAITING_LEADER, AWAITING_NODES, RECOVERING, PhaseReporter
from raft_actors.cluster.placement import members_named
from raft_actors.cluster.recorder import start_recorder
from raft_actors.config import ARCHIVE_SETTINGS, RaftConfig
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId, WriteClass
from raft_actors.errors import ConfigError, StartFailed, StartTimeout, Superseded, UnknownGroup
from raft_actors.network.actors import (
    NICENESS_VARIABLE,
    answer_of,
    ask,
    begin_named,
    find_actor,
    get,
    head_timeout,
    require_ray,
)
from raft_actors.network.names import check_group, keeper_name, peer_name, server_name, shell_command
from raft_actors.protocol import rejections
from raft_actors.protocol.batches import raw_batch
from raft_actors.protocol.client_messages import ANSWER, CONSISTENCIES, Consistency, Done, encode_submit
from raft_actors.recording.recorder import Recorder
from raft_actors.recording.schema import Row
from raft_actors.storage.interface import OpenStorage
from raft_actors.storage.wal import FileStorage

LOG: Final = logging.getLogger("raft_actors.cluster")

TIMEOUT_S: Final = 5.0
WRITE_ATTEMPT_MS: Final = 1000
POLL_S: Final = 0.05
DIAGNOSE_S: Final = 0.5
"""While a start waits for its first write to commit: seconds between two status checks, and the timeout of each."""
UNREACHABLE: Final = "unreachable"
"""The state shown for a member that reports no state."""


def start(
    name: str,
    state_machine: type[StateMachine],
    *,
    members: int | None = None,
    data_dir: str | None = None,
    storage_path: str | os.PathLike[str] | None = None,
    storage_options: Mapping[str, str] | None = None,
    upload_every_s: float | None = None,
    retain_s: float | None = None,
    retain_bytes_max: int | None = None,
    take_over: bool = False,
    restore_point: RestorePoint | None = None,
    restore_again: bool = False,
    restore_from: str | os.PathLike[str] | None = None,
    placement: Sequence[Mapping[str, str]] | None = None,
    config: RaftConfig | None = None,
    sessions: SessionLimits | None = None,
    storage: OpenStorage = FileStorage.open,
    allow_unsafe_data_dir: bool = False,
    record_dir: str | None = None,
    replace_after_s: float | None = None,
    recover_after_s: float | None = None,
    faults: bool = False,
    must_exist: bool = False,
    runtime_env: dict[str, Any] | None = None,
    start_timeout_s: float | UseDefault | None = USE_DEFAULT,
    on_progress: Progress = ignore_progress,
) -> Group:
    """Starts a replicated state machine, or attaches to the running group of this name.

    The call returns once the group has committed a write.

    Args:
        name: The group's name.
        state_machine: A class with the methods of `StateMachine`. Each member calls it without arguments.
        members: Number of members, 1 to 15. The default for a new group is 3.
        data_dir: Root of the data directories, expanded on each member's node. Each member uses
            `<data_dir>/<name>/<member>`, and resumes from the data that it finds there. The default is
            `$RAFT_ACTORS_HOME`, or else `~/.raft_actors`.
        storage_path: Where to keep an archive that outlives the Ray cluster: an `s3://`, `gs://` or `az://` URI, or a
            folder that the members' nodes share. The archive is stored under `<storage_path>/<name>`. If the nodes have
            no local data, the group is restored from the archive.
        storage_options: The bucket's `endpoint` and `region`. Do not pass secrets: each node uses its own credentials.
        upload_every_s: Seconds between two uploads of the committed log; 5 for a new archive. The archive stores this
            setting and the next two. A start that omits one keeps its value. A start that gives one also changes a
            running group, and then needs no `storage_path`.
        retain_s: Seconds for which an older state can still be restored from the archive; 24 hours for a new archive.
        retain_bytes_max: Bytes that older states may take in the archive; 10 GiB for a new archive. Above this size, or
            above 20,000 uploads, the oldest restore points are thinned to one per hour.
        take_over: Whether to take over the archive from a cluster that is still running. The group on that cluster then
            stops serving requests.
        restore_point: The state to restore: a name from `raft-kv archive list`, "newest", or a time, which selects the
            last upload before that time. A time is a `datetime`, ISO 8601 text or seconds since 1970; without a time
            zone it is the caller's local time. Going back to a point of `storage_path` quarantines the local data. A
            start that repeats such a name or time, as a retried job does, keeps the newest state and warns.
        restore_again: Whether to go back to `restore_point` even if an earlier start has done so. The group must be
            stopped. Never set this in a job that is retried: each retry would discard the writes of the attempt before.
        restore_from: An archive to restore from, which is only read: either another `storage_path` with an archive of
            this name, or `<storage_path>/<other name>`. It is used only if the group would otherwise start empty.
            `restore_point` selects the state. A group that exists keeps its data: the start raises `ConfigError` if
            the group was created from another source or point, and otherwise warns.
        placement: One Ray label selector per member. By default the members are spread over the machines and pinned to
            the machines' addresses.
        config: Raft's timeouts and size limits. The default is `RaftConfig()`.
        sessions: Limits on the client sessions that the group stores for exactly-once execution. The default is
            `SessionLimits()`.
        storage: The function that opens a member's log and snapshots. It is called on the member's node.
        allow_unsafe_data_dir: Whether `data_dir` may be on tmpfs, on a network file system or below a world-writable
            directory.
        record_dir: Directory in which to record the run, for `analysis`. By default nothing is recorded.
        replace_after_s: Seconds (at least 5) after which a member that does not answer is replaced, on its own machine
            or on a free one; `math.inf` means never. By default a member is replaced only if its node is gone, after
            30 s, and only without a `placement`. The value is stored in the log, and a later start can change it.
        recover_after_s: If set, a group with a `storage_path` recovers by itself once Ray has reported the nodes of a
            majority dead for this many seconds (at least 5). A recovery can lose acknowledged writes that were not
            flushed. By default such a group is recovered only by the next `start`, and never if it has a `placement`.
            The value is stored in the log, and a later start can change it; `math.inf` restores the default.
        faults: Whether to allow fault injection: `raft_actors.faults.connect` can then cut network links and kill
            processes.
        must_exist: Whether to raise `NotFound` instead of creating a new group, if the group is not running and has
            neither local data nor an archive.
        runtime_env: Ray runtime environment for the members. They do not inherit the runtime environment of this job.
            Nodes that lack raft-actors or the state machine's package get this process's copy without it.
        start_timeout_s: Seconds that the start may take; None means no limit. Time spent waiting for the archive's
            previous owner, or on a download that is making progress, is not included. The default is 60, plus the time
            in which Ray installs packages for the members, up to Ray's own limit.
        on_progress: Called with a line such as "starting members: 2 of 3 ready" whenever the start advances.
            `raft_actors.Progress` lists the phases.

    Returns:
        A handle to the group.

    Raises:
        ConfigError: The name or an option is invalid, or an option that you passed differs from that of the running
            group.
        NotFound: `must_exist` is set, and no group was found. The message lists the directories that were searched.
        StartTimeout: `start_timeout_s` has passed. The message says which member waits for what.
        StartFailed: A node cannot run a new member, or the keeper or too many members keep failing. Raised within
            seconds.
        BucketError: A member's node cannot use `storage_path` or `restore_from`. The message names the node.
        ArchiveRejected: A running cluster owns the archive (`ArchiveInUse`). Or the archive belongs to another store,
            is damaged, has another format or lacks `restore_point`. Or `restore_from` does not hold the requested
            state.
        Superseded: The group is running, but another cluster has taken over its archive.
        IncompatibleVersion: The running group uses another version of raft-actors.
        UnsupportedEnvironment: raft-actors does not run on this system. Or `ray.init` has not been called.
        HeadUnreachable: Ray's head does not answer in time.

    Example:
        group = raft_actors.start("tally", Tally)  # `StateMachine` shows this class
        group.submit(b"5")
    """
    check_group(name)
    arguments = shared_arguments(locals())
    options = build_options(
        **arguments,
        group=name,
        machine=state_machine,
        application=ApplicationActor,
        open_storage=storage,
        config=config or RaftConfig(),
        allow_unsafe_data_dir=allow_unsafe_data_dir,
        settings=encode_settings(ApplicationSettings(sessions=sessions or SessionLimits(), machine=b"")),
    )
    passed = {
        **binding_arguments(arguments),
        "config": config,
        "settings": sessions,
        "allow_unsafe_data_dir": allow_unsafe_data_dir or None,
    }
    with head_timeout(start_limit_s(start_timeout_s)):
        began = start_and_write(options, passed, start_timeout_s, on_progress)
        group = connect(name)
    group.began = began
    return group


def connect(
    name: str,
    *,
    connect_timeout_s: float | None = 5.0,
    timeout_s: float | None = TIMEOUT_S,
    consistency: Consistency = "linearizable",
    label: str | None = None,
) -> Group:
    """Returns a handle to a running group, in any driver, task or actor.

    Args:
        name: The group's name.
        connect_timeout_s: Seconds to search for the servers. None: no limit.
        timeout_s: Default timeout of the handle's calls, in seconds. None: no limit.
        consistency: Default consistency of queries. "linearizable": a query sees every command that completed before
            the query began. "lease": the same guarantee with lower latency, provided that the rates of the members'
            clocks differ by at most 20 %. "stale": any member may answer, however far it lags.
        label: The name that identifies this client in a recorded run and to a fault injector.

    Raises:
        UnknownGroup: Nothing of this name runs on the Ray cluster.
        RunError: The group is being recorded, but this client cannot reach the recorder.
        ConfigError: The name is not valid.
        UnsupportedEnvironment: `ray.init` has not been called.
        HeadUnreachable: Ray's head does not answer in time.
    """
    check_group(name)
    connect_timeout_s = limit_s(connect_timeout_s)
    with head_timeout(connect_timeout_s):
        running = group_options(name, connect_timeout_s, may_be_old=True)
        return Group(
            name,
            timeout_s=timeout_s,
            consistency=consistency,
            label=label,
            faults=may_have_faults(name, running),
            record=recorder_of(name, running, connect_timeout_s),
            likely_leader=running.get("likely_leader"),
        )


class Group:
    """A handle to a running group. It can be pickled, and finds the leader by itself.

    Example:
        group = raft_actors.connect("tally")
        group.submit(b"5")
        total = int(group.query(b""))
    """

    def __init__(
        self,
        name: str,
        *,
        timeout_s: float | None = TIMEOUT_S,
        consistency: Consistency = "linearizable",
        label: str | None = None,
        faults: bool = False,
        record: Recorder | None = None,
        likely_leader: int | None = None,
    ) -> None:
        self.name = check_group(name)
        self.began: Began | None = None
        """What `start` did: "created" a new group, "resumed" from local data, "restored" from the archive, "recovered"
        from the loss of a majority, or found the group "running". None if the handle came from `connect`."""
        self._consistency = _chosen(consistency, "linearizable")
        self._label = label
        self._faults = faults
        self._likely_leader = likely_leader
        records = Records(record, label)
        self._requester = Requester(
            shared_caller(name, faults=faults, records=records, likely_leader=likely_leader), records, timeout_s
        )
        self.aio = AsyncGroup(self._requester, self._consistency)
        """`submit`, `query` and `flush` for coroutines: `await group.aio.query(b"")`."""

    def __repr__(self) -> str:
        return f"Group({self.name!r})"

    def __reduce__(self) -> tuple[Any, ...]:
        sends = self._requester
        options = {
            "timeout_s": sends.timeout_s,
            "consistency": self._consistency,
            "label": self._label,
            "faults": self._faults,
            "likely_leader": self._likely_leader,
        }
        return _connected, (self.name, options, sends.records.recorder.enabled)

    def __enter__(self) -> Group:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def submit(
        self, command: bytes, *, timeout_s: float | UseDefault | None = USE_DEFAULT, exempt: bool = False
    ) -> bytes:
        """Applies a command exactly once.

        Args:
            command: The bytes for `StateMachine.apply`.
            timeout_s: Seconds that the call may take; by default the handle's.
            exempt: Whether to accept the command even when the log or the disk is full. Set it for commands that do not
                grow the state.

        Returns:
            The state machine's result.

        Raises:
            OperationError: The call failed. Its `outcome` says whether the command may still be applied.
        """
        return self._requester.wait(_Command(command, exempt), timeout_s)

    def query(
        self,
        request: bytes,
        *,
        timeout_s: float | UseDefault | None = USE_DEFAULT,
        consistency: Consistency | None = None,
    ) -> bytes:
        """Queries the state machine.

        Args:
            request: The bytes for `StateMachine.query`.
            timeout_s: Seconds that the call may take; by default the handle's.
            consistency: "linearizable", "lease" or "stale"; by default the handle's.

        Returns:
            The state machine's answer.

        Raises:
            OperationError: The call failed.
        """
        return self._requester.wait(_Query(request, _chosen(consistency, self._consistency)), timeout_s)

    def flush(self, *, timeout_s: float | UseDefault | None = USE_DEFAULT) -> None:
        """Returns when the archive at `storage_path` holds every command that was acknowledged before the call.

        Args:
            timeout_s: Seconds that the call may take; by default the handle's.

        Raises:
            FlushFailed: The upload did not finish within `timeout_s`. The message gives the cause.
            Superseded: Another cluster has taken over the archive.
            OperationError: The group was started without `storage_path`.
        """
        self._requester.wait(FlushRequest(), timeout_s)

    @property
    def peers(self) -> list[Any]:
        """Ray actor handles of the members' peers, which run Raft: `ray.get(group.peers[0].get_state.remote())`."""
        return _handles(self.name, peer_name)

    @property
    def servers(self) -> list[Any]:
        """Ray actor handles of the members' servers, which run the state machine."""
        return _handles(self.name, server_name)

    def status(self) -> tuple[MemberStatus, ...]:
        """Asks every member for its status, and returns one row per member."""
        return group_status(self.name)

    @property
    def membership(self) -> Members:
        """Lists and changes the group's members: `group.membership.replace(2)`."""
        return Members(self.name)

    def shutdown(
        self, *, delete_data: bool = False, flush: bool = True, flush_timeout_s: float | None = FLUSH_TIMEOUT_S
    ) -> None:
        """Stops every member cleanly, and closes this handle.

        Args:
            delete_data: Whether to also delete the members' data directories. An archive at `storage_path` is kept.
            flush: Whether a group with a `storage_path` first stops accepting writes and uploads all acknowledged
                writes.
            flush_timeout_s: Seconds that this upload may take.

        Raises:
            FlushFailed: The last writes could not be uploaded. The members are stopped, and nothing is deleted.
            Superseded: Like `FlushFailed`, but the cause is that another cluster has taken over the archive.
            PeerFailed: Members had recorded failures. They are stopped regardless.
            ConfigError: `flush_timeout_s` is invalid. Nothing was stopped.
        """
        self.close()
        stop_group(self.name, delete_data=delete_data, flush=flush, flush_timeout_s=limit_s(flush_timeout_s))

    def close(self) -> None:
        """Closes this handle's connection. The group keeps running."""
        self._requester.close()


class AsyncGroup:
    """The type of `Group.aio`: the handle's calls as coroutines, usable from any number of event loops.

    When a call is cancelled, a note on its `CancelledError` says whether the request was withdrawn before it was sent,
    or is still in flight.
    """

    def __init__(self, requester: Requester, consistency: Consistency) -> None:
        self._requester = requester
        self._consistency = consistency

    async def submit(
        self, command: bytes, *, timeout_s: float | UseDefault | None = USE_DEFAULT, exempt: bool = False
    ) -> bytes:
        """Applies a command exactly once.

        Args:
            command: The bytes for `StateMachine.apply`.
            timeout_s: Seconds that the call may take; by default the handle's.
            exempt: Whether to accept the command even when the log or the disk is full. Set it for commands that do not
                grow the state.

        Returns:
            The state machine's result.

        Raises:
            OperationError: The call failed. Its `outcome` says whether the command may still be applied.
        """
        return await self._requester.perform(_Command(command, exempt), timeout_s)

    async def query(
        self,
        request: bytes,
        *,
        timeout_s: float | UseDefault | None = USE_DEFAULT,
        consistency: Consistency | None = None,
    ) -> bytes:
        """Queries the state machine.

        Args:
            request: The bytes for `StateMachine.query`.
            timeout_s: Seconds that the call may take; by default the handle's.
            consistency: "linearizable", "lease" or "stale"; by default the handle's.

        Returns:
            The state machine's answer.

        Raises:
            OperationError: The call failed.
        """
        return await self._requester.perform(_Query(request, _chosen(consistency, self._consistency)), timeout_s)

    async def flush(self, *, timeout_s: float | UseDefault | None = USE_DEFAULT) -> None:
        """Returns when the archive at `storage_path` holds every command that was acknowledged before the call.

        Args:
            timeout_s: Seconds that the call may take; by default the handle's.

        Raises:
            FlushFailed: The upload did not finish within `timeout_s`. The message gives the cause.
            Superseded: Another cluster has taken over the archive.
            OperationError: The group was started without `storage_path`.
        """
        await self._requester.perform(FlushRequest(), timeout_s)


@dataclass(slots=True)
class _Command(Request[bytes]):
    op, read, decode = "submit", None, bytes
    data: bytes
    is_exempt: bool = False

    def asked(self) -> Row:
        return {"value_size": len(self.data)}

    def measure(self, result: bytes) -> Row:
        return {}


@dataclass(slots=True)
class _Query(Request[bytes]):
    op, decode = "query", bytes
    data: bytes
    read: Consistency

    def asked(self) -> Row:
        return {"consistency": self.read}

    def measure(self, result: bytes) -> Row:
        return {"value_size": len(result)}


def _chosen(consistency: Consistency | None, default: Consistency) -> Consistency:
    if consistency is not None and consistency not in CONSISTENCIES:
        raise ConfigError(f'consistency={consistency!r} must be "linearizable", "lease" or "stale"')
    return consistency or default


@head_timeout()
def _connected(name: str, options: dict[str, Any], records: bool) -> Group:
    """Unpickles a `Group`. The new handle records its operations if the original did."""
    return Group(name, **options, record=find_recorder(name) if records else None)


@head_timeout()
def _handles(group: str, naming: Any) -> list[Any]:
    members = members_of(group)
    if not members:
        raise UnknownGroup.of(group)
    found = [find_actor(naming(group, member_id)) for member_id in members]
    return [actor for actor in found if actor is not None]  # one of a member's two actors may not exist yet


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberStatus:
    """A member's status, as the member itself reports it. Fields that it did not report keep their defaults."""

    id: int
    node: str | None = None
    """Address of the member's node. If the member is unreachable: the node where it last ran, or else the labels that a
    node needs to run it."""
    state: str = UNREACHABLE
    role: str | None = None
    term: int = 0
    leader: int | None = None
    voter: bool | None = None
    """Whether the member votes, according to the configuration that the member currently uses."""
    commit_index: int | None = None
    last_applied: int | None = None
    log_bytes: int | None = None
    state_bytes: int | None = None
    """Size of the state, as reported by the state machine."""
    state_bytes_max: int | None = None
    """The store's quota. None for other state machines."""
    snapshot_index: int | None = None
    """Index of the last entry in the member's newest snapshot; 0 if the member has no snapshot."""
    snapshot: str | None = None
    """The snapshot being written, and its progress."""
    snapshot_error: str | None = None
    """Why the last snapshot failed; cleared when a snapshot succeeds."""
    pressure: str | None = None
    """How close the member's disk or log is to its limit: "ok", "low", "short" (writes that grow the state are
    rejected) or "full" (no log entries are accepted)."""
    warning: str | None = None
    """Which resource is running out, and what to do. None if `pressure` is "ok"."""
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    archive_path: str | None = None
    """Path of the group's archive; None without `storage_path`. Only the leader reports the next four fields."""
    archive_owner: int | None = None
    """The owner number under which this generation writes to the archive; None until the bucket has answered."""
    archive_index: int | None = None
    """The log index up to which entries are archived. A later restore of the newest state includes all of them."""
    archive_lag_s: float | None = None
    """Seconds since the archive last held all committed entries; 0 if it holds them now. The measurement restarts when
    the leader changes."""
    archive_error: str | None = None
    """Why the last upload failed; cleared when one succeeds."""
    archive_loss: str | None = None
    """The last archive object that this member found missing or damaged. It stays set after a new snapshot has repaired
    the archive."""
    archive_thinned: str | None = None
    """A warning that this member, as leader, has thinned restore points younger than `retain_s` because the archive's
    history exceeded a size limit. It stays set until the member restarts."""
    retain_s: float | None = None
    retain_bytes_max: int | None = None
    upload_every_s: float | None = None
    """`retain_s`, `retain_bytes_max` and `upload_every_s` are the archive's settings in force. Only the leader reports
    them, once the bucket has answered."""
    archive_pending: bool | None = None
    """Whether the member is still waiting to learn that this generation's first snapshot is in the archive. Until then
    it serves no requests."""
    superseded: str | None = None
    """If another cluster has taken over the archive, a description of that cluster. The member then serves no
    requests."""
    dropped_archive: str | None = None
    """If the group had an archive and was then started without `storage_path`, the path of that archive."""
    directory_id: str | None = None
    incarnation: int | None = None
    uptime_s: float | None = None
    error: str | None = None
    """What the member is waiting for, or its current error."""
    failure: str | None = None
    """Why the member has failed, or the exception that keeps repeating in its peer or server. None if the member is
    only waiting."""
    failure_count: int = 0
    """How many exceptions have contributed to `failure`; 0 if the member has stopped retrying, or the number is
    unknown."""
    keeper_failure: str | None = None
    """The exception that keeps repeating in the group's keeper, or that Ray's memory monitor has recently killed the
    keeper; the same in every row."""
    advice: str | None = None
    """What to do about the voters that cannot run on their data; the same in every row."""
    demand: str | None = None
    """Says that a repair waits for another machine, and whether the keeper is asking Ray's autoscaler for one; the same
    in every row."""
    memory_kill: str | None = None
    """If Ray's memory monitor has killed the member's peer or server in the last minute: on which node, and what to
    do."""
    niceness: int | None = None
    """The niceness of the member's peer or server process, whichever is higher. Above 0, other busy processes on the
    node slow the member down."""
    pid: int | None = None
    server_pid: int | None = None
    state_hash: str | None = None
    """Hash of the member's state at `last_applied`."""
    stall_ms_max: float | None = None
    """Longest recent stall of the peer's main loop. A large value suggests that the machine is short of CPU."""
    server_stall_ms_max: float | None = None
    """Longest stall of the server's loop. A large value suggests a shortage of CPU, or a slow command."""
    voters: list[int] | None = None
    """Ids of the voters, according to the configuration that the member currently uses."""
    replace_after_s: float | None = None
    """The setting of `start`, according to the member's log. None if the default is in force."""
    recover_after_s: float | None = None
    """Like `replace_after_s`. The setting has no effect while the group runs without an archive."""
    dropped: dict[str, int] | None = None
    """Counts of incoming messages that the member dropped, by reason."""

    def row(self) -> dict[str, Any]:
        return asdict(self)


_PEER_COLUMNS: Final = frozenset(field.name for field in fields(MemberStatus)) - {"id", "directory_id", "incarnation"}


def group_status(name: str, timeout_s: float = ASK_TIMEOUT_S) -> tuple[MemberStatus, ...]:
    """Asks each member for its status, and asks the keeper about the members that do not answer.

    Raises `UnknownGroup` and `UnsupportedEnvironment`.
    """
    return status_and_phase(name, timeout_s)[0]


@head_timeout()
def status_and_phase(name: str, timeout_s: float = ASK_TIMEOUT_S) -> tuple[tuple[MemberStatus, ...], str | None]:
    """Returns the result of `group_status`, and the keeper's phase, which is None if the keeper does not answer."""
    require_ray()
    deadline_s = time.monotonic() + timeout_s
    asked = begin_named(keeper_name(check_group(name)), "progress")
    answers = member_rows(name, timeout_s)
    progress: StartProgress | None = answer_of(asked, min(KEEPER_TIMEOUT_S, max(0.0, deadline_s - time.monotonic())))
    return _with_memory_kills(name, _status_rows(answers, progress)), None if progress is None else progress["phase"]


def _with_memory_kills(group: str, rows: Sequence[MemberStatus]) -> tuple[MemberStatus, ...]:
    """Adds the kills by Ray's memory monitor. They come from Ray's head, because the keeper may be a victim too."""
    keepers = (why := memory_kill(keeper_name(group))) and f"the keeper {why}"

    def completed(row: MemberStatus) -> MemberStatus:
        actors = {"peer": peer_name(group, MemberId(row.id)), "server": server_name(group, MemberId(row.id))}
        kill = next((f"its {part} {why}" for part, name in actors.items() if (why := memory_kill(name))), None)
        error = (kill or SILENT) if row.error == SILENT else row.error
        return replace(row, memory_kill=kill, error=error, keeper_failure=row.keeper_failure or keepers)

    return tuple(map(completed, rows))


def _status_rows(answers: Sequence[MemberAnswers], progress: StartProgress | None) -> tuple[MemberStatus, ...]:
    rows = with_missing_members([status_of(row) for row in answers], {} if progress is None else waited_for(progress))
    if progress is None:
        return rows
    serving = {row.member_id for row in answers if row.server is not None and row.server["attached"]}
    crashes = {member_id: why for member_id, why in progress["crashes"].items() if member_id not in serving}
    return tuple(
        replace(
            row,
            error=crashes.get(row.id, row.error),
            failure=crashes.get(row.id, row.failure),
            failure_count=0 if row.id in crashes else row.failure_count,
            keeper_failure=progress["failure"],
            advice=progress["advice"],
            demand=progress["demand"],
        )
        for row in rows
    )


def status_of(row: MemberAnswers) -> MemberStatus:
    """Merges the answers of a member's two actors."""
    peer: Mapping[str, Any] = row.peer or {}
    server: Mapping[str, Any] = row.server or {}
    columns = {column: value for column, value in peer.items() if column in _PEER_COLUMNS}
    columns |= Annotations.decode(peer.get("annotations", b"")).settings
    directory_id = peer.get("directory_id")
    failing = peer if peer.get("failure") else server
    failure = failing.get("failure")
    columns |= {
        "error": peer.get("error") or failure or server.get("error"),
        "failure": failure,
        "failure_count": failing["failure_count"] if failure and peer.get("state") != "failed" else 0,
        "niceness": max((each["niceness"] for each in (peer, server) if "niceness" in each), default=None),
    }
    return MemberStatus(
        id=int(row.member_id),
        directory_id=directory_id.hex() if directory_id else None,
        incarnation=peer.get("start_count") or None,
        server_pid=server.get("pid"),
        state_hash=server.get("state_hash"),
        state_bytes=server.get("state_bytes"),
        state_bytes_max=server.get("state_bytes_max"),
        server_stall_ms_max=server.get("stall_ms_max"),
        **{"node": row.last_node, **columns},
    )


def with_missing_members(statuses: Sequence[MemberStatus], waited_for: Mapping[int, str]) -> tuple[MemberStatus, ...]:
    """Adds a row for each expected member that has no actor, and returns all rows sorted by member id.

    A member is expected if it is a voter or if the keeper waits for it. It can lack actors because its node is gone,
    its data is incomplete, or the actors were killed. An unreachable member gets the keeper's reason as its error. The
    list of voters comes from the member with the highest term and commit index.
    """
    statuses = [
        replace(status, error=waited_for.get(status.id) or status.error or SILENT)
        if status.state == UNREACHABLE
        else status
        for status in statuses
    ]
    missing = {*voters_of(statuses), *waited_for} - {status.id for status in statuses}
    why = "none of the member's Ray actors exists: call `start` again to recreate them"
    rows = [*statuses, *(MemberStatus(id=member, error=waited_for.get(member, why)) for member in missing)]
    return tuple(sorted(rows, key=lambda status: status.id))


def voters_of(rows: Sequence[MemberStatus]) -> Sequence[int]:
    knows_most = max(rows, key=lambda status: (status.term, status.commit_index or 0), default=None)
    return (knows_most and knows_most.voters) or ()


def blocked_by(group: str, rows: Sequence[MemberStatus]) -> StartFailed | None:
    """Returns the error for a start if so many voters have failed, or keep failing, that the rest are not a
    majority."""
    voters = voters_of(rows) or [row.id for row in rows]
    failures = {row.id: row.failure for row in rows if row.failure and row.id in voters}
    if not failures or len(voters) - len(failures) >= majority(len(voters)):
        return None
    return members_failed(group, failures, [row.id for row in rows if row.state == "failed"], rows[0].advice)


def low_priority(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a warning if members run at a lower CPU priority than ordinary processes; otherwise None."""
    low = {MemberId(row.id): row.niceness for row in rows if row.niceness is not None and row.niceness > 0}
    if not low:
        return None
    return (
        f"the processes of {members_named(list(low))} have niceness {max(low.values())}, so other busy processes on "
        f"their nodes can make every call many times slower: start Ray on those nodes with {NICENESS_VARIABLE}=0 in "
        "its environment, and without `nice`"
    )


def memory_problem(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a message if Ray's memory monitor has recently killed members; otherwise None."""
    return each_reason_once({row.id: row.memory_kill for row in rows if row.memory_kill}) or None


def dropped_archive(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a warning if the group had an archive but was last started without `storage_path`; otherwise None."""
    for path in filter(None, (row.dropped_archive for row in rows)):
        return (
            f"the group was started without storage_path, so its archive at {path} gets no more writes: if that is a "
            "mistake, shut the group down and start it with storage_path"
        )
    return None


def archive_loss(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a warning if a member has found an archive object missing or damaged; otherwise None."""
    for loss in filter(None, (row.archive_loss for row in rows)):
        return (
            f"{loss}. A new snapshot repairs the archive's newest state, but older restore points may be lost: check "
            "the bucket's expiry rules, and whether another program changes objects under this path"
        )
    return None


def archive_thinned(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a warning if a size limit has removed restore points from the archive; otherwise None."""
    return next(filter(None, (row.archive_thinned for row in rows)), None)


def archive_problem(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a message if the group is superseded or its uploads are failing; otherwise None."""
    for row in rows:
        if row.superseded:
            return row.superseded
    for row in rows:
        if row.archive_error and row.archive_pending:
            return (
                f"the group serves no requests until its first snapshot reaches {row.archive_path}; fix this upload "
                f"error: {row.archive_error}"
            )
        if row.archive_error:
            return (
                f"the archive at {row.archive_path} is {row.archive_lag_s:.0f} s behind, and will catch up "
                f"automatically once you fix this upload error: {row.archive_error}"
            )
    return None


def start_and_write(
    options: GroupOptions,
    passed: Mapping[str, object],
    timeout_s: float | UseDefault | None,
    on_progress: Progress = ignore_progress,
    *,
    rebuilt_as: str = "",
) -> Began:
    """Starts or attaches to the group, commits one write and logs the start. Returns the result of `start_group`.

    `passed` holds the options as the caller passed them. None means that the caller omitted the option, so a running
    group may have any value for it. `rebuilt_as` is "restored" or "recovered" if the group's data was just bootstrapped
    from a snapshot.
    """
    deadline = Deadline(timeout_s)
    public: Mapping[str, Any] = options.public()
    given = {option: public[option] for option, value in passed.items() if value is not None}
    phases = PhaseReporter(on_progress)
    how: Began = "running"
    index = None
    while index is None:
        began = start_group(options, given, deadline, phases)
        how = how if began == "running" else began
        phases.report(AWAITING_LEADER)
        index = _committed_write(options.group, deadline.at_s, deadline.timeout_s, phases)
    if settings := {option: float(given[option]) for option in DYNAMIC_SETTINGS if option in given}:
        change_settings(options.group, settings, deadline.at_s)
    if of_archive := {option: passed[option] for option in ARCHIVE_SETTINGS if option in given}:
        change_archive_settings(options.group, of_archive, deadline.at_s)
    _warn(options, how)
    if options.record_dir is not None:
        start_recorder(options.group, how, options.members, options.record_dir, options.config.to_dict())
    LOG.info("group=%s %s: %s members, log at index %s", options.group, rebuilt_as or how, options.members, index)
    return how


def _warn(options: GroupOptions, began: Began) -> None:
    """Logs a warning for each problem of a group that has started successfully."""
    rows = group_status(options.group, DIAGNOSE_S)
    sentences = [
        each_reason_once({row.id: row.failure for row in rows if row.failure}),
        next((row.keeper_failure for row in rows), None),
        next((row.advice for row in rows), None),
        next((row.demand for row in rows), None),
        *(row.warning for row in rows),
        memory_problem(rows),
        None if began == "running" else low_priority(rows),
        None if began == "running" else dropped_archive(rows),
    ]
    if began == "resumed" and options.placement is not None:
        sentences.append(unused_placement(options.placement, {row.id: row.node for row in rows}, live_nodes()))
    for sentence in filter(None, sentences):
        LOG.warning("group=%s %s", options.group, sentence)


def _committed_write(group: str, deadline_s: float, timeout_s: float, phases: PhaseReporter) -> int | None:
    """Commits one entry without commands, and returns its index. Raises `StartFailed`, `StartTimeout`, `Superseded`.

    Returns None if the keeper reports that the group has lost its majority, so that the start must follow its recovery.
    """
    blocked, diagnose_s = Blocked(), time.monotonic() + DIAGNOSE_S
    ask_keeper_s = diagnose_s
    while True:
        if time.monotonic() > ask_keeper_s:
            progress: StartProgress | None = ask(keeper_name(group), "progress", timeout_s=KEEPER_TIMEOUT_S)
            if progress is not None and progress["phase"] in (AWAITING_NODES, RECOVERING):
                return None
            ask_keeper_s = time.monotonic() + DIAGNOSE_S
        for member_id in members_of(group):
            if (index := _try_to_write(group, member_id)) is not None:
                return index
            if time.monotonic() > diagnose_s:
                # Only the keeper detects crashed members, and by now it checks only every few seconds.
                begin_named(keeper_name(group), "wake")
                rows = group_status(group, DIAGNOSE_S)
                errors = each_reason_once({row.id: row.error for row in rows if row.error})
                phases.report(AWAITING_LEADER, reasons=errors or archive_problem(rows) or "")
                blocked.raise_if_lasting(blocked_by(group, rows), sum(row.failure_count for row in rows) or diagnose_s)
                diagnose_s = time.monotonic() + DIAGNOSE_S
        if time.monotonic() > deadline_s:
            rows = group_status(group)
            waiting_for = {row.id: row.error for row in rows if row.error}
            why = each_reason_once(waiting_for) or archive_problem(rows) or "no member reports a cause"
            cure = (rows and rows[0].advice) or f"run {shell_command(group, 'doctor')}, fix the cause, and start again"
            raise StartTimeout(
                f"group {group!r} has members, but committed no write within {timeout_s:.0f} s ({why}); the members "
                f"keep trying; {cure}",
                waiting_for=waiting_for,
            )
        time.sleep(POLL_S)


def _try_to_write(group: str, member_id: MemberId) -> int | None:
    attempt = int.from_bytes(os.urandom(7))  # all callers of `start` use the same client id and sequence number
    request = encode_submit(raw_batch([]), timeout_ms=WRITE_ATTEMPT_MS, attempt=attempt, write_class=WriteClass.EXEMPT)
    try:
        if (server := find_actor(server_name(group, member_id))) is None:
            return None
        answer = ANSWER.decode(get(server.submit.remote(request), WRITE_ATTEMPT_MS / 500))
    except (ValueError, RayError):
        return None
    if isinstance(answer, rejections.Superseded):
        raise Superseded(answer.why)
    return answer.index if isinstance(answer, Done) else None

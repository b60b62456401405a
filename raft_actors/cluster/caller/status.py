"""Builds one `MemberStatus` for each member, and the warnings that `start`, `status` and `doctor` derive from them.

Each member is two Ray actors, a *peer* and a *server*, and a row merges their answers. The *keeper*, the actor that
supervises the members, explains the members that do not answer.

A row's `error` is the first of these that exists:

1. The keeper's report that one of the member's actors cannot be created or keeps exiting, unless the member's server is
   attached to its peer (`_status_rows`).
2. For an unreachable member, the reason why the keeper waits for it (`with_missing_members`).
3. What the member says: the peer's error, or else the `failure` of either actor, or else its `hung_call`, or else
   the server's error, or else its `divergence`, or else the files that it has lost (`status_of`).
4. For an unreachable member, a recent kill by Ray's memory monitor (`_with_memory_kills`).
5. For an unreachable member, `SILENT`: a fixed text that says only that the member does not answer.

The keeper's reason in 2 may itself be `SILENT`, and 4 then replaces it too. A member without any actor gets a text that
says so, in place of 3 to 5.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

from raft_actors.cluster.caller.lifecycle import (
    ASK_TIMEOUT_S,
    KEEPER_TIMEOUT_S,
    each_reason_once,
    member_rows,
    members_failed,
    waited_for,
)
from raft_actors.cluster.members.actors import MemberAnswers
from raft_actors.cluster.members.descriptions import SILENT
from raft_actors.cluster.members.memory import memory_kill
from raft_actors.cluster.members.placement import members_named
from raft_actors.cluster.recording.open_run import recording_problem
from raft_actors.cluster.settings.annotations import Annotations
from raft_actors.cluster.settings.options import StartProgress
from raft_actors.common.clock import TimeLimit
from raft_actors.core.configuration import majority
from raft_actors.core.types import MemberId
from raft_actors.errors import StartFailed
from raft_actors.network.actors import answer_of, begin_named, head_timeout, require_ray
from raft_actors.network.names import check_group, keeper_name, peer_name, recorder_name, server_name
from raft_actors.network.priority import NICENESS_VARIABLE

UNREACHABLE: Final = "unreachable"
"""The state shown for a member that reports no state."""
PRIORITY_ADVICE: Final = (
    f"shut the store down, and start it with {NICENESS_VARIABLE}=0 in its runtime_env's env_vars, on a Ray that does "
    "not run under `nice`"
)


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
    disk_fault: str | None = None
    """What is wrong with the member's disk: "damaged" data, "failing" reads or writes, or a "stuck" write. `error` has
    the details."""
    disk_fault_s: float | None = None
    """Seconds for which the disk has been failing or stuck; otherwise 0."""
    disk_repairs_stopped: bool = False
    """Whether the store has stopped replacing members with bad disks, after three such repairs in 24 hours."""
    disk_free_bytes: int | None = None
    disk_total_bytes: int | None = None
    archive_path: str | None = None
    """Path of the store's archive; None without `storage_path`. Only the leader reports the next four fields."""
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
    """A warning that this member, as leader, has removed restore points younger than `retain_s` because the archive's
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
    """If the store had an archive and was then started without `storage_path`, the path of that archive."""
    directory_id: str | None = None
    incarnation: int | None = None
    uptime_s: float | None = None
    error: str | None = None
    """What the member is waiting for, or its current error, or the files that it has lost and has yet to write again,
    or else its persister's error of the last five minutes."""
    failure: str | None = None
    """Why the member has failed, or the exception that keeps repeating in its peer or server. None if the member is
    only waiting."""
    failure_count: int = 0
    """How many exceptions have contributed to `failure`; 0 if the member has stopped retrying, or the number is
    unknown."""
    hung_call: str | None = None
    """Names the current method and line of your own state machine, if it has run for 2 s or more without a pause."""
    keeper_failure: str | None = None
    """The exception that keeps repeating in the store's keeper, or that Ray's memory monitor has recently killed the
    keeper; the same in every row."""
    advice: str | None = None
    """What to do about the voters that cannot run on their data; the same in every row."""
    demand: str | None = None
    """What a repair or a move needs in order to continue, such as another machine; the same in every row."""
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
    divergence: str | None = None
    """Says that the members' results differ and no majority agrees, and what to do. Only the leader reports it, and
    serves no requests meanwhile."""
    stall_ms_max: float | None = None
    """Longest recent stall of the peer's main loop. A large value suggests that the machine is short of CPU."""
    server_stall_ms_max: float | None = None
    """Longest stall of the server's loop. A large value suggests a shortage of CPU, or a slow command."""
    voters: list[int] | None = None
    """Ids of the voters, according to the configuration that the member currently uses."""
    replace_after_s: float | None = None
    """The setting of `start`, according to the member's log. None if the default is in force."""
    recover_after_s: float | None = None
    """Like `replace_after_s`. The setting has no effect while the store runs without an archive."""
    dropped: dict[str, int] | None = None
    """Counts of incoming messages that the member dropped, by reason."""

    def row(self) -> dict[str, Any]:
        return asdict(self)


_PEER_COLUMNS: Final = frozenset(field.name for field in fields(MemberStatus)) - {"id", "directory_id", "incarnation"}
"""The fields of `MemberStatus` that are copied from the key of the same name in a peer's answer."""


def group_status(name: str, timeout_s: float = ASK_TIMEOUT_S) -> tuple[MemberStatus, ...]:
    """Asks each member for its status, and asks the keeper about the members that do not answer.

    Raises `UnknownStore` and `UnsupportedEnvironment`.
    """
    return group_report(name, timeout_s)[0]


@head_timeout()
def group_report(
    name: str, timeout_s: float = ASK_TIMEOUT_S
) -> tuple[tuple[MemberStatus, ...], str | None, str | None]:
    """Returns the result of `group_status`; the keeper's phase, or None if the keeper does not answer; and a sentence
    on the recording, or None if the group is not recorded."""
    require_ray()
    limit = TimeLimit(timeout_s)
    asked = begin_named(keeper_name(check_group(name)), "progress")
    described = begin_named(recorder_name(name), "describe")
    answers = member_rows(name, timeout_s)
    limit = TimeLimit(min(limit.left_s, KEEPER_TIMEOUT_S))
    progress: StartProgress | None = answer_of(asked, limit.left_s)
    silent = None if described is None else "the recorder does not answer"
    recording = answer_of(described, limit.left_s) or recording_problem(name) or silent
    phase = None if progress is None else progress["phase"]
    return _with_memory_kills(name, _status_rows(answers, progress)), phase, recording


def _with_memory_kills(group: str, rows: Sequence[MemberStatus]) -> tuple[MemberStatus, ...]:
    """Adds the kills by Ray's memory monitor. They come from Ray's head, because the keeper may be a victim too."""
    keeper_kill = memory_kill(keeper_name(group))
    keeper_failure = keeper_kill and f"the keeper {keeper_kill}"

    def completed(row: MemberStatus) -> MemberStatus:
        actors = {"peer": peer_name(group, MemberId(row.id)), "server": server_name(group, MemberId(row.id))}
        kill = next((f"its {part} {why}" for part, name in actors.items() if (why := memory_kill(name))), None)
        error = (kill or SILENT) if row.error == SILENT else row.error
        return replace(row, memory_kill=kill, error=error, keeper_failure=row.keeper_failure or keeper_failure)

    return tuple(map(completed, rows))


def _status_rows(answers: Sequence[MemberAnswers], progress: StartProgress | None) -> tuple[MemberStatus, ...]:
    """Builds the rows from the members' answers, and adds what the keeper knows, if the keeper has answered."""
    answered = [status_of(each) for each in answers]
    rows = with_missing_members(answered, {} if progress is None else waited_for(progress))
    if progress is None:
        return rows
    serving = {each.member_id for each in answers if each.server is not None and each.server["attached"]}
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


def status_of(answers: MemberAnswers) -> MemberStatus:
    """Merges the answers of a member's two actors."""
    peer: Mapping[str, Any] = answers.peer or {}
    server: Mapping[str, Any] = answers.server or {}
    columns = {column: value for column, value in peer.items() if column in _PEER_COLUMNS}
    annotations = Annotations.decode(peer.get("annotations", b""))
    columns |= {**annotations.settings, "disk_repairs_stopped": annotations.disk_repairs.are_used_up}
    directory_id = peer.get("directory_id")
    failing = peer if peer.get("failure") else server
    failure = failing.get("failure")
    is_still_retrying = failure and peer.get("state") != "failed"
    error = peer.get("error") or failure or peer.get("hung_call") or server.get("error") or peer.get("divergence")
    columns |= {
        "error": error or peer.get("lost_files") or peer.get("persister_error"),
        "failure": failure,
        "failure_count": failing["failure_count"] if is_still_retrying else 0,
        "niceness": max((each["niceness"] for each in (peer, server) if "niceness" in each), default=None),
    }
    return MemberStatus(
        id=int(answers.member_id),
        directory_id=directory_id.hex() if directory_id else None,
        incarnation=peer.get("start_count") or None,
        server_pid=server.get("pid"),
        state_hash=server.get("state_hash"),
        state_bytes=server.get("state_bytes"),
        state_bytes_max=server.get("state_bytes_max"),
        server_stall_ms_max=server.get("stall_ms_max"),
        **{"node": answers.last_node, **columns},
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
    """Returns the voters according to the member with the highest term and commit index; empty if unknown."""
    knows_most = max(rows, key=lambda status: (status.term, status.commit_index or 0), default=None)
    return (knows_most and knows_most.voters) or ()


def unreached_leader(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a message if voters of the newest term follow a leader that has not answered; otherwise None.

    Followers also name a leader that has just died, so this does not show that the group has a quorum.
    """
    term = max((row.term for row in rows), default=0)
    current = [row for row in rows if row.state == "running" and row.term == term and row.id in (row.voters or ())]
    for silent in (row for row in rows if row.state == UNREACHABLE):
        if followers := [MemberId(row.id) for row in current if row.leader == silent.id]:
            return (
                f"member {silent.id} leads according to {members_named(followers)}, but does not answer this process: "
                "ask again, in case it has just failed; if this stays, check the network from here to its node"
            )
    return None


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
        f"their nodes can make every call many times slower: {PRIORITY_ADVICE}"
    )


def low_keeper_priority(niceness: int) -> str | None:
    """Like `low_priority`, for a keeper with this niceness."""
    if niceness <= 0:
        return None
    return (
        f"the keeper (the actor that restarts members) has niceness {niceness}, so other busy processes on its node "
        f"can delay every repair: {PRIORITY_ADVICE}"
    )


def divergence(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a message if the members' results differ and no majority agrees; otherwise None."""
    return next(filter(None, (row.divergence for row in rows)), None)


def memory_problem(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a message if Ray's memory monitor has recently killed members; otherwise None."""
    return each_reason_once({row.id: row.memory_kill for row in rows if row.memory_kill}) or None


def dropped_archive(rows: Sequence[MemberStatus]) -> str | None:
    """Returns a warning if the group had an archive but was last started without `storage_path`; otherwise None."""
    for path in filter(None, (row.dropped_archive for row in rows)):
        return (
            f"the store was started without storage_path, so its archive at {path} gets no more writes: if that is a "
            "mistake, shut the store down and start it with storage_path"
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


def retention_warning(rows: Sequence[MemberStatus]) -> str | None:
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
                f"the store serves no requests until its first snapshot reaches {row.archive_path}; fix this upload "
                f"error: {row.archive_error}"
            )
        if row.archive_error:
            return (
                f"the archive at {row.archive_path} is {row.archive_lag_s:.0f} s behind, and will catch up "
                f"automatically once you fix this upload error: {row.archive_error}"
            )
    return None

"""Saves a group's state to a backup file, and restores a backup file into a new group.

This code runs in the caller's process, behind `raft-kv snapshot`. raft_actors/storage/backups.py has the file format. A
restore sends the file to the *restorer*, a temporary actor that writes the first member's data directory.

A backup holds every write that was acknowledged before the backup was requested. The leader confirms its leadership
with a round of heartbeats (dissertation §6.4), which yields a commit index. Any member's snapshot that covers this
index can serve as the backup. A follower takes the snapshot if possible, to keep the load off the leader. If the member
cannot write a snapshot to its disk, its server sends the state from memory.
"""

from __future__ import annotations

import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from typing import Any, Final

from ray.exceptions import GetTimeoutError, RayError

from raft_actors.cluster.caller.disaster_recovery import confirmed_membership
from raft_actors.cluster.caller.lifecycle import member_rows, members_of
from raft_actors.cluster.caller.lost_files import SNAPSHOT_S_MAX
from raft_actors.cluster.caller.member_work import MemberWork
from raft_actors.cluster.caller.restoring import RESTORER_TIMEOUT_S, STEP_TIMEOUT_S, ask_restorer, restorer_of
from raft_actors.cluster.deadline import Deadline
from raft_actors.cluster.keeper.admission import first_nodes, unexpanded_roots
from raft_actors.cluster.members.actors import MemberAnswers, peers_of
from raft_actors.cluster.members.placement import takes
from raft_actors.cluster.nodes import NodeReport, live_nodes, options_for_node, pin_to_labels, survey_from_job
from raft_actors.cluster.settings.options import GroupOptions
from raft_actors.common.failures import last_line
from raft_actors.config import MIB
from raft_actors.core.types import LogIndex, MemberId
from raft_actors.errors import (
    AlreadyExists,
    BackupError,
    HeadUnreachable,
    NoQuorum,
    OperationError,
    RecoveryRejected,
    SnapshotFailed,
    SnapshotGone,
)
from raft_actors.network.actors import (
    answer_of,
    answers_of,
    begin,
    find_actor,
    get,
    require_ray,
    unknown_store,
    wait_for_all,
)
from raft_actors.network.names import check_group, keeper_name, peer_name, server_name, shell_command
from raft_actors.protocol.application_messages import SNAPSHOT_RAISED, AskSlice, ClusterId, Restore
from raft_actors.protocol.codec import Malformed
from raft_actors.protocol.entries import CHUNK_BYTES_MAX
from raft_actors.protocol.slices import Slice, checked
from raft_actors.server.snapshot_transfer import read_snapshot
from raft_actors.storage.backups import BackupReader, BackupWriter, header_of
from raft_actors.storage.snapshots import SnapshotHeader, encode_header

OnCount = Callable[[int], None]
"""Progress callback: receives the number of state bytes copied since its last call."""
_Source = tuple[MemberId, SnapshotHeader, Iterator[memoryview]]
"""A member's id, the snapshot header of its state, and the bytes of that state."""

FOLLOWERS_S: Final = 2.0
"""Seconds to wait for a follower to apply the leader's commit index. After that, the leader may take the snapshot."""
POLL_S: Final = 0.05
ASK_TIMEOUT_S: Final = 5.0
ENDING_S: Final = 10.0
"""Seconds to wait for Ray to free the names of killed actors."""

_TRANSFER_FAILURES: Final = (SnapshotGone, SnapshotFailed, Malformed, RayError)
"""The errors with which reading a member's state can break off. Another attempt may succeed."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Backup:
    """Describes a completed backup file."""

    path: str
    member: MemberId
    """The member that the snapshot was taken from."""
    index: int
    """Index of the last entry in the backup, which covers at least all entries acknowledged before it began."""
    term: int
    state_bytes: int


# -- into a file ----------------------------------------------------------------------------------------------------


def save_group(
    group: str,
    path: str,
    *,
    replace: bool,
    deadline: Deadline,
    begun: OnCount,
    on_bytes: OnCount,
    report: Callable[[str], None],
) -> Backup:
    """Writes the group's state to `path`. The file holds every write acknowledged before this call.

    `begun` receives the source member's id at the start of each attempt. Raises `AlreadyExists` if the file exists and
    `replace` is False. Also raises `UnknownStore`, `NoQuorum` and `BackupError`.
    """
    require_ray()
    check_group(group)
    if not members_of(group):
        raise unknown_store(group)
    view = confirmed_membership(group, min(ASK_TIMEOUT_S, deadline.timeout_s))
    if view is None:
        raise NoQuorum(
            f"store {group!r} has no leader that a majority confirms, so nothing was saved: check the members with "
            f"{shell_command(group, 'status')}, then try again"
        )
    work = MemberWork(group)

    def on_poll() -> None:
        if line := work.poll(deadline):
            report(f"taking a snapshot: {line}")

    error: Exception | None = None
    while not deadline.has_passed:
        member, header, chunks = _state_covering(group, view.commit_index, deadline, on_poll)
        begun(member)
        writer = BackupWriter(path, header, replace=replace)
        try:
            for chunk in chunks:
                writer.write(chunk)
                deadline.note("copied", writer.size)
                if deadline.has_passed:
                    raise SnapshotFailed(f"member {member} had sent only {writer.size / MIB:.1f} MiB of its snapshot")
                report(f"saving store {group!r} from member {member}: {writer.size / MIB:.1f} MiB")
                on_bytes(len(chunk))
            writer.commit()
        except _TRANSFER_FAILURES as failure:  # a newer snapshot replaced this one, or its member is gone
            error = failure
            continue
        finally:
            writer.abandon()
        at = header.meta.last
        return Backup(path=path, member=member, index=at.index, term=at.term, state_bytes=writer.size)
    raise BackupError(
        f"nothing was saved {deadline.describe()} from store {group!r} "
        f"({error or 'no member finished sending its snapshot'}): try again, with a longer timeout if the state is "
        "large"
    )


def _state_covering(group: str, index: LogIndex, deadline: Deadline, on_poll: Callable[[], None]) -> _Source:
    """Returns a member's state that covers `index`. The member takes a snapshot if needed."""
    ask_leader_at_s = time.monotonic() + FOLLOWERS_S
    reason: object = "no member has applied all committed entries"
    raised: dict[MemberId, str] = {}
    while not deadline.has_passed:
        on_poll()
        for row in _members_that_applied(group, index, leader_too=time.monotonic() >= ask_leader_at_s):
            try:
                header = _snapshot_of(group, row.member_id, deadline, on_poll)
            except HeadUnreachable:
                raise
            except (OperationError, RayError, ValueError) as failure:
                reason = failure
                if SNAPSHOT_RAISED in (why := last_line(failure)):
                    raised[row.member_id] = why[why.index(SNAPSHOT_RAISED) :]
                    continue
                # "not_done": the member has given up on the snapshot, for example because its disk is full.
                is_rejected = isinstance(failure, OperationError) and failure.outcome == "not_done"
                if is_rejected and (source := _state_in_memory(group, row.member_id, index, deadline)) is not None:
                    return source
                continue
            if header is not None and header.meta.last.index >= index:
                return row.member_id, header, _state_of(group, row.member_id, header)
        if raised and raised.keys() >= _running_members(group):
            raise BackupError(
                f"no running member of store {group!r} can take a snapshot ({raised[min(raised)]}), so nothing was "
                "saved: fix `snapshot`, keep `apply` and `version` as they are, shut the store down, and start it again"
            )
        time.sleep(POLL_S)
    raise BackupError(
        f"no snapshot of store {group!r} was taken in time ({reason}), so nothing was saved: check the members with "
        f"{shell_command(group, 'status')}, then try again"
    )


def _running_members(group: str) -> set[MemberId]:
    return {row.member_id for row in member_rows(group) if row.peer and row.peer.get("state") == "running"}


def _members_that_applied(group: str, index: LogIndex, *, leader_too: bool) -> list[MemberAnswers]:
    """Returns the members that have applied `index`: followers first, then by descending applied index."""

    def is_leader(row: MemberAnswers) -> bool:
        return row.peer is not None and row.peer.get("role") == "leader"

    def applied(row: MemberAnswers) -> int:
        return -1 if row.peer is None else row.peer.get("last_applied") or 0

    rows = member_rows(group)
    is_alone = len(rows) == 1
    able = [row for row in rows if applied(row) >= index and (leader_too or is_alone or not is_leader(row))]
    able = [row for row in able if row.server is not None]  # a peer would wait for a hung server without a limit
    return sorted(able, key=lambda row: (is_leader(row), -applied(row)))


def _snapshot_of(
    group: str, member: MemberId, deadline: Deadline, on_poll: Callable[[], None]
) -> SnapshotHeader | None:
    """Makes the member snapshot everything that it has applied, if it has not yet. Returns the snapshot's header."""
    peer = find_actor(peer_name(group, member))
    if peer is None:
        return None
    # Ask only once. Each request wants all entries committed so far, so under load a second one needs a new snapshot.
    saved = peer.save_snapshot.remote(SNAPSHOT_S_MAX if deadline.is_default else min(SNAPSHOT_S_MAX, deadline.left_s))
    while not wait_for_all([saved], POLL_S):
        on_poll()
        if deadline.has_passed:
            raise GetTimeoutError(f"member {member} did not finish its snapshot {deadline.describe()}")
    get(saved, ASK_TIMEOUT_S)
    record = get(peer.snapshot_header.remote(), ASK_TIMEOUT_S)
    return None if record is None else header_of(record)


def _state_of(group: str, member: MemberId, header: SnapshotHeader) -> Iterator[memoryview]:
    """Returns the chunks of the member's snapshot file that has this header."""
    peer = find_actor(peer_name(group, member))
    if peer is None:
        raise SnapshotGone(f"member {member} stopped before it sent its snapshot")
    at = header.meta.last
    wanted = Restore(
        cluster_id=ClusterId(header.genesis.cluster_id),
        settings=header.genesis.settings,
        term=at.term,
        index=at.index,
    )
    return read_snapshot(peer, wanted)


def _state_in_memory(group: str, member: MemberId, index: LogIndex, deadline: Deadline) -> _Source | None:
    """Reads the state from the server's memory, which needs no free disk space. Returns None if that fails."""
    peer, server = find_actor(peer_name(group, member)), find_actor(server_name(group, member))
    if peer is None or server is None:
        return None

    def read(asked: AskSlice) -> tuple[Slice, bytes]:
        wait_s = max(POLL_S, deadline.left_s)  # a retry would repeat a slow `snapshot()`
        found: tuple[Slice, bytes] | None = get(server.read_state.remote(asked), wait_s)
        if found is None:
            raise SnapshotGone(f"the server of member {member} discarded the state before all of it was read")
        return found

    def chunks(asked: AskSlice, slice_: Slice, data: bytes) -> Iterator[memoryview]:
        yield from checked(slice_, memoryview(data))
        while not slice_.ends:
            slice_, data = read(replace(asked, offset=slice_.end_offset))
            yield from checked(slice_, memoryview(data))

    with suppress(*_TRANSFER_FAILURES):
        if (provenance := get(peer.provenance.remote(), ASK_TIMEOUT_S)) is None:
            return None
        # The server cuts its state into *slices*. The random `job` tells the server which reader asks for the next one.
        job = secrets.randbits(63)
        asked = AskSlice(job=job, offset=0, bytes_max=CHUNK_BYTES_MAX, by_reference=False, provenance=provenance)
        first, data = read(asked)
        record = get(peer.state_header.remote(first.term, first.index), ASK_TIMEOUT_S)
        if record is not None and first.index >= index:
            return member, header_of(record), chunks(asked, first, data)
    return None


# -- from a file ----------------------------------------------------------------------------------------------------


def restore_group(
    reader: BackupReader, options: GroupOptions, *, on_bytes: OnCount, report: Callable[[str], None]
) -> None:
    """Bootstraps the first data directory of a new group from a verified backup. The caller then starts the group.

    The group gets `options.members` slots, of which all but the first are empty.

    Raises `AlreadyExists` if a group of that name is running or has data on a live node, `BackupError` if the file
    changed after it was verified, or `RecoveryRejected`. After any of these errors, nothing has changed.
    """
    require_ray()
    group = options.group
    rejection = (
        f"a store {group!r} runs on this Ray cluster already: restore under another name, or first shut that store "
        "down and delete its data"
    )
    where = _restorer_placement(options)
    _require_not_running(group, rejection)
    with restorer_of(options, where, rejection=rejection) as restorer:
        if members_of(group):
            raise AlreadyExists(rejection)
        reports = survey_from_job(live_nodes(), options.data_dir, group)
        _require_no_data(options, reports)
        _require_expanded_roots(options, reports)
        what, header = f"restoring {reader.path}", encode_header(reader.snapshot_header)[0]
        ask_restorer(lambda: restorer.open_backup.remote(header), STEP_TIMEOUT_S, what)
        restored = restorer.restore.remote()
        copied_bytes = 0
        try:
            # None tells the restorer that the file is complete. By then the reader has verified the whole file.
            for chunk in chain(reader.chunks(), [None]):
                if not ask_restorer(partial(restorer.feed.remote, chunk), RESTORER_TIMEOUT_S, what):
                    break
                if chunk is not None:
                    on_bytes(len(chunk))
                    copied_bytes += len(chunk)
                    report(f"restoring from the backup: {copied_bytes / MIB:.1f} MiB")
        except BaseException:
            begin(restorer, "release")
            answer_of(restored, RESTORER_TIMEOUT_S)  # the restorer removes the unfinished directory
            raise
        ask_restorer(lambda: restored, STEP_TIMEOUT_S, what)


def _restorer_placement(options: GroupOptions) -> dict[str, Any]:
    """Returns actor options that place the restorer on a node where the keeper will look for the first member's
    data."""
    nodes = live_nodes()
    if options.placement is not None:
        where = pin_to_labels(options.placement[0])
        if not any(takes(node, where) for node in nodes):
            raise RecoveryRejected(
                f"no live node has the first member's labels {dict(options.placement[0])}, so the backup cannot be "
                "restored: start a node with these labels, or change placement"
            )
        return where
    if not nodes:
        raise RecoveryRejected(
            "no node of this Ray cluster is alive, so the backup cannot be restored: check `ray status`, and start a "
            "node"
        )
    return options_for_node(nodes[0].node_id)


def _require_not_running(group: str, rejection: str) -> None:
    """Raises `AlreadyExists` if an actor of the group answers. Waits for actors that are exiting after a shutdown."""
    for _ in Deadline(ENDING_S).polls(POLL_S):
        keeper, peers = find_actor(keeper_name(group)), peers_of(group)
        if keeper is None and not peers:
            return
        asked = [begin(keeper, "options"), *(begin(peer, "describe") for peer in peers.values())]
        if any(answers_of(dict(enumerate(asked)), ASK_TIMEOUT_S).values()):
            break
    raise AlreadyExists(rejection)


def _require_expanded_roots(options: GroupOptions, reports: list[NodeReport]) -> None:
    nodes = list(first_nodes(options, reports).values())
    if options.placement is None:  # the first member stays on the restorer's node
        first = reports[0].node
        nodes = [first, *(node for node in nodes if node != first)][: options.members]
    for address, why in unexpanded_roots(reports, nodes).items():
        raise RecoveryRejected(f"store {options.group!r} was not restored: on {address}, {why}")


def _require_no_data(options: GroupOptions, reports: list[NodeReport]) -> None:
    for report in reports:
        if report.problem is not None:
            raise RecoveryRejected(
                f"cannot check whether store {options.group!r} already has data ({report.problem}), so nothing was "
                "restored: fix the cause, then try again"
            )
        for found in report.found:
            raise AlreadyExists(
                f"store {options.group!r} has data on node {report.node.address} ({found.path}): restore under another "
                "name, or start that store and shut it down with --delete-data",
                path=found.path,
            )
